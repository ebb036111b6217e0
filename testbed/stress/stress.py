"""The stress run: full prefix indexes, many streams, a full queue, large prompts, and faults in between."""

import asyncio
import contextlib
import os
import random
import signal
import time
from collections.abc import AsyncIterator
from dataclasses import asdict, dataclass
from pathlib import Path

from client import WHOLE, Completion
from crowd import Crowd, Tally, send_many
from engine import CACHE_TOKENS, Settings
from lib.agents import programs_dir
from report import Report
from rig import WORKER_THREADS, Rig, open_rig, reached
from tokens import BYTES_PER_TOKEN

FILL_BYTES = 48 << 10
LARGE_BYTES = 1_000_000
KEYS = 64
PAUSE_GOAL_MS = 20
# The lock may be held this many times as long per request with a full queue as with a short one.
MAX_GROWTH = 1.5
# Under a backlog, a rank with one slot is sent at most this many requests on average.
MAX_PER_RANK = 6
# Memory has returned if it is within this factor and this many MiB of its level with full indexes.
MEMORY_FACTOR, MEMORY_SLACK_MB = 1.25, 100


@dataclass
class Size:
    engines: int
    ranks: int
    streams: int
    # The most clients that fill the queue, and those of them that send 1 MB.
    queue_clients: int
    large_prompts: int
    # The duration of each measurement, and the age at which the journal is rotated.
    window_s: int
    rotation_s: int
    # The queue reaches its limit, and timings are checked.
    is_full: bool


# With 20,000 descriptors the gateway takes 9,375 connections, and begins to close idle ones at 8,790. So the queue
# reaches its limit on bytes, with 1.75 GB of large prompts, and not that on requests.
FULL = Size(128, 8, streams=8_500, queue_clients=8_600, large_prompts=1_750, window_s=15, rotation_s=40, is_full=True)
SMALL = Size(8, 2, streams=200, queue_clients=1_000, large_prompts=8, window_s=2, rotation_s=4, is_full=False)


def any_key() -> str:
    return f"client-{random.randrange(KEYS)}"


