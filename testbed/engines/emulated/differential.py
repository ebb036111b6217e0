"""Plays the same seeded scenarios through a bare round-robin proxy and through Seam's defaults, on real vLLM.

A scenario passes if Seam serves every request that the proxy serves. With a misconfigured engine, Seam may fail
about as many as the proxy.
"""

import argparse
import math
import os
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from multiprocessing.pool import ThreadPool
from pathlib import Path

import fleet
import gateway
import proxy
from fleet import Engine
from lib import jsonl
from scenarios import ENGINE_FLAGS, KV_TOKENS, SCENARIOS, Scenario, SharedScenario
from side import Side, request_id

MIN_RATIO = 0.95
PREEMPTIONS = "num_preemptions_total"
ROW = "| {:15} | {:>4} | {:>12} | {:>11} | {:>15} | {:>14} | {:>5} | {:6} |"
COLUMNS = ("scenario", "sent", "proxy served", "Seam served", "proxy, tokens/s", "Seam, tokens/s", "ratio", "result")


@dataclass
class Result:
    """What one side made of a scenario."""

    sent: int
    errors: dict[int, str]
    """By the index of the request."""
    tokens: int
    seconds: float
    preemptions: int
    interrupted: str | None
    """Why the scenario could not be played to its end."""

    @property
    def served(self) -> int:
        return self.sent - len(self.errors)

    @property
    def tokens_per_s(self) -> float:
        return self.tokens / self.seconds


def play(scenario: Scenario, side: Side) -> Result:
    interrupted = None
    before = [engine.metric(PREEMPTIONS) for engine in side.engines]
    try:
        scenario.play(side)
        side.wait_for_responses()
    except RuntimeError as error:
        interrupted = str(error)
        side.wait_for_responses(0)
    return summarize(side, before, interrupted)


def summarize(side: Side, before: Sequence[float], interrupted: str | None = None) -> Result:
    """`before` has each engine's count of preemptions at the start."""
    outcomes = side.outcomes.values()
    return Result(
        sent=len(outcomes),
        errors={index: outcome.error for index, outcome in sorted(side.outcomes.items()) if outcome.error},
        tokens=sum(outcome.tokens for outcome in outcomes),
        seconds=round(max(outcome.ended_at for outcome in outcomes) - side.began_at, 2),
        # A restart resets the counter.
        preemptions=sum(max(0, int(new.metric(PREEMPTIONS) - old)) for new, old in zip(side.engines, before)),
        interrupted=interrupted,
    )


def find_faults(scenario: Scenario, baseline: Result, seam: Result) -> list[str]:
    sides = {"the proxy": baseline, "Seam": seam}
    faults = [f"with {name}: {result.interrupted}" for name, result in sides.items() if result.interrupted]
    # Without this, broken engines would pass the test.
    if not baseline.served or (baseline.errors and scenario.proxy_serves_all):
        faults += [f"the proxy failed {count}: {error}" for error, count in Counter(baseline.errors.values()).items()]
    if lost := [index for index in seam.errors if index not in baseline.errors]:
        errors = Counter(seam.errors[index] for index in lost)
        faults += [f"Seam failed {count} that the proxy served: {error}" for error, count in errors.most_common(5)]
        faults.append(f"{request_id(lost[0])}: {gateway.explanation(request_id(lost[0]))}")
    return faults


def find_shared_faults(scenario: SharedScenario, baseline: Result, seam: Result) -> list[str]:
    faults = []
    statuses = {error.partition(":")[0] for error in baseline.errors.values()}
    if not baseline.served or statuses != {f"status {scenario.status}"}:
        errors = Counter(baseline.errors.values())
        faults.append(f"the proxy must get {scenario.status} for some requests and serve the rest; got {dict(errors)}")
    allowed = 0 if scenario.margin is None else len(baseline.errors) + scenario.margin
    if len(seam.errors) > allowed:
        first = request_id(min(seam.errors))
        faults.append(f"Seam failed {len(seam.errors)} requests, allowed {allowed}")
        faults += [f"{count} with {error}" for error, count in Counter(seam.errors.values()).most_common(5)]
        faults.append(f"{first}: {gateway.explanation(first)}")
    return faults


def compare_shared(
    scenario: SharedScenario, seed: str, args: argparse.Namespace, engines: Sequence[Engine], log: Path
) -> tuple[Result, Result, list[str]]:
    scenario.prepare(engines)
    workers = [engine.url for engine in engines]
    before = [engine.metric(PREEMPTIONS) for engine in engines]
    with proxy.serving(workers) as bare, gateway.serving(args.programs, workers, log) as url:
        sides = Side(bare.url, engines, None, seed), Side(url, engines, None, seed)
        scenario.play(*sides)
        baseline, seam = (summarize(side, before) for side in sides)
        faults = find_shared_faults(scenario, baseline, seam)
        if scenario.reported_error:
            faults += gateway.status_faults(args.programs, workers[-1], scenario.reported_error)
        return baseline, seam, faults + gateway.check_faults(not args.benchmark)


