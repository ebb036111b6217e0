"""Races routers in front of four real vLLM engines.

It runs a heat for each shape, seed and router. Each appends a line to OUT/heats.jsonl, and from all of that file's
lines it then writes OUT/tables.md and OUT/race.svg. The shape `agents` has OUT/agents.jsonl, .md and .svg instead.
"""

import argparse
import itertools
from pathlib import Path

import agent_heat
import agent_jobs
import agent_report
import fleet
import heat
import loads
import recordings
import report
import routers
from lib import jsonl
from lib.arguments import within
from lib.routers import find_program
from shapes import KV_TOKENS, SHAPES


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="race", description=__doc__)
    parser.add_argument("out", type=Path, metavar="OUT", help="the directory for results and logs")
    parser.add_argument("--shape", nargs="+", choices=[*SHAPES, "agents"], default=["full"], help="(default: full)")
    parser.add_argument("--seed", nargs="+", type=int, default=[1], help="(default: 1)")
    names = ", ".join(routers.ROUTERS)
    parser.add_argument(
        "--routers",
        nargs="+",
        default=["seam", "smg"],
        help=f"of {names} (default: seam smg); flags may follow a name, as in 'seam --set gateway.cost.evict=0'",
    )
    parser.add_argument("--report", action="store_true", help="write the tables and the chart again, and run nothing")
    positive = within(1, 100_000)
    agents = parser.add_argument_group("the shape agents")
    agents.add_argument("--agents", nargs="+", type=positive, default=[44], help="a heat for each number (default: 44)")
    agents.add_argument("--jobs", type=positive, default=1, help="heats at the same time (default: 1)")
    agents.add_argument("--seconds", type=positive, default=agent_heat.SECONDS, help="of a heat (default: %(default)s)")
    agents.add_argument(
        "--trace",
        type=Path,
        default=loads.trace_path().with_name(recordings.TRACE),
        help=f"the recordings (default: {recordings.TRACE} in SEAM_TRACE_DIR)",
    )
    parser.add_argument("--installed", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--programs", type=Path, required=True, help=argparse.SUPPRESS)
    # The network namespace reaches no package index, so the script first runs outside it with this flag.
    parser.add_argument("--install-only", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    for router in args.routers:
        if routers.kind(router) not in routers.ROUTERS:
            parser.error(f"--routers: found '{router}', allowed {names}")
        if routers.kind(router) in routers.RULES and router not in routers.RULES:
            parser.error(f"--routers: found '{router}', allowed no flags after the name of a rule")
    if "trace" in args.shape and not loads.trace_path().is_file():
        parser.error(f"--shape trace: set SEAM_TRACE_DIR to a directory that has {loads.TRACE}")
    if "agents" in args.shape and not args.report and not args.trace.is_file():
        parser.error(f"--shape agents: {args.trace} does not exist; set SEAM_TRACE_DIR or --trace")
    if args.jobs > 1 and "agents" not in args.shape:
        parser.error("--jobs: only heats of the shape agents can run at the same time")
    return args


def run_heats(args: argparse.Namespace, results: Path) -> None:
    shapes = [name for name in args.shape if name in SHAPES]
    for connector, names in itertools.groupby(shapes, lambda name: SHAPES[name].connector):
        with fleet.running(args.installed, KV_TOKENS, connector=connector) as (state, engines):
            for shape, seed, router in itertools.product(names, args.seed, args.routers):
                if not routers.can_run(router, SHAPES[shape]):
                    print(f"{shape}: {router} cannot route this shape", flush=True)
                    continue
                figures = heat.run(heat.Heat(shape, router, seed), engines, state, args.programs, results.parent)
                print(report.line(figures), flush=True)
                jsonl.append(results, figures)


def run_agents(args: argparse.Namespace, results: Path) -> bool:
    heats = [
        agent_heat.Heat(agents, router, seed, args.seconds, args.trace)
        for seed, agents, router in itertools.product(args.seed, args.agents, args.routers)
    ]
    return agent_jobs.run(heats, args.jobs, args.installed, args.programs, results)


def write_reports(out: Path) -> None:
    writers = {out / "heats.jsonl": report.write, out / "agents.jsonl": agent_report.write}
    if not any(results.exists() for results in writers):
        raise SystemExit(f"{out} has neither heats.jsonl nor agents.jsonl")
    for results, write in writers.items():
        if results.exists():
            write(jsonl.read(results), out)
    print(f"wrote the tables and charts in {out}")


def main() -> None:
    args = parse_arguments()
    out = args.out.resolve()
    if args.install_only:
        if not args.report:
            if args.shape != ["agents"]:
                loads.aiperf()
            for router in args.routers:
                find_program(routers.program(router), args.programs)
        return
    is_complete = True
    if not args.report:
        out.mkdir(parents=True, exist_ok=True)
        run_heats(args, out / "heats.jsonl")
        if "agents" in args.shape:
            is_complete = run_agents(args, out / "agents.jsonl")
    write_reports(out)
    if not is_complete:
        raise SystemExit("FAILED: some heats could not be run")


if __name__ == "__main__":
    main()
