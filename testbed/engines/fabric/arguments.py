"""The command line of `race`, and the heats that it asks for."""

import argparse
import itertools
import os
import shlex
from collections.abc import Iterator
from copy import copy
from pathlib import Path

from contenders import BASELINES, SEAM, Contender
from faults import FAULTS
from heat import Job
from lib.arguments import within
from shapes import SHAPES

# A baseline learns nothing, so it needs only this long before the fault and after it. Nothing follows the fault `none`.
SHORT_S = (5, 2)


def parse() -> tuple[argparse.Namespace, list[Job]]:
    description = "Runs a heat for each shape, seed, fault and contender, and appends it to OUT/results.jsonl."
    parser = argparse.ArgumentParser(prog="race", description=description, parents=[_heats_parser()])
    add = parser.add_argument
    add("out", type=Path, metavar="OUT")
    add("--release", action="append", default=[], metavar="LABEL=DIR", help="the programs of gateway@LABEL")
    add("--plan", type=Path, metavar="FILE", help="each line has flags that choose heats; all share the engines")
    add("--missing", action="store_true", help="skip the heats that OUT already has")
    add("--engine-times", action="store_true", help="start the decode engines with --enable-per-request-metrics")
    add("--install-only", action="store_true", help=argparse.SUPPRESS)
    for hidden in "--installed", "--programs":
        add(hidden, type=Path, required=True, help=argparse.SUPPRESS)
    args = parser.parse_args()

    try:
        lines = [shlex.split(line, comments=True) for line in args.plan.read_text().splitlines()] if args.plan else []
    except (OSError, ValueError) as error:
        parser.error(f"--plan: {error}")
    choices = [_heats_parser().parse_args(line, copy(args)) for line in lines if line] or [args]
    jobs = [job for choice in choices for job in _jobs(choice)]

    args.releases = {"": args.programs.resolve()}
    for label, _, folder in (text.partition("=") for text in args.release):
        if not label or not all(os.access(Path(folder, it), os.X_OK) for it in ("seam-agent", "seamctl")):
            parser.error(f"--release: found '{label}={folder}', allowed a label and a folder with Seam's programs")
        args.releases[label] = Path(folder).resolve()
    for contender in {job.contender for job in jobs}:
        if contender.kind not in SEAM + BASELINES:
            parser.error(f"--contenders: found '{contender.kind}', allowed {', '.join(SEAM + BASELINES)}")
        if contender.release not in (args.releases if contender.is_seam else [""]):
            parser.error(f"--contenders: {contender.kind}@{contender.release} needs Seam and its --release")
    if not all(job.seconds[1] > job.idle_s for job in jobs):
        parser.error("--seconds: DURING must be above 0, and above --idle")
    return args, jobs


def _heats_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="a line of the plan", add_help=False)
    add = parser.add_argument
    add("--shapes", nargs="+", choices=SHAPES, default=["chat"], help="default: chat")
    faults = ["none", "prefill-nic", "decode-nic", "pair", "jumbo"]
    add("--faults", nargs="+", choices=FAULTS, default=faults, help=f"default: {' '.join(faults)}")
    kinds = f"'KIND[@LABEL] [FLAG…]' with the kinds {', '.join(SEAM + BASELINES)}; default: gateway agents smg"
    add("--contenders", nargs="+", default=["gateway", "agents", "smg"], metavar="CONTENDER", help=kinds)
    add("--seeds", nargs="+", type=int, default=[1], metavar="SEED", help="default: 1")
    phases = "default: 20 30 12; with 0 before, the fault is there when the router starts"
    names = "BEFORE", "DURING", "AFTER"
    add("--seconds", nargs=3, type=within(0, 3600), default=[20, 30, 12], metavar=names, help=phases)
    rate = "multiplies the rate of requests; 1 is 60 %% of the prefill engines' time, and 2 is overload"
    add("--rate", type=within(0.1, 4.0), default=1.0, metavar="FACTOR", help=rate)
    add("--idle", type=within(0, 3600), default=0, metavar="SECONDS", help="the load pauses as the fault begins")
    add("--busy-loops", type=within(0, 256), default=0, metavar="N", help="processes that compete for the CPUs")
    add("--full-length", action="store_true", help="do not shorten the heats of baselines and of the fault none")
    return parser


def _jobs(args: argparse.Namespace) -> Iterator[Job]:
    for shape, seed, fault, text in itertools.product(args.shapes, args.seeds, args.faults, args.contenders):
        contender, (before, during, after) = Contender.parse(text), args.seconds
        # Full engines and warm caches take time to arise, whatever the router.
        has_memory = contender.is_seam or SHAPES[shape].decode_sessions or SHAPES[shape].turns > 1
        if not args.full_length:
            before = before if has_memory else min(before, SHORT_S[0])
            after = after if contender.is_seam and fault != "none" else min(after, SHORT_S[1])
        yield Job(shape, fault, contender, seed, args.rate, (before, during, after), args.idle, args.busy_loops)
