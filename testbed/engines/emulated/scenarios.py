"""The scenarios of the differential test. Most run once for each side, on that side's two engines.

The timer gives every duration a lower bound, so a busy machine cannot make a scenario easier.
"""

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import chat
from fleet import DILATION, Engine
from lib import client
from lib.processes import wait_until
from model import MODEL
from side import TIMEOUT_S, Side

# A small engine, which a few hundred requests overload.
KV_TOKENS = 16384
ENGINE_FLAGS = ("--max-model-len", "16000", "--max-num-seqs", "16", "--shutdown-timeout", "600")
TOOL_FLAGS = ("--enable-auto-tool-choice", "--tool-call-parser", "hermes")
# Seam's `engine.stuck_after` is 30 s by default. The rest leaves time for its polls and periodic checks to act on it.
OUTAGE_S = 40
# A step takes 0.3 s, so that requests are still running when a fault comes.
CRAWL = 40


def document(side: Side) -> None:
    """Questions about one document, which takes two thirds of a KV cache. An engine holds it once for all."""
    # Not at once, so that most arrive when the engines already report the memory as used.
    side.send(24, prompt=(10, 30), output=(280, 320), prefix=side.text(11000) + "\n", rate=4)


def batch(side: Side) -> None:
    """Nine times as many requests as the engines run at once. The last wait for more than 30 s."""
    side.send(288, prompt=(20, 60), output=(110, 150))


def tiny_cache(side: Side) -> None:
    """A KV cache holds eight of these prompts but not their answers, so the engines preempt."""
    side.set_factors([2, 2])
    side.send(48, prompt=(1800, 2100), output=(200, 300))


def pause(side: Side) -> None:
    """All engines freeze their requests, as for a weight update, and more requests arrive."""
    side.set_factors([CRAWL, CRAWL])
    side.send(8, output=(120, 160))
    side.wait_until_generating()
    # Clearing the cache would preempt the requests. With their KV kept, the engines look exactly as if they hung.
    side.control_all("/pause?mode=keep&clear_cache=false")
    side.set_factors([2, 2])
    side.send(8, rate=0.5)
    time.sleep(OUTAGE_S)
    side.control_all("/resume")
    side.send(8)


def abort(side: Side) -> None:
    """A trainer aborts the requests on all engines, and waits for their partial answers before it resumes."""
    side.send(8, output=(8000, 9000), finish_reason="abort")
    side.wait_until_generating()
    side.control_all("/pause?mode=abort")
    side.wait_for_responses(OUTAGE_S)
    side.control_all("/resume")
    # Long enough that the moment of the abort hardly affects the throughput.
    side.send(16, output=(240, 260))


def sleep(side: Side) -> None:
    """Requests arrive while all engines sleep, and after they wake."""
    side.set_factors([2, 2])
    side.send(4)
    side.wait_for_responses()
    side.control_all("/sleep?level=1")
    side.send(4)
    side.send(8, rate=0.5)
    time.sleep(OUTAGE_S)
    side.control_all("/wake_up")
    side.send(8)


def restart(side: Side) -> None:
    """The busier engine is killed and restarted. The proxy loses what it sends there in the meantime."""
    side.set_factors([CRAWL, CRAWL])
    side.send(8, output=(120, 160))
    side.wait_until_generating()
    victim = max(side.engines, key=lambda engine: engine.metric("num_requests_running"))
    victim.kill()
    side.set_factors([DILATION, DILATION])
    side.send(16, rate=4)
    victim.start()
    victim.wait_until_healthy()
    side.send(16)


def unlike_speeds(side: Side) -> None:
    """One engine is 2.5 times slower. More requests arrive than the faster one serves, and fewer than both do."""
    side.set_factors([3, 7.5])
    side.send(120, prompt=(20, 60), output=(80, 120), rate=8)


def slowdown(side: Side) -> None:
    """One engine becomes five times slower in the middle of its answers, and stays up."""
    side.set_factors([CRAWL, CRAWL])
    side.send(8, output=(160, 200))
    side.wait_until_generating()
    side.set_factors([2, 10])
    side.send(40, rate=4)


