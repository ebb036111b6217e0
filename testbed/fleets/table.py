#!/usr/bin/env python3
"""Prints a Markdown table of the JSON lines on standard input, with a row for each scenario.

It leaves out runs with --set, --seconds or --real-time. A baseline is shown if it has all of Seam's seeds.
"""

import argparse
import json
import math
import sys
from collections.abc import Iterator

import goals
from goals import Row
from lib.figures import table
from scenarios import SCENARIOS
from server import Json

COLUMNS = [
    "scenario",
    "hit % (round robin)",
    "p50 s (better baseline)",
    "p99 s (round robin)",
    "named / cleared, s",
    "findings",
    "goals missed",
]
# Seam loses to a baseline whose figure is better by more than this factor.
LOSS_FACTOR = 1.1


def beside(own: list[Json], baseline: list[Json], key: str, digits: int) -> str:
    """Seam's figure, in bold if it loses, and the baseline's."""

    def figure(lines: list[Json]) -> float:
        return goals.hit_pct(lines) if key == "hit" else goals.mean(lines, key)

    text = f"{figure(own):.{digits}f}"
    if not baseline:
        return text
    mark = "**" if figure(own) > LOSS_FACTOR * figure(baseline) else ""
    return f"{mark}{text}{mark} ({figure(baseline):.{digits}f})"


def times(row: Row) -> str:
    return " / ".join("never" if math.isinf(it) else f"{it:.0f}" for it in map(row.worst, ("named_s", "cleared_s")))


def rows(lines: list[Json]) -> Iterator[list[str]]:
    for name, scenario in SCENARIOS.items():
        if not (row := Row.of(name, lines)).seam:
            continue
        missed = ", ".join(dict.fromkeys(goal.name for goal in goals.missed(row, lines)))
        yield [
            f"**`{name}`**" if missed else f"`{name}`",
            beside(row.seam, row.round_robin, "hit", 1) if scenario.fault else "",
            beside(row.seam, row.better_baseline(), "p50_s", 2),
            beside(row.seam, row.round_robin, "p99_s", 1),
            times(row) if scenario.fault else "",
            row.findings_text(),
            missed,
        ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.parse_args()
    try:
        lines = [json.loads(text) for text in sys.stdin if text.strip()]
        body = list(rows([line for line in lines if {"real_time", "set", "seconds"}.isdisjoint(line)]))
    except (ValueError, KeyError, TypeError) as error:
        parser.error(f"standard input is not the output of play.py: {error!r}")
    print(table(COLUMNS, body), end="")


if __name__ == "__main__":
    main()