class Stress:
    def __init__(self, rig: Rig, size: Size, report: Report) -> None:
        self.rig, self.size, self.report = rig, size, report
        self.endpoints = size.engines * size.ranks
        self.tally = Tally()
        # Engines that have left the configuration, and finish their requests.
        self.removed: list[int] = []
        self.held_us: dict[str, float] = {}

    @contextlib.asynccontextmanager
    async def phase(self, name: str) -> AsyncIterator[None]:
        """Records what the router's lock, the gateway and the clients did meanwhile."""
        rig, outcomes = self.rig, self.tally.outcomes.copy()
        before, began, cpu_s, rig.peak_mb = await rig.metrics(), time.monotonic(), rig.gateway.cpu_s(), 0
        yield
        after, seconds, outcomes = await rig.metrics(), time.monotonic() - began, self.tally.outcomes - outcomes
        held, wait, acquisitions = (
            after.sum(metric) - before.sum(metric)
            for metric in (f"seam_router_lock_{it}_total" for it in ("held_seconds", "wait_seconds", "acquisitions"))
        )
        per_request = {}
        if answers := outcomes[WHOLE]:
            self.held_us[name] = held * 1e6 / answers
            per_request = {
                "held_us_per_answer": self.held_us[name],
                "wait_us_per_answer": wait * 1e6 / answers,
                "locks_per_answer": acquisitions / answers,
                "cpu_us_per_answer": (rig.gateway.cpu_s() - cpu_s) * 1e6 / answers,
            }
        self.report.record(
            name,
            seconds=seconds,
            outcomes=dict(outcomes),
            in_flight=after.by_labels("seam_gateway_requests"),
            lock_held_percent=100 * held / seconds,
            **per_request,
            longest_pause_so_far_ms=after.sum("seam_router_longest_pause_seconds") * 1e3,
            rotations_so_far=self.rotations(),
            memory_mb=rig.memory_mb(),
            peak_memory_mb=rig.peak_mb,
            descriptors=rig.descriptors(),
            load_average=os.getloadavg()[0],
        )

    def rotations(self) -> int:
        return max(int(path.stem.rpartition("-")[2]) for path in (self.rig.folder / "journal").glob("*.routing"))

    def check_outcomes(self, *expected: str) -> None:
        self.report.fail(*self.tally.unexplained(*expected))
        self.tally = Tally()

    async def fill_indexes(self) -> None:
        """Sends prompts that share nothing, until every rank has had as many tokens as its cache holds."""

        def request() -> Completion:
            return Completion(any_key(), FILL_BYTES, stream=False)

        needed = self.endpoints * CACHE_TOKENS * BYTES_PER_TOKEN // FILL_BYTES
        async with self.phase("fill the indexes"):
            batch = needed
            while True:
                await send_many(self.rig.port, self.tally, batch, request)
                shares = [min(1, it["prompt_tokens"] / CACHE_TOKENS) for it in await self.rig.engines.ranks()]
                if min(shares) == 1 or self.tally.sent >= 2 * needed:
                    break
                batch = needed // 20
        mean = sum(shares) / len(shares)
        self.report.record("indexes", cache_tokens=CACHE_TOKENS, least_full=float(min(shares)), mean_full=mean)
        self.report.require(mean > 0.95, "the prefix indexes are not full")
        self.check_outcomes()

    async def rest(self) -> float:
        """Returns the least memory at rest, which leaves out a snapshot that is being written."""
        samples = []
        async with self.phase("rest"):
            for _ in range(self.size.window_s * 2):
                await asyncio.sleep(0.25)
                samples.append(self.rig.memory_mb())
        return min(samples)

    async def restart_engines(self, settings: Settings) -> None:
        """Kills a sixteenth of the engines at once, and starts them again when the gateway has noticed."""
        rig, victims = self.rig, random.sample(self.rig.ports, max(1, self.size.engines // 16))
        await rig.engines.kill(victims)
        await rig.until("the engines are dead", lambda it: it.sum("seam_gateway_engines", '"dead"') >= len(victims))
        await rig.engines.start(victims, settings)
        await rig.until_engines_are_up()

    async def replace_engine(self, settings: Settings) -> None:
        """Reloads a configuration with one engine removed and one added."""
        self.removed.append(self.rig.ports.pop(0))
        await self.rig.add_engines(1, settings)
        await self.rig.reload()

    async def many_streams(self) -> None:
        size, settings = self.size, Settings(ranks=self.size.ranks, token_s=2)
        await self.rig.engines.change(self.rig.ports, token_s=settings.token_s)

        def request() -> Completion:
            is_large = random.random() < 0.005
            return Completion(any_key(), LARGE_BYTES if is_large else 4_096, random.randint(25, 40))

        crowd = Crowd(self.rig.port, self.tally, request)
        async with self.phase("open the streams"):
            await crowd.grow(size.streams)
            await self.rig.until("the streams run", lambda it: it.requests("answering") >= 0.9 * size.streams)
        async with self.phase("engines die under streams"):
            await self.restart_engines(settings)
            await self.rig.until("streams move", lambda it: it.sum("seam_gateway_moves_total", '"moved"'))
        async with self.phase("reload under streams"):
            await self.replace_engine(settings)
        async with self.phase("a quarter of the streams leave, the rest finish"):
            await crowd.leave(every=4)
            await self.rig.engines.change(self.rig.ports + self.removed, token_s=0.25)
            await crowd.stop()
        self.check_outcomes()

    async def measure(self, name: str) -> None:
        """Records a steady state, which begins when the first requests have been answered."""
        await self.next_answer()
        async with self.phase(name):
            await asyncio.gather(asyncio.sleep(self.size.window_s), self.next_answer())

    async def next_answer(self) -> None:
        before = self.tally.outcomes[WHOLE]

        async def has_answered() -> bool:
            return self.tally.outcomes[WHOLE] > before

        self.report.require(await reached(has_answered, 60), "no request was answered for a minute")

    async def check_requests_in_engines(self, when: str) -> None:
        """A backlog must wait in the gateway, where classes and fairness apply."""
        sent, limit = (await self.rig.metrics()).requests("answering"), MAX_PER_RANK * self.endpoints
        self.report.record(f"requests inside the engines, {when}", requests=sent, limit=limit)
        self.report.require(sent <= limit, f"{sent} requests are inside the engines, allowed {limit}")

    async def full_queue(self) -> None:
        """Each rank runs one request at a time, so the rate of answers is the same for any length of the queue."""
        rig, settings = self.rig, Settings(ranks=self.size.ranks, slots=1, token_s=0.5)
        await rig.engines.change(rig.ports, slots=settings.slots, token_s=settings.token_s)
        crowd = Crowd(rig.port, self.tally, lambda: Completion(any_key(), max_tokens=random.randint(9, 25)))
        await crowd.grow(self.endpoints * 3 // 4)
        await self.measure("empty queue")
        async with self.phase("fill the engines"):
            # In steps, because a burst between two polls waits inside the engines.
            while (await rig.metrics()).requests("waiting") < self.endpoints // 2:
                if len(crowd) > MAX_PER_RANK * self.endpoints * 2:
                    raise RuntimeError(f"{len(crowd)} requests are in flight, and too few wait in the gateway")
                await crowd.grow(self.endpoints // 4)
                await asyncio.sleep(1)
        await self.measure("short queue")
        # They share a key, so that fairness gives them few turns and they stay in the queue.
        large = Crowd(rig.port, self.tally, lambda: Completion("large", LARGE_BYTES, 5))

        async def keep_up() -> None:
            """Waits until the gateway has read nearly all requests."""
            await rig.until("it keeps up", lambda it: it.requests() + 200 >= crowd.busy + large.busy)

        async with self.phase("fill the queue"):
            while len(large) < self.size.large_prompts:
                await large.grow(min(250, self.size.large_prompts), once=True)
                await keep_up()
            while len(crowd) + len(large) < self.size.queue_clients and not self.tally.outcomes["engines_full"]:
                await crowd.grow(100)
                await keep_up()
            if self.size.is_full:
                await rig.until("the queue sheds", lambda it: "gateway_waiting" in it.dropped())
        await self.measure("full queue")
        await self.check_requests_in_engines("full queue")
        async with self.phase("engines die under a full queue"):
            await self.restart_engines(settings)
        async with self.phase("reload under a full queue"):
            await self.replace_engine(settings)
        if self.size.is_full:
            # A restarted or new engine gets a burst before it shows a queue. That dominates a small fleet's average.
            await self.check_requests_in_engines("after faults")
        async with self.phase("most of the queue leaves"):
            await crowd.leave(every=2)
            # The fake engines share one CPU, and could not take all large prompts at once.
            await large.leave(every=2)
            await large.leave(every=2)
            await rig.until("they have left", lambda it: it.requests() <= len(crowd) + len(large))
        async with self.phase("the queue drains"):
            await rig.engines.change(rig.ports + self.removed, slots=256, token_s=0.25)
            await asyncio.gather(crowd.stop(), large.stop())
        self.check_outcomes("engines_full")

    async def settle(self, level_mb: float, descriptors: int) -> None:
        rig, limit_mb = self.rig, level_mb * MEMORY_FACTOR + MEMORY_SLACK_MB
        samples = []

        async def has_returned() -> bool:
            samples.append(rig.memory_mb())
            return min(samples) <= limit_mb and rig.descriptors() <= descriptors + 4 * self.size.engines

        async with self.phase("settle"):
            self.report.require(await rig.is_drained(), "requests remain after all clients have gone")
            self.report.require(await reached(has_returned, 60), "memory or descriptors did not return to their level")
        self.report.record("memory", before_mb=level_mb, after_mb=min(samples), limit_mb=limit_mb)

    async def conclude(self) -> None:
        metrics, report = await self.rig.metrics(), self.report
        pause_ms, gaps = metrics.sum("seam_router_longest_pause_seconds") * 1e3, metrics.sum("seam_journal_gaps_total")
        held_us = self.held_us
        report.record(
            "summary",
            longest_pause_ms=pause_ms,
            # The lock admits one thread at a time. Held time is wall time, and includes that of polls.
            estimated_requests_per_s={
                it: round(1e6 / held_us[it]) for it in ("fill the indexes", "empty queue", "full queue")
            },
            rotations=self.rotations(),
            journal_gaps=gaps,
            moves=metrics.by_labels("seam_gateway_moves_total"),
            retries=metrics.by_labels("seam_gateway_retries_total"),
            checks=metrics.by_labels("seam_gateway_checks_total"),
            dropped=metrics.dropped(),
        )
        report.require(self.rotations() >= 3, "the routing log was rotated fewer than three times")
        if self.size.is_full:
            report.require(not gaps, "the journal has gaps")
            report.require(0 < pause_ms <= PAUSE_GOAL_MS, f"the router's longest pause took {pause_ms:.1f} ms")
            has_grown = held_us["full queue"] > MAX_GROWTH * held_us["short queue"]
            report.require(not has_grown, "the work for a request grows with the queue")

    async def verify_journal(self) -> None:
        """Stops the gateway, which has to exit cleanly and leave a valid journal."""
        self.rig.processes.remove(self.rig.gateway)
        self.rig.gateway.send_signal(signal.SIGTERM)
        try:
            self.report.require(await asyncio.to_thread(self.rig.gateway.wait, 60) == 0, "the gateway's exit failed")
        finally:
            self.rig.gateway.kill()
        command: list[str | Path] = [programs_dir() / "seamctl", "journal", "verify", self.rig.folder / "journal"]
        verifier = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.DEVNULL)
        self.report.require(await verifier.wait() == 0, "`seamctl journal verify` failed")


async def run(report: Report, is_small: bool) -> None:
    size = SMALL if is_small else FULL
    report.record("size", **asdict(size), worker_threads=WORKER_THREADS)
    async with open_rig(900, f'[journal]\ndir = "journal"\nmax_age = "{size.rotation_s}s"') as rig:
        await rig.add_engines(size.engines, Settings(ranks=size.ranks))
        await rig.start_gateway()
        stress, descriptors = Stress(rig, size, report), rig.descriptors()
        await stress.fill_indexes()
        level_mb = await stress.rest()
        await stress.many_streams()
        await stress.full_queue()
        await stress.settle(level_mb, descriptors)
        await stress.conclude()
        if is_small:
            await stress.verify_journal()
