"""Races routers in front of four real vLLM engines, with load from aiperf.

The engines start once, for a heat of each load, seed and router. Each heat appends a line to OUT/heats.jsonl, and the
table has all of that file's lines.
"""

import argparse
import itertools
import json
from pathlib import Path
from typing import Any

import fleet
import heat
import loads
import routers

# An H100 would have about 420,000.
KV_TOKENS = 65536
BASELINE = "smg-8"
COLUMNS = (
    "load", "seconds", "seed", "router", "first token", "whole answer", "tokens/s", f"of {BASELINE}", "served",
    "failed", "hits, %", "preempted", "CPU, %", "called slow", "moved",
)  # fmt: skip


def print_table(results: list[Any]) -> None:
    """Times are mean / p50 / p99 in seconds. A ratio is to the baseline's latest heat of the same load and seed."""

    def race_of(result: Any) -> tuple[str, int, int]:
        return result["load"], result["seconds"], result["seed"]

    def times(result: Any, name: str) -> str:
        keys = (f"{name}_{figure}" for figure in ("mean", "p50", "p99"))
        return " / ".join(f"{result[key] / 1000:.2f}" for key in keys if key in result)

    baselines = {race_of(result): result["tokens_per_s"] for result in results if result["router"] == BASELINE}
    rows = [list(COLUMNS), ["---"] * len(COLUMNS)]
    for result in sorted(results, key=lambda result: (race_of(result), result["router"])):
        speed, baseline = result["tokens_per_s"], baselines.get(race_of(result))
        row = [*map(str, race_of(result)), result["router"], times(result, "first"), times(result, "whole")]
        row += [f"{speed:.0f}", f"{speed / baseline:.2f}" if baseline else ""]
        row += [f"{result[key]:.0f}" for key in ("served", "failed", "hit_percent", "preempted", "cpu_percent")]
        row += [str(len(result["called_slow"])), f"{result['moved']:.0f}"] if "moved" in result else ["", ""]
        rows.append(row)
    for row in rows:
        print("|", " | ".join(row), "|")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="race", description=__doc__)
    parser.add_argument("out", type=Path, metavar="OUT", help="the directory for results and logs")
    parser.add_argument("--load", nargs="+", choices=loads.LOADS, default=["full"], help="(default: full)")
    parser.add_argument("--seed", nargs="+", type=int, default=[1], help="(default: 1)")
    names = ", ".join(routers.ROUTERS)
    parser.add_argument(
        "--routers",
        nargs="+",
        default=["seam", BASELINE],
        help=f"of {names} (default: seam {BASELINE}); flags may follow a name, as in 'seam --set gateway.resume=off'",
    )
    parser.add_argument("--seconds", type=int, default=loads.SECONDS, help="of load in a heat (default: %(default)s)")
    parser.add_argument("--table", action="store_true", help="print the results so far, and run nothing")
    parser.add_argument("--installed", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--programs", type=Path, required=True, help=argparse.SUPPRESS)
    # The network namespace reaches no package index, so the script first runs outside it with this flag.
    parser.add_argument("--install-only", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    for router in args.routers:
        if routers.kind(router) not in routers.ROUTERS:
            parser.error(f"--routers: found '{router}', allowed {names}")
    if args.seconds < 1:
        parser.error(f"--seconds: found {args.seconds}, allowed 1 or more")
    return args


def main() -> None:
    args = parse_arguments()
    out = args.out.resolve()
    results = out / "heats.jsonl"
    if args.install_only:
        if not args.table:
            loads.aiperf()
            for router in args.routers:
                routers.program(router, args.programs)
        return
    if not args.table:
        out.mkdir(parents=True, exist_ok=True)
        with fleet.running(args.installed, KV_TOKENS) as (state, engines):
            for load, seed, router in itertools.product(args.load, args.seed, args.routers):
                figures = heat.run(heat.Heat(load, router, seed, args.seconds), engines, state, args.programs, out)
                print(json.dumps(figures), flush=True)
                with results.open("a") as file:
                    print(json.dumps(figures), file=file)
    if not results.exists():
        raise SystemExit(f"{results} does not exist")
    print_table([json.loads(line) for line in results.read_text().splitlines()])


if __name__ == "__main__":
    main()
