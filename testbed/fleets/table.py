#!/usr/bin/env python3
"""Prints a Markdown table of the JSON lines on standard input, with a row for each scenario.

It leaves out runs with --set, --seconds or --real-time. A baseline is shown if it has all of Seam's seeds.
"""

import argparse
import json
import sys
from collections.abc import Iterator

from scenarios import SCENARIOS
from server import Json

COLUMNS = ["scenario", "seeds", "hit % (round robin)", "p50 s (better baseline)", "p99 s", "token ms", "test bytes %"]


def span(lines: list[Json], key: str, digits: int) -> str:
    """The range of a figure over the seeds."""
    ordered = sorted(line[key] for line in lines)
    return "–".join(dict.fromkeys(f"{value:.{digits}f}" for value in ordered[:1] + ordered[-1:]))


def hit_pct(lines: list[Json]) -> str:
    count, total = (sum(line[key] for line in lines) for key in ("hit", "interactive"))
    return f"{100 * count / total:.1f}" if total else ""


def beside(own: str, baseline: str) -> str:
    return f"{own} ({baseline})" if baseline else own


def rows(lines: list[Json]) -> Iterator[list[str]]:
    for name, scenario in SCENARIOS.items():
        runs = {(line["router"], line["seed"]): line for line in lines if line["scenario"] == name}
        if not (seeds := [seed for router, seed in runs if router == "seam"]):
            continue
        seam, robin, least = (
            [runs[router, seed] for seed in seeds] if all((router, seed) in runs for seed in seeds) else []
            for router in ("seam", "round-robin", "least-load")
        )
        better = [min(pair, key=lambda line: line["p50_s"]) for pair in zip(robin, least)]
        yield [
            f"`{name}`",
            str(len(seeds)),
            beside(hit_pct(seam), hit_pct(robin)) if scenario.fault else "",
            beside(span(seam, "p50_s", 2), span(better, "p50_s", 2)),
            span(seam, "p99_s", 1),
            span(seam, "token_ms", 0),
            span(seam, "test_bytes_pct", 0),
        ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.parse_args()
    try:
        lines = [json.loads(text) for text in sys.stdin if text.strip()]
        body = list(rows([line for line in lines if {"real_time", "set", "seconds"}.isdisjoint(line)]))
    except (ValueError, KeyError, TypeError) as error:
        parser.error(f"standard input is not the output of play.py: {error!r}")
    for cells in COLUMNS, ["---"] * len(COLUMNS), *body:
        print("|", " | ".join(cells), "|")


if __name__ == "__main__":
    main()
