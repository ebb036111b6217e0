"""Plays incidents in real time through seam-agent and through HAProxy, each in front of its own mock engines.

An incident that Seam loses is played again. The exit status is 1 if one is lost twice, and 2 for bad input or if a
play could not be judged. SEAM_SIMULATOR names a built simulator to use in place of testbed/incidents/run.
"""

import argparse
import asyncio
import gc
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path

from incident import Incident, SetupError, export
from lib.agents import ROOT, programs_dir
from play import MAX_ENGINES, MAX_GATEWAYS, PORTS, Result, play, reason_to_skip
from rig import Options, Rig

# Each job has its own block of ports. All are free in the namespace, and below the ephemeral range.
FIRST_PORT = 10000
MAX_JOBS = 100
# Jobs begin this far apart, so that their starts and bursts do not coincide.
STAGGER_S = 0.6
MAX_SEEDS_PER_INCIDENT = 100


def number(least: int, most: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if not text.isdecimal() or not least <= int(text) <= most:
            raise argparse.ArgumentTypeError(f"found '{text}', allowed {least} to {most}")
        return int(text)

    return parse


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="testbed/incidents/live", description=__doc__)
    add = parser.add_argument
    add("incidents", nargs="*", metavar="INCIDENT", help="a seed or a file; with --count, the first seed (default: 0)")
    add("--count", type=number(1, 10_000), metavar="N", help="play the next N incidents that can be played")
    for flag, most, default, text in (
        ("--jobs", MAX_JOBS, 12, "incidents to play at once"),
        ("--max-requests", 10_000, 2000, "skip an incident with more requests"),
        ("--max-engines", MAX_ENGINES, 16, "skip an incident with more engines"),
        ("--max-gateways", MAX_GATEWAYS, 3, "skip an incident with more gateways"),
        ("--stream-interval", 256, 32, "tokens in each event of a stream"),
        ("--tail", 1800, 60, "seconds for which clients wait after the traffic"),
    ):
        add(flag, type=number(1, most), default=default, metavar="N", help=f"{text} (default: {default})")
    for flag, name in ("--agent", "seam-agent"), ("--seamctl", "seamctl"):
        add(
            flag,
            type=Path,
            default=programs_dir() / name,
            metavar="FILE",
            help=f"default: {name} in SEAM_BIN or target/debug",
        )
    add("--json", type=Path, metavar="FILE", help="append a line of raw results for each play")
    add("--logs", type=Path, metavar="DIR", help="keep each play's logs in this directory")
    add("--list", action="store_true", help="only list the incidents that would be played")
    args = parser.parse_intermixed_args()
    args.simulator = Path(os.environ.get("SEAM_SIMULATOR") or ROOT / "testbed/incidents/run").absolute()
    if not args.count and not args.incidents:
        parser.error("name seeds or files, or give --count")
    if args.count and (len(args.incidents) > 1 or not all(name.isdecimal() for name in args.incidents)):
        parser.error(f"--count: found '{' '.join(args.incidents)}', allowed one first seed")
    needed = {} if args.list else {"--agent": args.agent, "--seamctl": args.seamctl}
    for flag, path in {"SEAM_SIMULATOR": args.simulator, **needed}.items():
        if not shutil.which(path.absolute()):
            parser.error(f"{flag}: {path} is not a program; build it, or name another")
    if not args.list and not shutil.which("haproxy"):
        parser.error("haproxy is not installed (Debian: apt-get install haproxy)")
    return args


def select(args: argparse.Namespace) -> list[Incident]:
    """Returns the incidents to play, and prints why others are skipped."""
    names = args.incidents
    if args.count:
        first = int(names[0]) if names else 0
        names = map(str, range(first, first + args.count * MAX_SEEDS_PER_INCIDENT))
    incidents: list[Incident] = []
    skipped: Counter[str] = Counter()
    for name in names:
        incident = export(args.simulator, name)
        if reason := reason_to_skip(incident, args.max_requests, args.max_engines, args.max_gateways):
            skipped[reason] += 1
        else:
            incidents.append(incident)
        if len(incidents) == args.count:
            break
    if skipped:
        print(f"Skipped {skipped.total()}:", ", ".join(f"{count} for {why}" for why, count in skipped.most_common()))
    if len(incidents) < (args.count or 1):
        raise SetupError(f"only {len(incidents)} of {len(incidents) + skipped.total()} incidents can be played")
    print(f"Selected {len(incidents)}:", *(incident.name for incident in incidents), flush=True)
    return incidents


