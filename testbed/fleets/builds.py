#!/usr/bin/env python3
"""Plays scenarios through several builds of Seam, and prints a Markdown table that sets their figures side by side.

Each run is appended to the results. A run that the file already has is not played again, so seeds can be added for the
scenarios in which the builds seem to differ.
"""

import argparse
import json
import math
import os
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import fmean, median

from lib import jsonl
from lib.arguments import within
from lib.figures import table
from scenarios import SCENARIOS
from server import Json


def play(build: str, programs: str, name: str, seed: int) -> Json:
    command = [sys.executable, "-B", str(Path(__file__).with_name("play.py")), name, str(seed)]
    line: Json = json.loads(subprocess.check_output(command, env=os.environ | {"SEAM_BIN": programs}))
    return {"build": build} | line


def named_after(runs: list[Json]) -> str:
    seconds = median(math.inf if run["named_s"] is None else run["named_s"] for run in runs)
    return "never" if math.isinf(seconds) else f"{seconds:.0f}"


FIGURES: dict[str, Callable[[list[Json]], str]] = {
    "hit": lambda runs: str(sum(run["hit"] for run in runs)),
    "failed": lambda runs: str(sum(run["failed"] for run in runs)),
    "mean p50 s": lambda runs: f"{fmean(run['p50_s'] for run in runs):.2f}",
    "mean p99 s": lambda runs: f"{fmean(run['p99_s'] for run in runs):.1f}",
    "median named s": lambda runs: named_after(runs) if SCENARIOS[runs[0]["scenario"]].fault else "-",
    "runs with a wrong finding": lambda runs: str(sum("wrong" in run["findings"] for run in runs)),
}


def markdown(lines: list[Json]) -> str:
    """Each row pools the seeds that every build has played."""
    runs = {(line["build"], line["scenario"], line["seed"]): line for line in lines}
    builds = list(dict.fromkeys(line["build"] for line in lines))
    all_seeds = sorted({line["seed"] for line in lines})
    rows = []
    for name in SCENARIOS:
        seeds = [seed for seed in all_seeds if all((build, name, seed) in runs for build in builds)]
        if seeds:
            pooled = [[runs[build, name, seed] for seed in seeds] for build in builds]
            cells = [" / ".join(map(figure, pooled)) for figure in FIGURES.values()]
            rows.append([f"`{name}`", str(len(seeds)), *cells])
    return f"Each cell has the figures of {' / '.join(builds)}.\n\n{table(['scenario', 'seeds', *FIGURES], rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("results", type=Path, metavar="RESULTS.jsonl")
    add("--build", action="append", default=[], metavar="LABEL=DIR", help="a name, and the folder with its programs")
    add("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS), metavar="NAME", help="default: all")
    add("--seeds", type=int, nargs="+", default=[1], metavar="SEED", help="default: 1")
    add("--jobs", type=within(1, 256), default=2, help="runs at a time (default: 2)")
    args = parser.parse_args()
    builds = {}
    for text in args.build:
        label, _, folder = text.partition("=")
        if not label or not os.access(Path(folder, "seam-agent"), os.X_OK):
            parser.error(f"--build: found '{text}', allowed a label and a folder with Seam's programs")
        builds[label] = str(Path(folder).resolve())
    args.results.touch()
    played = {(line["build"], line["scenario"], line["seed"]) for line in jsonl.read(args.results)}
    missing = [
        (label, folder, name, seed)
        for seed in args.seeds
        for name in args.scenarios
        for label, folder in builds.items()
        if (label, name, seed) not in played
    ]
    with ThreadPoolExecutor(args.jobs) as pool:
        for line in pool.map(lambda run: play(*run), missing):
            jsonl.append(args.results, line)
    print(markdown(list(jsonl.read(args.results))), end="")


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(str(error))
