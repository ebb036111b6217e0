"""One heat of the shape `agents`: recorded coding agents through one new router, on engines with empty caches."""

import asyncio
import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

import cpu
import gateway
import routers
from fleet import Engine
from heat import empty_folder
from lib.stats import quantile
from model import MODEL
from recordings import Recordings
from replay import Replay, Turn
from shapes import AGENTS

SECONDS = 600
# Shares of a heat: the agents start during the first, and the figures leave out the second.
RAMP = 150 / SECONDS
WARM_UP = 180 / SECONDS
LONG_WAIT_S = 30


@dataclass(frozen=True)
class Heat:
    agents: int
    router: str
    seed: int
    seconds: int
    trace: Path


def run(heat: Heat, engines: Sequence[Engine], state: Path, programs: Path, out: Path) -> dict[str, Any]:
    """Returns the heat's figures. Its turns and the router's log go into a folder in `out`, which is emptied first."""
    trace = heat.trace.name.removesuffix(".jsonl.gz")
    folder = empty_folder(out, f"{trace}-{heat.seconds}s-{heat.agents}-{heat.router}-{heat.seed}")
    recordings = Recordings(heat.trace, state / MODEL)
    agents = [recordings.prompts(heat.seed, agent) for agent in range(heat.agents)]
    for engine in engines:
        engine.reset()
        engine.set_factor(1)
    with routers.serving(heat.router, AGENTS, engines, programs, state, folder) as (url, [router]):
        cpu_before_s = router.cpu_s()
        with cpu.sampling() as samples:
            replay = Replay(url, routers.HEADERS.get(routers.kind(heat.router), {}))
            turns = asyncio.run(replay.run(agents, RAMP * heat.seconds, heat.seconds))
        load = {
            "cpu_mean_percent": cpu.mean_percent(samples),
            "cpu_percent": cpu.busiest_percent(samples),
            "router_cpu_percent": round(100 * (router.cpu_s() - cpu_before_s) / heat.seconds, 1),
        }
        (folder / "turns.jsonl").write_text("".join(f"{json.dumps(asdict(turn))}\n" for turn in turns))
        if routers.program(heat.router) == "seam":
            gateway.save_records(folder, (turn.id for turn in turns))
    return asdict(heat) | {"trace": trace, "vllm": engines[0].version()} | _summarize(heat, turns) | load


def _summarize(heat: Heat, turns: list[Turn]) -> dict[str, float]:
    """A turn that has no first token counts with its wait until it failed, or until the heat ended."""
    start_s = WARM_UP * heat.seconds
    done = [it for it in turns if (it.ended_s or 0) > start_s and not it.error]
    waits = [end_s - it.sent_s for it in turns if (end_s := it.first_s or it.ended_s or heat.seconds) > start_s]
    if not done or not waits:
        raise RuntimeError(f"{heat.router} served no turn after the warm-up")
    by_agent = Counter(it.agent for it in done)
    figures = {
        "turns_per_minute": 60 * len(done) / (heat.seconds - start_s),
        "tokens_per_s": sum(it.output_tokens for it in done) / (heat.seconds - start_s),
        "hit_percent": 100 * sum(it.cached_tokens for it in done) / sum(it.prompt_tokens for it in done),
        "first_mean_s": fmean(waits),
        "first_p50_s": quantile(waits, 0.5),
        "first_p95_s": quantile(waits, 0.95),
        "first_max_s": max(waits),
        "long_wait_percent": 100 * fmean(wait > LONG_WAIT_S for wait in waits),
        "whole_mean_s": fmean((it.ended_s or 0) - it.sent_s for it in done),
        "fewest_turns": min(by_agent[agent] for agent in range(heat.agents)),
        "failed": sum(bool(it.error) for it in turns),
    }
    return {name: round(value, 2) for name, value in figures.items()}
