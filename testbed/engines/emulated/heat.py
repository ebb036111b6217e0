"""One heat of the race: one shape's requests through one new router, on engines with empty caches."""

import re
import shutil
import threading
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import conversations
import cpu
import gateway
import loads
import routers
from fleet import Engine
from lib.loopback import metric
from model import MODEL
from shapes import DILATION, SHAPES

COUNTERS = ("prompt_tokens", "prompt_tokens_cached", "num_preemptions", "request_success")


@dataclass(frozen=True)
class Heat:
    shape: str
    router: str
    seed: int


def run(heat: Heat, engines: Sequence[Engine], state: Path, programs: Path, out: Path) -> dict[str, Any]:
    """Returns the heat's figures. Logs and aiperf's records go into a folder in `out`, which is emptied first."""
    shape = SHAPES[heat.shape]
    folder = empty_folder(out, f"{heat.shape}-{heat.router}-{heat.seed}")

    def set_slowness(factors: Sequence[float] | None) -> None:
        for engine, factor in zip(engines, factors or ()):
            engine.set_factor(DILATION * factor)

    for engine in engines:
        engine.reset()
    set_slowness(shape.slowness)
    fault = threading.Timer(conversations.CHAT.seconds * DILATION / 3, set_slowness, [shape.later_slowness])
    dataset = state / "dataset.jsonl"
    requests = loads.write_dataset(shape, heat.seed, state / MODEL, dataset)
    with routers.serving(heat.router, shape, engines, programs, state, folder) as (url, processes):
        before, cpu_before_s = _counters(engines), sum(process.cpu_s() for process in processes)
        try:
            with cpu.sampling() as samples:
                loads.send(url, shape, dataset, state / MODEL, folder, fault.start)
        finally:
            fault.cancel()
        if not (served := loads.read_served(folder)):
            raise RuntimeError(f"{heat.router} served no request: see {folder}")
        gained = {name: [new - old for new, old in zip(now, before[name])] for name, now in _counters(engines).items()}
        start_s, end_s = loads.span_s(served)
        router_cpu_s = sum(process.cpu_s() for process in processes) - cpu_before_s
        figures = asdict(heat) | {
            "vllm": engines[0].version(),
            "failed": requests - len(served),
            "hit_percent": round(100 * sum(gained["prompt_tokens_cached"]) / max(1, sum(gained["prompt_tokens"])), 1),
            "preempted": sum(gained["num_preemptions"]),
            "by_engine": gained["request_success"],
            "cpu_percent": cpu.busiest_percent([it for it in samples if start_s <= it.at_s <= end_s]),
            "router_cpu_percent": round(100 * router_cpu_s / (end_s - start_s), 1),
        }
        if routers.program(heat.router) == "seam":
            gateway.save_records(folder, (record["metadata"]["x_request_id"] for record in served))
            figures["moved"] = metric(gateway.API, "seam_gateway_moves_total", 'result="moved"')
        return figures | loads.summarize(served)


def empty_folder(out: Path, name: str) -> Path:
    folder = out / re.sub(r"[^\w.=-]+", "_", name)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    return folder


def _counters(engines: Sequence[Engine]) -> dict[str, list[float]]:
    return {name: [engine.metric(f"{name}_total") for engine in engines] for name in COUNTERS}
