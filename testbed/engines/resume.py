"""Checks that streams survive a drain, broken connections and a killed engine, with real vLLM.

Started by `resume`. The order of the phases needs no engine to be restarted.
"""

import itertools
import random
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from threading import Event

from agents import NO_CHECKS, Gateway
from cluster import Cluster, running
from engines import MODEL, Engine
from figures import heading, row
from lib.processes import wait_until
from resets import resetting
from resumable import (
    COMBINATIONS,
    LIMIT_S,
    Baseline,
    Case,
    Stream,
    Streams,
    mixed_cases,
)

# One engine runs 16 sequences, so the survivor has capacity for all.
AT_ONCE = 14
# A fault comes after a share of its phase's events that is drawn from this range.
FAULT_SHARE = 0.2, 0.5
# It then waits until its engine has this many streams with this many events ahead.
MIN_CAUGHT, MIN_AHEAD = 2, 12
WAIT_S = 120


class Phases:
    def __init__(self, cluster: Cluster, count: int, draw: random.Random) -> None:
        self._cluster, self._count, self._draw = cluster, count, draw
        self._prefill = cluster.engines["prefill-0"]
        self._survivor, self._victim = cluster.decode
        self._baseline = Baseline(cluster.decode, MODEL, mixed_cases(min(count, COMBINATIONS), draw))
        references = [self._baseline[case] for case in self._baseline.cases]
        row("reference streams from a single engine", len(references))
        stopped = sum("stop" in it.case.options and it.finishes == ["stop"] for it in references)
        row("  ended by a stop string", stopped)
        row("  with characters of several bytes", sum(not it.text.isascii() for it in references))
        self._mean_events = sum(it.events for it in references) / len(references)
        self.table = [
            "| phase | streams | moved | after tokens | same text and usage | ties | wrong |",
            "| --- | --- | --- | --- | --- | --- | --- |",
        ]
        self.example = ""
        """`seamctl explain` of a stream that has moved."""

    def drain(self, phase: str) -> None:
        with self._gateway([self._prefill, self._survivor, self._victim]) as gateway:
            name = gateway.engine(self._victim)["name"]

            def is_empty() -> bool:
                return not any(rank["requests"] for rank in gateway.engine(self._victim)["ranks"])

            def drain() -> None:
                began = time.monotonic()
                gateway.seamctl("drain", name, "--now")
                wait_until(is_empty, WAIT_S, f"{name} is empty")
                row("the engine is empty, after seconds", f"{time.monotonic() - began:.1f}")
                gateway.seamctl("undrain", name)

            self._judge(phase, gateway, self._play(gateway, self._victim, drain), "drain")

    def reset(self, phase: str) -> None:
        # A stream that moved back to the proxy for speed could fail twice, and would then rightly end.
        flags = "--set", "gateway.resume=failures"
        with (
            resetting(self._victim, random.Random(self._draw.random())) as proxied,
            self._gateway([self._prefill, self._survivor, proxied], *flags) as gateway,
        ):
            cases = itertools.islice(self._cases(), self._count // 2)
            self._judge(phase, gateway, Streams(gateway.url, MODEL, cases, AT_ONCE).wait(self._limit_s), "failure")

    def kill_split(self, phase: str) -> None:
        with self._gateway([self._prefill, self._survivor, self._victim]) as gateway:
            self._judge(phase, gateway, self._play(gateway, self._victim, self._victim.process.kill), "failure")

    def kill_aggregated(self, phase: str) -> None:
        # A vLLM engine serves aggregated requests whatever its connector's role.
        victim, survivor = (replace(engine, role="both") for engine in (self._prefill, self._survivor))
        with self._gateway([victim, survivor]) as gateway:
            self._judge(phase, gateway, self._play(gateway, victim, victim.process.kill), "failure")

    @property
    def _limit_s(self) -> float:
        return LIMIT_S + 3 * self._count

    @contextmanager
    def _gateway(self, served: list[Engine], *flags: str) -> Iterator[Gateway]:
        # Round robin keeps half of the streams on the victim. Every prompt is split, however short.
        flags = (*NO_CHECKS, "--policy", "round_robin", *flags)
        gateway = self._cluster.start_one_command(served, *flags, local_below_tokens=0)
        try:
            yield gateway
        finally:
            gateway.agent.process.kill()

    def _cases(self) -> Iterator[Case]:
        return itertools.cycle(self._draw.sample(self._baseline.cases, len(self._baseline.cases)))

    def _play(self, gateway: Gateway, victim: Engine, fault: Callable[[], None]) -> list[Stream]:
        """Sends the phase's streams, and more of them until the fault has come."""
        has_come = Event()
        endless = self._cases()
        more = itertools.takewhile(lambda _: not has_come.is_set(), endless)
        cases = itertools.chain(itertools.islice(endless, self._count), more)
        events = round(self._draw.uniform(*FAULT_SHARE) * self._count * self._mean_events)
        streams = Streams(gateway.url, MODEL, cases, AT_ONCE)

        def is_due() -> bool:
            if streams.events() < events:
                return False
            flowing = [it for it in streams.started if it.text and not it.is_over]
            early = [it for it in flowing if self._baseline[it.case].events - it.events >= MIN_AHEAD]
            log = victim.process.log.read_text(errors="replace")
            return sum(it.ids[0] in log for it in early) >= MIN_CAUGHT

        def has_failed() -> bool:
            return any(it.is_over and it.defect() for it in streams.started)

        try:
            what = f"{events} events have arrived, and {victim.name} has streams"
            wait_until(lambda: is_due() or has_failed(), WAIT_S + 3 * self._count, what, [victim.process])
        finally:
            has_come.set()
        row("the fault comes after events", streams.events())
        fault()
        return streams.wait(self._limit_s)

    def _judge(self, phase: str, gateway: Gateway, streams: list[Stream], cause: str) -> None:
        comparison = self._baseline.compare(streams)
        moved = {it.request_id: cuts for it in streams if (cuts := gateway.cuts(it.request_id))}
        tokens = sorted(itertools.chain(*moved.values()))
        span = f"{tokens[0]} to {tokens[-1]}" if tokens else ""
        figures = phase, len(streams), len(moved), span, comparison.same, comparison.ties, len(comparison.wrong)
        self.table.append(f"| {' | '.join(map(str, figures))} |")
        moves = gateway.moves()
        for (why, result), count in moves.items():
            row(f"moves for {why}: {result}", count)
        comparison.require(gateway)
        if not moved or (cause, "moved") not in moves:
            raise RuntimeError(f"no stream has moved with the cause {cause}")
        wait_until(gateway.is_idle, WAIT_S, "the gateway has no requests in flight")
        self.example = self.example or gateway.explain(next(iter(moved)))


def check(cluster: Cluster, count: int, seed: int) -> None:
    began = time.monotonic()
    cluster.start_engines()
    row(f"{len(cluster.engines)} engines healthy, after seconds", f"{time.monotonic() - began:.0f}")
    phases = Phases(cluster, count, random.Random(seed))
    steps = {
        "connections to a decode engine are reset": phases.reset,
        # Not first: cold engines take so long for a prompt that these short streams would end before they could move.
        "a decode engine is drained": phases.drain,
        "a decode engine is killed": phases.kill_split,
        "an aggregated engine is killed": phases.kill_aggregated,
    }
    failed = []
    for phase, step in steps.items():
        heading(f"After {time.monotonic() - began:.0f} s: {phase}")
        # Engines are slow to start, so the other phases still run.
        try:
            step(phase)
        except RuntimeError as error:
            print(f"FAILED: {error}", flush=True)
            failed.append(phase)
    print("", *phases.table, "", phases.example, "", sep="\n")
    row("total seconds", f"{time.monotonic() - began:.0f}")
    if failed:
        raise RuntimeError("; ".join(failed))


def main() -> None:
    with running(Path(sys.argv[1]), Path(sys.argv[2])) as cluster:
        check(cluster, int(sys.argv[3]), int(sys.argv[4]))
    print("passed")


if __name__ == "__main__":
    main()
