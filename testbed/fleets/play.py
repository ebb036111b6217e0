#!/usr/bin/env python3
"""Plays one scenario through one router, and prints one line of JSON."""

import argparse
import json
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import findings
import judge
import live
import load
import machine
from clock import Clock
from fleet import Fleet
from gateway import GatewayError
from lib.arguments import within
from routers import ROUTERS
from scenarios import JITTER_CLEARED_S, SCENARIOS

SHORTEST_FAULT_S = 5


def write_log(fleet: Fleet, requests: list[load.Request], path: Path) -> None:
    classes = {it.number: "interactive" if it.is_strict else "batch" for it in requests}
    with open(path, "w") as file:
        for leg in fleet.log:
            kind = classes[leg.request] if leg.request is not None else "test" if leg.is_test else "check"
            line = {"at": round(leg.at, 2), "kind": kind, "request": leg.request, "rank": leg.rank.name}
            line |= {"tokens": leg.tokens, "cached": leg.cached, "aborted": leg.is_aborted}
            if leg.pull:
                line |= {"from": leg.pull.source.name, "closed_in_flight": leg.was_closed_in_flight}
                line |= {"pull_s": round(judge.seconds_of(fleet, leg.pull), 2)}
            print(json.dumps(line), file=file)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenario", choices=SCENARIOS, metavar="scenario", help=", ".join(SCENARIOS))
    parser.add_argument("seed", type=int)
    parser.add_argument("--router", choices=["seam", *ROUTERS], default="seam")
    parser.add_argument("--seconds", type=within(0, 3600), nargs=3, help="before, during and after the fault")
    parser.add_argument("--set", action="append", default=[], help="a setting of seam-agent")
    parser.add_argument("--real-time", action="store_const", const=True, help="needs an idle machine")
    parser.add_argument("--keep", type=Path, help="a folder for the logs, the findings and the status")
    args = parser.parse_args()
    shortest = (SCENARIOS[args.scenario].restart_at or 0) + SHORTEST_FAULT_S
    if args.seconds and args.seconds[1] < shortest:
        parser.error(f"--seconds: found {args.seconds[1]} for the fault, allowed {shortest} or more")
    if args.router == "seam":
        machine.require(parser)
    elif args.set or args.real_time:
        parser.error("--set and --real-time need --router seam")
    if args.keep:
        try:
            args.keep.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            parser.error(f"--keep: {error}")
    return args


def main() -> None:
    args = parse_arguments()
    if args.router == "seam":
        machine.isolate()
    scenario = SCENARIOS[args.scenario]
    before, during, after = args.seconds or scenario.seconds
    scenario = replace(scenario, seconds=(before, during, after))
    awaits_clearing = args.router == "seam" and not args.seconds and scenario.fault and scenario.fault.stalls
    overtime_s = JITTER_CLEARED_S - after if awaits_clearing else 0
    fleet = Fleet(scenario, args.seed, -before - live.STARTUP_S)
    requests = load.draw(replace(scenario, seconds=(before, during, after + overtime_s)), args.seed)
    with tempfile.TemporaryDirectory() as scratch:
        folder = args.keep or Path(scratch)
        if args.router == "seam":
            clock = None if args.real_time else Clock(Path(scratch))
            run = live.Run(fleet, machine.PROGRAMS, folder, Path(scratch), clock, overtime_s)
            costs, polls = run.play(requests, [f"--set={setting}" for setting in args.set]), run.findings
            requests = [it for it in requests if it.at <= run.load_ends_at]
        else:
            router = ROUTERS[args.router](fleet, args.seed)
            router.play(requests)
            costs, polls = {}, router.findings
    if args.keep:
        write_log(fleet, requests, folder / "legs.jsonl")
        (folder / "findings.json").write_text(json.dumps(polls, indent=0))
    line = {name: value for name, value in vars(args).items() if name != "keep" and value not in (None, [])}
    line |= judge.of_requests(fleet, requests) | (findings.figures(fleet, polls) if polls else {}) | costs
    print(json.dumps(line))


if __name__ == "__main__":
    try:
        main()
    except GatewayError as failure:
        print(f"play.py: {failure}", file=sys.stderr)
        sys.exit(2 if failure.is_bad_usage else 1)
