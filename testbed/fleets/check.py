#!/usr/bin/env python3
"""Plays scenarios through Seam and two baselines, and fails unless Seam meets its goals in each."""

import argparse
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TextIO

import goals
import machine
from goals import BASELINES, Row
from lib.arguments import within
from scenarios import SCENARIOS
from server import Json

SHORT_FORM = [
    "dp1-none",
    "dp1-decode",
    "uplink-four",
    "limit-none",
    "restart-decode",
    "mesh-2-failing-prefill",
    "tp-failing-worker",
    "ranks-7-hang",
]
SUMMARY = (
    "{scenario:26} {seed}  hit {hit:3}/{interactive:<4} p50 {p50_s:.2f} s  p99 {p99_s:5.2f} s  "
    "token {token_ms:5.1f} ms  tests {test_bytes_pct:4.1f} %  shunned {shunned_pct[0]}/{shunned_pct[1]} %"
)
FAULT_SUMMARY = (
    "  batch {batch_exposed_second_half[0]}/{batch_exposed_second_half[1]}  "
    "named {named_s}  gaps {gaps}  cleared {cleared_s}"
)


def summary(line: Json) -> str:
    row = Row.of(line["scenario"], [line])
    times = {key: "never" if line.get(key) is None else f"{line[key]:.0f} s" for key in ("named_s", "cleared_s")}
    figures = (SUMMARY + FAULT_SUMMARY if row.scenario.fault else SUMMARY).format(**line | times)
    return f"{figures}  findings: {row.findings_text() or 'none'}"


def play(name: str, seed: int) -> list[Json]:
    """Returns Seam's figures, and then those of the baselines."""
    command = [sys.executable, "-B", str(Path(__file__).with_name("play.py")), name, str(seed), "--router"]
    return [json.loads(subprocess.check_output([*command, router])) for router in ("seam", *BASELINES)]


def judge(row: Row, lines: list[Json], is_strict: bool) -> bool:
    """Prints the verdict on a scenario, and returns whether it passed."""
    missed = goals.missed(row, lines)
    fatal = [goal for goal in missed if is_strict or goal.is_robust]
    notes = [f"FAILED: {', '.join(map(str, fatal))}" if fatal else "ok"]
    if others := [goal for goal in missed if goal not in fatal]:
        notes.append(f"missed, which fails with --strict: {', '.join(map(str, others))}")
    if (control := goals.control_of(row)) and not Row.of(control, lines).seam:
        notes.append(f"shunned is not judged without {control}")
    print(f"{row.name:26} =  hit {goals.hit_pct(row.seam):.2f} %  {'; '.join(notes)}", flush=True)
    return not fatal


def check(names: list[str], seeds: list[int], is_strict: bool, pool: ThreadPoolExecutor, out: TextIO) -> int:
    """Prints a line for each run and each scenario, and returns how many scenarios failed."""
    futures = {(name, seed): pool.submit(play, name, seed) for name in names for seed in seeds}
    failed, lines = set[str](), list[Json]()
    for name in names:
        for seed in seeds:
            try:
                played = futures[name, seed].result()
            except subprocess.CalledProcessError as error:
                print(f"{name:26} {seed}  FAILED: play.py exited with status {error.returncode}", flush=True)
                failed.add(name)
            else:
                lines += played
                print(*map(json.dumps, played), sep="\n", file=out, flush=True)
                print(summary(played[0]), flush=True)
        if name not in failed and not judge(Row.of(name, lines), lines, is_strict):
            failed.add(name)
    return len(failed)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenarios", nargs="*", help=f"default: {' '.join(SHORT_FORM)}")
    parser.add_argument("--all", action="store_true", help="play every scenario; implies --strict")
    parser.add_argument("--strict", action="store_true", help="also fail if a statistical goal is missed")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1], metavar="SEED", help="default: 1")
    parser.add_argument("--jobs", type=within(1, 256), default=2, help="runs at a time (default: 2)")
    parser.add_argument("--out", type=Path, default=os.devnull, metavar="FILE", help="write the JSON lines here")
    args = parser.parse_args()
    if args.all and args.scenarios:
        parser.error("give either --all or scenarios")
    for name in args.scenarios:
        if name not in SCENARIOS:
            parser.error(f"unknown scenario '{name}'; the scenarios are: {' '.join(SCENARIOS)}")
    machine.require(parser)
    try:
        out = args.out.open("w")
    except OSError as error:
        parser.error(f"--out: {error}")
    names = list(dict.fromkeys(SCENARIOS if args.all else args.scenarios or SHORT_FORM))
    # Healthy fleets come first, because the others are compared with them.
    names.sort(key=lambda name: SCENARIOS[name].fault is not None)
    pool = ThreadPoolExecutor(args.jobs)
    try:
        failures = check(names, args.seeds, args.all or args.strict, pool, out)
    finally:
        pool.shutdown(cancel_futures=True)
        out.close()
    print(f"{len(names) - failures} of {len(names)} scenarios passed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