def totals(results: Sequence[Result]) -> str:
    pools = [pool for result in results for pool in result.pools]
    seam, haproxy = sum(pool.seam.unserved for pool in pools), sum(pool.haproxy.unserved for pool in pools)
    return f"of {sum(pool.requests for pool in pools)} requests, Seam did not serve {seam} and HAProxy {haproxy}"


class Run:
    def __init__(self, args: argparse.Namespace, incidents: list[Incident], folder: Path) -> None:
        self._args, self._pending, self._folder = args, iter(incidents), folder
        self._options = Options(args.agent.absolute(), args.seamctl.absolute(), args.stream_interval, args.tail)
        self._jobs = min(args.jobs, len(incidents))
        self._first_plays: list[Result] = []
        self._lost_twice: list[str] = []
        self._broken: list[str] = []

    async def play_all(self) -> None:
        task = asyncio.current_task()
        assert task
        for stop in signal.SIGTERM, signal.SIGHUP:
            asyncio.get_running_loop().add_signal_handler(stop, task.cancel)
        async with asyncio.TaskGroup() as group:
            for job in range(self._jobs):
                group.create_task(self._work(range(FIRST_PORT + job * PORTS, FIRST_PORT + (job + 1) * PORTS)))
                await asyncio.sleep(STAGGER_S)

    async def _work(self, ports: range) -> None:
        for incident in self._pending:
            try:
                first = await self._play(incident, 1, ports)
                self._first_plays.append(first)
                if first.outcome == "lost" and (await self._play(incident, 2, ports)).outcome == "lost":
                    self._lost_twice.append(incident.name)
            except* (SetupError, OSError) as errors:
                print(f"{incident.name}: not judged: {errors.exceptions[0]}", file=sys.stderr)
                self._broken.append(incident.name)

    async def _play(self, incident: Incident, attempt: int, ports: range) -> Result:
        folder = Path(tempfile.mkdtemp(prefix=f"{Path(incident.name).stem}-{attempt}-", dir=self._folder))
        result = await play(incident, Rig(self._options, folder, iter(ports)))
        losses = [f"    {loss}: {detail}" for pool in result.pools for loss, detail in pool.losses.items()]
        print(f"{incident.name}, play {attempt}: {result.outcome}; {totals([result])}", *losses, sep="\n", flush=True)
        if self._args.json:
            line = {"name": incident.name, "play": attempt, "outcome": result.outcome, **asdict(result)}
            line |= {"jobs": self._jobs, "tail_s": self._args.tail, "stream_interval": self._args.stream_interval}
            with self._args.json.open("a") as file:
                print(json.dumps(line | {"incident": incident.source}), file=file)
        if result.outcome == "late":
            raise SetupError(f"it lagged by {result.max_lag_s} s; use fewer --jobs, or an idle machine")
        return result

    def summarize(self) -> int:
        """Returns the exit status."""
        if results := self._first_plays:
            counts = Counter(result.outcome for result in results)
            unfinished = sum(pool.unfinished for result in results for pool in result.pools)
            print(
                f"\nOf {len(results)} first plays, Seam won {counts['won']} and lost {counts['lost']}; {totals(results)}."
            )
            print(f"{unfinished} more were in flight at both routers when their play ended.")
            print(
                f"The CPUs were up to {max(it.machine_cpu_percent for it in results)} % busy over a play, "
                f"and events were up to {max(it.max_lag_s for it in results)} s late. "
                f"This run took {time.process_time():.0f} s of CPU time, and its servers {sum(os.times()[2:4]):.0f} s."
            )
            print("Lost twice:", *(self._lost_twice or ["none"]))
        if self._broken:
            print("Not judged:", *self._broken)
        return 1 if self._lost_twice else 2 if self._broken else 0


def main() -> int:
    args = parse_arguments()
    # Tens of thousands of clients wait for their turn, and each full collection would visit them all.
    gc.set_threshold(100_000)
    try:
        if args.json:
            args.json.open("a").close()
        if args.logs:
            args.logs.mkdir(parents=True, exist_ok=True)
        incidents = select(args)
        if args.list:
            return 0
        with tempfile.TemporaryDirectory(prefix="seam-live-") as folder:
            run = Run(args, incidents, Path(args.logs or folder).absolute())
            asyncio.run(run.play_all())
        return run.summarize()
    except (SetupError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except (KeyboardInterrupt, asyncio.CancelledError):
        return 130


if __name__ == "__main__":
    sys.exit(main())
