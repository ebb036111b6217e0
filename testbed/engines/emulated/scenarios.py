"""The scenarios of the differential test. Each runs once for each side, on that side's two engines.

The timer gives every duration a lower bound, so a busy machine cannot make a scenario easier.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass

from fleet import DILATION
from side import Side

# A small engine, which a few hundred requests overload.
KV_TOKENS = 16384
ENGINE_FLAGS = ("--max-model-len", "16000", "--max-num-seqs", "16")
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


@dataclass(frozen=True)
class Scenario:
    play: Callable[[Side], None]
    has_balancer: bool = False
    """The router's only URL is a balancer of connections, which at first leads to the first engine."""
    proxy_serves_all: bool = True


SCENARIOS = {
    "document": Scenario(document),
    "batch": Scenario(batch),
    "tiny-cache": Scenario(tiny_cache),
    "pause": Scenario(pause),
    "abort": Scenario(abort),
    "sleep": Scenario(sleep),
    "restart": Scenario(restart, proxy_serves_all=False),
    "unlike-speeds": Scenario(unlike_speeds),
    "balancer": Scenario(balancer, has_balancer=True),
}
