"""One heat of the race: one load through one new router, on engines with empty caches."""

import re
import shutil
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import gateway
import loads
import routers
from chat import Request, send
from fleet import DILATION, Engine
from lib.loopback import HOST, get, metric
from lib.processes import Process, wait_until
from model import MODEL

URL = f"http://{HOST}:{routers.PORT}"
# In the load `slow`, the second engine becomes this many times slower after a third of the time.
SLOW_FACTOR = 4
POLL_S = 0.25
COUNTERS = ("prompt_tokens", "prompt_tokens_cached", "num_preemptions", "request_success")


@dataclass(frozen=True)
class Heat:
    load: str
    router: str
    seed: int
    seconds: int


def run(heat: Heat, engines: Sequence[Engine], state: Path, programs: Path, out: Path) -> dict[str, Any]:
    """Returns the heat's figures. Logs and aiperf's records go into a folder in `out`, which is emptied first."""
    folder = out / re.sub(r"[^\w.=-]+", "_", f"{heat.load}-{heat.router}-{heat.seed}-{heat.seconds}s")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for engine in engines:
        engine.reset()
    is_seam = routers.kind(heat.router) == "seam"
    slow_down = threading.Timer(heat.seconds / 3, engines[1].set_factor, [DILATION * SLOW_FACTOR])
    on_start = slow_down.start if heat.load == "slow" else lambda: None
    # In `state` the model's name is a folder, which keeps a router from trying to download a tokenizer.
    command = routers.command(heat.router, programs, engines)
    router = Process(heat.router, command, folder / "router.log", cwd=state, own_session=False)
    try:
        hello = Request("Hello", max_tokens=1, stream=False)
        wait_until(lambda: not send(URL, hello, "hello").error, gateway.START_TIMEOUT_S, "the router serves", [router])
        before = _counters(engines)
        with _watching_slowness() if is_seam else nullcontext(set[str]()) as called_slow:
            busy = loads.send(URL, heat.load, heat.seed, heat.seconds, state / MODEL, folder, on_start)
        gained = {name: [new - old for new, old in zip(now, before[name])] for name, now in _counters(engines).items()}
        figures = asdict(heat) | {name: round(value, 1) for name, value in loads.summarize(folder).items()}
        figures |= {
            "hit_percent": round(100 * sum(gained["prompt_tokens_cached"]) / max(1, sum(gained["prompt_tokens"])), 1),
            "preempted": sum(gained["num_preemptions"]),
            "cpu_percent": round(100 * busy, 1),
            "by_engine": gained["request_success"],
        }
        metrics = gateway.API if is_seam else f"http://{HOST}:{routers.METRICS_PORT}"
        (folder / "metrics.txt").write_text(get(f"{metrics}/metrics") or "")
        if is_seam:
            if not gateway.engines():
                raise RuntimeError(f"Seam's API does not respond at {gateway.API}: see {router.log}")
            _save_explanations(folder)
            figures["called_slow"] = sorted(called_slow)
            figures["moved"] = metric(gateway.API, "seam_gateway_moves_total", 'result="moved"')
        return figures
    finally:
        slow_down.cancel()
        router.kill()


def _counters(engines: Sequence[Engine]) -> dict[str, list[float]]:
    return {name: [engine.metric(f"{name}_total") for engine in engines] for name in COUNTERS}


@contextmanager
def _watching_slowness() -> Iterator[set[str]]:
    """Yields a set that collects the URL of each engine that Seam calls slow."""
    urls: set[str] = set()
    done = threading.Event()

    def poll() -> None:
        while not done.wait(POLL_S):
            urls.update(view["url"] for view in gateway.engines() if any(rank.get("slow") for rank in view["ranks"]))

    watcher = threading.Thread(target=poll)
    watcher.start()
    try:
        yield urls
    finally:
        done.set()
        watcher.join()


def _save_explanations(folder: Path) -> None:
    texts = (gateway.explanation(record["metadata"]["x_request_id"]) for record in loads.read_records(folder))
    (folder / "explained.jsonl").write_text("".join(f"{text}\n" for text in texts if text))