def balancer(side: Side) -> None:
    """The only URL is a balancer. Long answers come from a process that the router's open connections do not reach."""
    assert side.balancer
    old, new = side.engines
    side.balancer.route_to([new.url])
    side.set_factors([2, 8])
    # At least 35 s each.
    side.send(6, output=(620, 640))
    side.wait_for_responses()
    side.balancer.route_to([old.url, new.url])
    side.set_factors([2, 2])
    side.send(16)


def rolling_restart(baseline: Side, seam: Side) -> None:
    """Two of four engines drain, and restart with new flags. The proxy loses what it sends to them."""

    def send_to_both() -> None:
        for side in baseline, seam:
            side.send(8, output=(10, 20))
        for side in baseline, seam:
            side.wait_for_responses()

    send_to_both()
    for engine in seam.engines[:2]:
        _begin_drain(engine)
    # The proxy's requests load the healthy engines, so that both draining ones look better. Seam's come one by one,
    # because a burst of errors would eject an engine before any request had failed on both.
    for side, rate in (baseline, 48), (seam, 5):
        side.send(32, output=(100, 120), rate=rate)
        time.sleep(1)
    for side in baseline, seam:
        side.wait_for_responses()
    _restart_with_tools(seam.engines[:2])
    send_to_both()


def _begin_drain(engine: Engine) -> None:
    """Returns once the engine rejects requests. One long answer keeps it draining until it is killed."""
    long, probe = client.chat(MODEL, "Hello", 15000), chat.Request("Hello", 1, stream=False)
    response = client.Response()
    threading.Thread(target=lambda: client.send(engine.url, long, into=response), daemon=True).start()
    wait_until(lambda: bool(response.text), TIMEOUT_S, f"{engine.url} generates")
    engine.terminate()
    wait_until(lambda: bool(chat.send(engine.url, probe, "probe").error), TIMEOUT_S, f"{engine.url} drains")


def _restart_with_tools(engines: Sequence[Engine]) -> None:
    for engine in engines:
        engine.kill()
        engine.start(TOOL_FLAGS)
    for engine in engines:
        engine.wait_until_healthy()


def enable_tools(engines: Sequence[Engine]) -> None:
    """Leaves only the last engine without tools. After `rolling_restart`, that is already so."""
    _restart_with_tools([engine for engine in engines[:-1] if engine.extra_flags != TOOL_FLAGS])


def misconfigured(baseline: Side, seam: Side) -> None:
    """The last of three engines returns 400 for chats with tools, so it always looks idle."""
    # In turn, or the proxy's requests would load only the other engines. Its share does not depend on the rate.
    for side, rate in (baseline, 48), (seam, 10):
        side.send(90, output=(30, 40), rate=rate, has_tools=True)
        side.wait_for_responses()


@dataclass(frozen=True)
class Scenario:
    play: Callable[[Side], None]
    has_balancer: bool = False
    """The router's only URL is a balancer of connections, which at first leads to the first engine."""
    proxy_serves_all: bool = True


@dataclass(frozen=True)
class SharedScenario:
    """A scenario that needs more than two engines. The routers share them, so their speeds are not compared."""

    play: Callable[[Side, Side], None]
    """Takes the proxy's side and Seam's."""
    engines: int
    status: int
    """That of the faulty engines' responses. The proxy must get it, and no other error."""
    prepare: Callable[[Sequence[Engine]], None] = lambda _: None
    """Runs before the routers start."""
    margin: int | None = None
    """Seam may fail this many requests more than the proxy. Without a margin it may fail none."""
    reported_error: str | None = None
    """Afterwards `seamctl status` must name the last engine, with this part of its error."""


SCENARIOS: dict[str, Scenario | SharedScenario] = {
    "document": Scenario(document),
    "batch": Scenario(batch),
    "tiny-cache": Scenario(tiny_cache),
    "pause": Scenario(pause),
    "abort": Scenario(abort),
    "sleep": Scenario(sleep),
    "restart": Scenario(restart, proxy_serves_all=False),
    "unlike-speeds": Scenario(unlike_speeds),
    "slowdown": Scenario(slowdown),
    "balancer": Scenario(balancer, has_balancer=True),
    "rolling-restart": SharedScenario(rolling_restart, engines=4, status=500),
    "misconfigured": SharedScenario(
        misconfigured, engines=3, status=400, prepare=enable_tools, margin=9, reported_error="tool choice"
    ),
}