def compare(
    name: str, args: argparse.Namespace, engines: Sequence[Engine], log: Path
) -> tuple[Result, Result, list[str]]:
    """Plays both sides, by default at once on two engines each. Returns the proxy's result, Seam's and the faults."""
    scenario = SCENARIOS[name]
    for engine in engines:
        engine.reset()
    if isinstance(scenario, SharedScenario):
        return compare_shared(scenario, f"{name} {args.seed}", args, engines[: scenario.engines], log)
    with ExitStack() as stack:
        fronts = []
        for own, is_seam in (engines[:2], False), (engines[2:], True):
            balancer = stack.enter_context(proxy.serving([own[0].url])) if scenario.has_balancer else None
            workers = [balancer.url] if balancer else [engine.url for engine in own]
            if is_seam:
                url = stack.enter_context(gateway.serving(args.programs, workers, log))
            else:
                url = stack.enter_context(proxy.serving(workers)).url
            fronts.append((url, own, balancer))
        # Its threads are daemons, so an interrupt does not wait for the scenario.
        pool = stack.enter_context(ThreadPool(len(fronts)))
        baseline, seam = pool.map(lambda front: play(scenario, Side(*front, f"{name} {args.seed}")), fronts)
        return baseline, seam, find_faults(scenario, baseline, seam) + gateway.check_faults(not args.benchmark)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="differential", description=__doc__)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=f"of {', '.join(SCENARIOS)} (default: all)")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--benchmark", action="store_true", help=f"also fail below {MIN_RATIO} of the proxy's tokens/s")
    parser.add_argument("--json", type=Path, metavar="FILE", help="append a line of raw results for each scenario")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep Seam's log of each scenario in this directory")
    parser.add_argument("--installed", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--programs", type=Path, required=True, help=argparse.SUPPRESS)
    args = parser.parse_args()
    for name in args.scenarios:
        if name not in SCENARIOS:
            parser.error(f"found the scenario '{name}', allowed {', '.join(SCENARIOS)}")
    if args.json and not args.json.parent.is_dir():
        parser.error(f"--json: {args.json.parent} is not a directory")
    if args.logs:
        args.logs.mkdir(parents=True, exist_ok=True)
    return args


def main() -> int:
    args = parse_arguments()
    names = args.scenarios or list(SCENARIOS)
    reports = []
    # The real model takes CPU time from Seam's side alone, so a benchmark does without it.
    if not args.benchmark:
        os.environ["TIMED_GPU_MODEL"] = str(args.installed / "model/distilgpt2")
    with fleet.running(args.installed, KV_TOKENS, ENGINE_FLAGS) as (state, engines):
        print(f"vLLM {engines[0].version()}\n")
        print(ROW.format(*COLUMNS), ROW.format(*["---"] * len(COLUMNS)), sep="\n", flush=True)
        for name in names:
            log = (args.logs or state) / f"seam-{name}.log"
            log.unlink(missing_ok=True)
            baseline, seam, faults = compare(name, args, engines, log)
            is_comparable = baseline.tokens and isinstance(SCENARIOS[name], Scenario)
            ratio = seam.tokens_per_s / baseline.tokens_per_s if is_comparable else math.nan
            if args.benchmark and ratio < MIN_RATIO:
                faults.append(f"Seam's throughput is {ratio:.3f} of the proxy's, below {MIN_RATIO}")
            speeds = f"{baseline.tokens_per_s:.0f}", f"{seam.tokens_per_s:.0f}", f"{ratio:.2f}"
            if not is_comparable:
                speeds = "-", "-", "-"
            verdict = "FAILED" if faults else "passed"
            print(ROW.format(name, baseline.sent, baseline.served, seam.served, *speeds, verdict), flush=True)
            if faults:
                tail = log.read_text(errors="replace").splitlines()[-10:]
                reports.append("\n".join([f"\nFAILED: {name}", *faults, "--- the end of Seam's log", *tail]))
            if args.json:
                line = {"scenario": name, "seed": args.seed, "passed": not faults}
                jsonl.append(args.json, line | {"proxy": asdict(baseline), "seam": asdict(seam)})
    print(*reports, f"\n{len(names) - len(reports)} passed, {len(reports)} failed", sep="\n")
    return 1 if reports else 0


if __name__ == "__main__":
    sys.exit(main())
