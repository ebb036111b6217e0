#!/usr/bin/env python3
"""Plays scenarios through Seam and two baselines, and fails unless Seam meets its goals in each."""

import argparse
import itertools
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TextIO

import machine
from lib.arguments import within
from scenarios import SCENARIOS, Scenario
from server import Json

SHORT_FORM = ["dp1-none", "dp1-decode", "uplink-four", "limit-none", "restart-decode"]
BASELINES = ["round-robin", "least-load"]
TOKEN_TIME_FACTOR = 1.2
FIRST_TOKEN_FACTOR = 1.1
TEST_BYTES_PCT_IN_FAULT = 15
TEST_BYTES_PCT_HEALTHY = 2
SUMMARY = (
    "hit {hit:3}/{interactive:<4} p50 {p50_s:.2f} s  p99 {p99_s:5.2f} s  token {token_ms:5.1f} ms  "
    "tests {test_bytes_pct:4.1f} %"
)


def missed_goals(scenario: Scenario, seam: Json, baselines: list[Json]) -> Iterator[str]:
    limits = {
        "failed": 0,
        "closed_in_flight": 0,
        "token_ms": TOKEN_TIME_FACTOR * 1e3 * scenario.step_s,
        "test_bytes_pct": TEST_BYTES_PCT_IN_FAULT if scenario.fault else TEST_BYTES_PCT_HEALTHY,
    }
    if not scenario.fault:
        limits["p50_s"] = FIRST_TOKEN_FACTOR * min(line["p50_s"] for line in baselines)
    return (f"{name} {seam[name]} > {limit:g}" for name, limit in limits.items() if seam[name] > limit)


def play(name: str, seed: int) -> list[Json]:
    """Returns Seam's figures, and then those of the baselines."""
    command = [sys.executable, "-B", str(Path(__file__).with_name("play.py")), name, str(seed), "--router"]
    return [json.loads(subprocess.check_output([*command, router])) for router in ("seam", *BASELINES)]


def check(runs: list[tuple[str, int]], pool: ThreadPoolExecutor, out: TextIO) -> int:
    """Prints a line for each run, and returns how many failed."""
    failures = 0
    for (name, seed), future in [(run, pool.submit(play, *run)) for run in runs]:
        try:
            seam, *baselines = future.result()
        except subprocess.CalledProcessError as error:
            summary, missed = "no figures", f"play.py exited with status {error.returncode}"
        else:
            print(*map(json.dumps, [seam, *baselines]), sep="\n", file=out, flush=True)
            summary, missed = SUMMARY.format(**seam), ", ".join(missed_goals(SCENARIOS[name], seam, baselines))
        print(f"{name:20} {seed}  {summary} ", f"FAILED: {missed}" if missed else "ok", flush=True)
        failures += bool(missed)
    return failures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenarios", nargs="*", help=f"default: {' '.join(SHORT_FORM)}")
    parser.add_argument("--all", action="store_true", help="play every scenario")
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
    runs = list(itertools.product(SCENARIOS if args.all else args.scenarios or SHORT_FORM, args.seeds))
    pool = ThreadPoolExecutor(args.jobs)
    try:
        failures = check(runs, pool, out)
    finally:
        pool.shutdown(cancel_futures=True)
        out.close()
    print(f"{len(runs) - failures} of {len(runs)} runs met every goal")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
