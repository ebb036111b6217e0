"""Builds the cluster, runs the heats on it, and prints the report."""

import argparse
import re
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import arguments
import fleet
import heat
import network
import report
import results
import timed_engines
from contenders import Contender
from lib import jsonl, namespaces
from lib.processes import raise_descriptor_limit
from lib.routers import find_program
from shapes import SHAPES


def program_of(contender: Contender, args: argparse.Namespace) -> Path:
    return find_program(contender.kind, args.releases[contender.release])


@contextmanager
def cluster(args: argparse.Namespace, launcher: Path, decode_sessions: int | None) -> Iterator[Path]:
    """Yields the state directory of new hosts and engines."""
    namespaces.enter_new()
    logs = args.out.resolve() / "engines"
    logs.mkdir(exist_ok=True)
    hosts = list(network.HOSTS.values())
    decode_flags = [timed_engines.ENGINE_TIMES] if args.engine_times else []
    with (
        tempfile.TemporaryDirectory(prefix="seam-fabric-", ignore_cleanup_errors=True) as state,
        network.built(hosts),
        timed_engines.running(hosts, args.installed, launcher, Path(state), logs, decode_sessions, decode_flags),
    ):
        yield Path(state)


def run_heat(job: heat.Job, args: argparse.Namespace, state: Path) -> bool:
    """Returns whether the heat could be run."""
    began = time.monotonic()
    name = re.sub(r"[^\w.]+", "-", f"{job.shape} {job.fault} {job.contender.label} {job.seed} ")
    folder = Path(tempfile.mkdtemp(prefix=name[:100], dir=args.out.resolve()))
    try:
        result = heat.run(job, program_of(job.contender, args), state, folder)
    except Exception:  # noqa: BLE001 - The other heats must still run.
        print(f"FAILED: {folder}\n{traceback.format_exc()}", file=sys.stderr)
        return False
    jsonl.append(args.out / "results.jsonl", result)
    print(f"{folder.name}, {time.monotonic() - began:.0f} s: {report.summary(results.Heat(result))}", file=sys.stderr)
    return True


def main() -> None:
    args, jobs = arguments.parse()
    for job in jobs:
        program_of(job.contender, args)
    if args.install_only:
        return
    args.out.mkdir(parents=True, exist_ok=True)
    file = args.out / "results.jsonl"
    if args.missing and file.exists():
        done = [it.fields for it in results.read(file)]
        jobs = [job for job in jobs if not any(job.key().items() <= fields.items() for fields in done)]
    raise_descriptor_limit()

    failures = 0
    with fleet.launching(args.installed, ["--preload"]) as launcher, ExitStack() as stack:
        for sessions in dict.fromkeys(SHAPES[job.shape].decode_sessions for job in jobs):
            state = None
            for job in (job for job in jobs if SHAPES[job.shape].decode_sessions == sessions):
                if not state:
                    stack.close()
                    state = stack.enter_context(cluster(args, launcher, sessions))
                if not run_heat(job, args, state):
                    # An engine may have died, or the fault may still be there.
                    failures, state = failures + 1, None
    if file.exists():
        report.write(file)
    if failures:
        sys.exit(f"FAILED: {failures} of {len(jobs)} heats could not be run; --missing runs only those again")


if __name__ == "__main__":
    main()
