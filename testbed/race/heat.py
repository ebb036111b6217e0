"""One heat. `run` starts this file in a new network namespace, with a Plan as its argument.

It prints `ready` when the router serves, starts the load when it reads a line, and prints the result as JSON.
"""

import asyncio
import contextlib
import gc
import json
import signal
import subprocess
import sys
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

import load
import traffic
from fleet import Fleet
from processes import START_TIMEOUT_S, HeatError, Processes, machine_ticks
from results import Result
from routers import KINDS, PORT, Router
from shapes import SHAPES
from traffic import Request

# Lets a router finish its first health checks, and a mesh its first probes.
SETTLE_S = 6
# Requests that begin this long after the event show whether the router has adapted.
ADAPT_S = 5


@dataclass(frozen=True)
class Plan:
    shape: str
    router: str
    flags: list[str]
    part: int
    seconds: int
    program: str
    seam_programs: str
    trace: str
    folder: str


def mean_ms(times: list[float]) -> float:
    return round(1000 * fmean(times), 1)


def quantile_ms(times: list[float], share: float) -> float:
    return round(1000 * sorted(times)[int(share * (len(times) - 1))], 1)


def wait_until_serving(router: Router) -> None:
    probe, deadline = Request(0, (("user", "Ready?"),), 2), time.monotonic() + START_TIMEOUT_S
    while failure := asyncio.run(load.send(PORT, probe, 0)).failure:
        router.processes.check()
        if time.monotonic() > deadline:
            raise HeatError(f"the router does not serve: {failure}")
        time.sleep(0.25)


async def replay(requests: list[Request], seconds: int, fleet: Fleet, router: Router) -> tuple[list[load.Outcome], int]:
    """Returns the outcomes, and how busy the machine's CPUs were in percent."""

    async def machine_busy() -> int:
        idle_before, total_before = machine_ticks()
        await asyncio.sleep(seconds)
        idle, total = machine_ticks()
        return round(100 - 100 * (idle - idle_before) / (total - total_before))

    async def event() -> None:
        await asyncio.sleep(seconds / 2)
        if fleet.shape.has_fault:
            await asyncio.to_thread(fleet.inject_fault)
        for engine in fleet.shape.added_engines():
            await asyncio.to_thread(router.add, engine)

    outcomes, busy, _ = await asyncio.gather(load.replay(PORT, requests), machine_busy(), event())
    return outcomes, busy


def measure(requests: list[Request], seconds: int, fleet: Fleet, router: Router) -> Result:
    def cpu_s() -> dict[str, float]:
        return {"router": router.processes.cpu_s(), "engines": fleet.processes.cpu_s(), "load": time.process_time()}

    counters, cpu = fleet.counters(), cpu_s()
    outcomes, busy = asyncio.run(replay(requests, seconds, fleet, router))
    fleet.processes.check()
    ranks = [after - before for before, after in zip(counters, fleet.counters(), strict=True)]
    total = sum(ranks, Counter[str]())
    computed = total["prompt_tokens"] - total["cached_tokens"] - total["fetched_tokens"]
    pairs = list(zip(requests, outcomes, strict=True))
    # Each prompt counts once, on however many engines it was computed.
    prompt_tokens = sum(request.prompt_tokens for request, outcome in pairs if outcome.started)
    first, whole = [outcome.first_s for outcome in outcomes], [outcome.whole_s for outcome in outcomes]
    failures = Counter(outcome.failure for outcome in outcomes if outcome.failure)
    result: Result = {
        "hit": round(100 - 100 * computed / prompt_tokens, 1) if prompt_tokens else 0,
        "first_mean": mean_ms(first),
        "first_p50": quantile_ms(first, 0.5),
        "first_p99": quantile_ms(first, 0.99),
        "whole_mean": mean_ms(whole),
        "whole_p99": quantile_ms(whole, 0.99),
        "failed": failures.total(),
        "failures": failures,
        "late_p99": quantile_ms([outcome.late_s for outcome in outcomes], 0.99),
        "cpu_busy": busy,
        "cpu_s": {name: round(used - cpu[name], 2) for name, used in cpu_s().items()},
        "fetched_tokens": total["fetched_tokens"],
        "requests_by_rank": [rank["requests"] for rank in ranks],
    }
    after = [outcome for request, outcome in pairs if request.at_s >= seconds / 2 + ADAPT_S]
    if fleet.shape.event and after:
        result["after_first_mean"] = mean_ms([outcome.first_s for outcome in after])
        result["after_whole_p99"] = quantile_ms([outcome.whole_s for outcome in after], 0.99)
    return result


def run(plan: Plan) -> Result:
    shape, folder = SHAPES[plan.shape], Path(plan.folder)
    if shape.traffic == "agents":
        requests = traffic.from_agents(plan.part, plan.seconds)
    else:
        requests = traffic.from_trace(Path(plan.trace), plan.part, plan.seconds)
    tokens, cacheable = sum(request.prompt_tokens for request in requests), traffic.cacheable_tokens(requests)
    speed = round((tokens - cacheable) / (shape.prefill_ranks * plan.seconds * shape.busy))
    workload = {"requests": len(requests), "speed": speed, "best_hit": round(100 * cacheable / tokens, 1)}
    with contextlib.closing(Processes(folder)) as engines, contextlib.closing(Processes(folder)) as routers:
        fleet, router = Fleet(shape, engines), KINDS[plan.router](Path(plan.program), plan.flags, shape, routers)
        fleet.start(Path(plan.seam_programs), router.engine_kind, speed)
        router.start()
        wait_until_serving(router)
        time.sleep(SETTLE_S)
        # A collection would delay requests.
        gc.disable()
        print("ready", flush=True)
        if not sys.stdin.readline():
            raise HeatError("the race was cancelled")
        return workload | measure(requests, plan.seconds, fleet, router)


def main() -> None:
    for number in signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, lambda *_: sys.exit(1))
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    try:
        print(json.dumps(run(Plan(**json.loads(sys.argv[1])))))
    except (HeatError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
