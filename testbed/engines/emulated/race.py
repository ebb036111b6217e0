"""Races routers in front of four real vLLM engines, with load from aiperf.

It runs a heat for each shape, seed and router, one at a time. Each appends a line to OUT/heats.jsonl, and from all of
that file's lines it then writes OUT/tables.md and OUT/race.svg.
"""

import argparse
import itertools
import json
from pathlib import Path

import fleet
import heat
import loads
import report
import routers
from shapes import KV_TOKENS, SHAPES


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="race", description=__doc__)
    parser.add_argument("out", type=Path, metavar="OUT", help="the directory for results and logs")
    parser.add_argument("--shape", nargs="+", choices=SHAPES, default=["full"], help="(default: full)")
    parser.add_argument("--seed", nargs="+", type=int, default=[1], help="(default: 1)")
    names = ", ".join(routers.ROUTERS)
    parser.add_argument(
        "--routers",
        nargs="+",
        default=["seam", "smg"],
        help=f"of {names} (default: seam smg); flags may follow a name, as in 'seam --set gateway.cost.evict=0'",
    )
    parser.add_argument("--report", action="store_true", help="write the tables and the chart again, and run nothing")
    parser.add_argument("--installed", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--programs", type=Path, required=True, help=argparse.SUPPRESS)
    # The network namespace reaches no package index, so the script first runs outside it with this flag.
    parser.add_argument("--install-only", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    for router in args.routers:
        if routers.kind(router) not in routers.ROUTERS:
            parser.error(f"--routers: found '{router}', allowed {names}")
    if "trace" in args.shape and not loads.trace_path().is_file():
        parser.error(f"--shape trace: set SEAM_TRACE_DIR to a directory that has {loads.TRACE}")
    return args


def run_heats(args: argparse.Namespace, results: Path) -> None:
    for connector, names in itertools.groupby(args.shape, lambda name: SHAPES[name].connector):
        with fleet.running(args.installed, KV_TOKENS, connector=connector) as (state, engines):
            for shape, seed, router in itertools.product(names, args.seed, args.routers):
                if not routers.can_run(router, SHAPES[shape]):
                    print(f"{shape}: {router} cannot route this shape", flush=True)
                    continue
                figures = heat.run(heat.Heat(shape, router, seed), engines, state, args.programs, results.parent)
                print(report.line(figures), flush=True)
                with results.open("a") as file:
                    print(json.dumps(figures, separators=(",", ":")), file=file)


def main() -> None:
    args = parse_arguments()
    results = args.out.resolve() / "heats.jsonl"
    if args.install_only:
        if not args.report:
            loads.aiperf()
            for router in args.routers:
                routers.install(router)
        return
    if not args.report:
        results.parent.mkdir(parents=True, exist_ok=True)
        run_heats(args, results)
    if not results.exists():
        raise SystemExit(f"{results} does not exist")
    report.write([json.loads(line) for line in results.read_text().splitlines()], results.parent)
    print(f"wrote {results.with_name('tables.md')}")


if __name__ == "__main__":
    main()
