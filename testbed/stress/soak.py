"""The soak: engines, models, keys, tenants and sessions come and go, and the gateway's resources must stay flat.

Bounded tables grow until they are full, which is no leak. So the full run begins with a burst that fills those of
sessions and conversations, and judges only the time after the series of the first models and clients have expired.
The small run can do neither. It allows memory for each request, and judges only the series that name no model.
"""

import asyncio
import itertools
import random
import statistics
import time
from collections import deque
from dataclasses import asdict, astuple, dataclass, fields

from client import LEFT, Completion, Connection, Result
from crowd import Tally, send_many
from engine import Settings
from report import Report
from rig import Rig, open_rig, reached, write_atomically

SETTINGS = 'token_file = "keys"\ntenant_header = "x-tenant"\n[journal]\ndir = "journal"\nmax_age = "{}s"'
# Each model has two engines, so that a stream can move.
MODELS, ENGINES_PER_MODEL = 4, 2
KEYS = 50
MEMORY_FACTOR, MEMORY_SLACK_MB = 1.05, 4
DESCRIPTOR_SLACK = 15
# Some series appear only with the first event of their kind.
SERIES_SLACK = 20
SERIES_FACTOR = 1.02


@dataclass
class Size:
    # The requests of the first burst. The tables of sessions and conversations hold 131,072 each.
    burst: int
    seconds: int
    warm_up_s: int
    rate: int
    # The time between two changes of an engine, and between two samples.
    change_s: float
    sample_s: float
    rotation_s: int
    tables_are_full: bool


FULL = Size(135_000, 3_600, warm_up_s=720, rate=40, change_s=5, sample_s=10, rotation_s=120, tables_are_full=True)
SMALL = Size(2_500, 40, warm_up_s=10, rate=20, change_s=2, sample_s=1, rotation_s=4, tables_are_full=False)
# What a request may add to the tables while they fill, in KiB.
TABLE_KB = 16


@dataclass
class Sample:
    seconds: int
    requests: int
    memory_mb: float
    descriptors: int
    series: int
    series_without_model: int


class Soak:
    def __init__(self, rig: Rig, size: Size) -> None:
        self.rig, self.size, self.tally = rig, size, Tally()
        self.numbers = itertools.count()
        self.keys = deque((self.new_key() for _ in range(KEYS)), KEYS)
        # Each model with its engines, oldest first. Clients use all but the oldest, which is about to go.
        self.models: deque[tuple[str, list[int]]] = deque()
        self.samples: list[Sample] = []
        self.changes = {"engines": 0, "models": 0, "keys": 0}

    def new_key(self) -> str:
        return f"key-{next(self.numbers):016}"

    def write_keys(self) -> None:
        write_atomically(self.rig.folder / "keys", "".join(f"name-{key[-8:]} {key}\n" for key in self.keys))

    async def start_engines(self, model: str, count: int) -> list[int]:
        self.changes["engines"] += count
        return await self.rig.add_engines(count, Settings(model, ranks=2, token_s=0.25))

    async def start_model(self) -> tuple[str, list[int]]:
        model = f"model-{next(self.numbers)}"
        self.changes["models"] += 1
        return model, await self.start_engines(model, ENGINES_PER_MODEL)

    def request(self, max_tokens: int = 1) -> Completion:
        """A request of a new tenant and session, with a key that is neither about to go nor too new to be loaded."""
        number, key = next(self.numbers), self.keys[random.randrange(KEYS // 2, KEYS - 1)]
        model, _ = self.models[random.randrange(1, len(self.models))]
        headers = {"x-tenant": f"tenant-{number}", "x-session-id": f"session-{number}"}
        return Completion(key, 600, max_tokens, random.random() < 0.7, model, headers)

    async def send(self) -> None:
        self.tally.sent += 1
        connection = await Connection.open(self.rig.port)
        leaves = random.random() < 0.05
        if leaves:
            connection.on_token = connection.close
        result = await connection.complete(self.request(random.randint(1, 4)))
        self.tally.add(Result(LEFT) if leaves and result.outcome == "cut off" else result)
        connection.close()

    async def apply(self, removed: list[int]) -> None:
        """Reloads with a new key and without these engines, and waits until the new engines serve."""
        rig = self.rig
        self.keys.append(self.new_key())
        self.changes["keys"] += 1
        self.write_keys()
        rig.ports = [port for port in rig.ports if port not in removed]
        await rig.reload()
        await rig.until_engines_are_up()

    async def change(self, turn: int) -> None:
        """In turn, replaces an engine that dies under load, and the oldest model."""
        if turn % 2:
            model, ports = self.models[random.randrange(1, len(self.models))]
            dead = [ports.pop(0)]
            await self.rig.engines.kill(dead)
            ports += await self.start_engines(model, 1)
            await self.apply(dead)
        else:
            new, (_, retired) = await self.start_model(), self.models[0]
            await self.apply(retired)
            await self.rig.engines.kill(retired)
            self.models.popleft()
            self.models.append(new)

    async def change_until(self, end: float) -> None:
        for turn in itertools.count():
            await asyncio.sleep(self.size.change_s)
            if time.monotonic() > end:
                return
            await self.change(turn)

    async def sample_until(self, end: float) -> None:
        while (left := end - time.monotonic()) > 0:
            memory_mb, descriptors = round(self.rig.memory_mb(), 1), self.rig.descriptors()
            series = (await self.rig.metrics()).series
            counts = len(series), sum("model=" not in name for name in series)
            self.samples.append(
                Sample(round(self.size.seconds - left), self.tally.sent, memory_mb, descriptors, *counts)
            )
            await asyncio.sleep(self.size.sample_s)

    async def load(self) -> None:
        due = time.monotonic()
        end = due + self.size.seconds
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.change_until(end))
            tasks.create_task(self.sample_until(end))
            # In groups, because waking up is most of what so light a load costs.
            while (due := due + 0.25) < end:
                for _ in range(self.size.rate // 4):
                    tasks.create_task(self.send())
                await asyncio.sleep(due - time.monotonic())

    async def judge(self, report: Report) -> None:
        """Compares the medians of the first and the last third of the time after the warm-up."""
        judged = [sample for sample in self.samples if sample.seconds >= self.size.warm_up_s]
        third = max(1, len(judged) // 3)
        first, last = (
            {field.name: statistics.median(getattr(it, field.name) for it in part) for field in fields(Sample)}
            for part in (judged[:third], judged[-third:])
        )
        report.record("first third", **first)
        report.record("last third", **last)
        tables_mb = 0 if self.size.tables_are_full else (last["requests"] - first["requests"]) * TABLE_KB / 1_024
        series = "series" if self.size.tables_are_full else "series_without_model"
        limits = {
            "memory_mb": first["memory_mb"] * MEMORY_FACTOR + MEMORY_SLACK_MB + tables_mb,
            series: first[series] * SERIES_FACTOR + SERIES_SLACK,
        }
        descriptors: float = first["descriptors"] + DESCRIPTOR_SLACK

        async def has_closed() -> bool:
            return self.rig.descriptors() <= descriptors

        report.require(await reached(has_closed, 30), "descriptors remain after all clients have gone")
        # Under load, their number depends on the machine's speed.
        if self.size.tables_are_full:
            limits["descriptors"] = descriptors
        for name, limit in limits.items():
            report.require(last[name] <= limit, f"{name} grew from {first[name]} to {last[name]}")


async def run(report: Report, is_small: bool) -> None:
    size = SMALL if is_small else FULL
    report.record("size", **asdict(size))
    async with open_rig(size.seconds + 900, SETTINGS.format(size.rotation_s)) as rig:
        soak = Soak(rig, size)
        soak.write_keys()
        soak.models.extend([await soak.start_model() for _ in range(MODELS)])
        await rig.start_gateway()
        began = time.monotonic()
        await send_many(rig.port, soak.tally, size.burst, soak.request)
        report.record("burst", seconds=time.monotonic() - began, memory_mb=rig.memory_mb())
        cpu_s, own_s = [process.cpu_s() for process in rig.processes], time.process_time()
        try:
            await soak.load()
        finally:
            rows = [[field.name for field in fields(Sample)], *map(astuple, soak.samples)]
            report.attach("samples", [",".join(map(str, row)) for row in rows])
        used_s = {process.name: process.cpu_s() - before for process, before in zip(rig.processes, cpu_s, strict=True)}
        used_s["the driver"] = time.process_time() - own_s
        metrics = await rig.metrics()
        report.record(
            "summary",
            outcomes=dict(soak.tally.outcomes),
            started=soak.changes,
            cpu_percent={name: round(100 * used / size.seconds, 1) for name, used in used_s.items()},
            longest_pause_ms=metrics.sum("seam_router_longest_pause_seconds") * 1e3,
            moves=metrics.by_labels("seam_gateway_moves_total"),
            dropped=metrics.dropped(),
        )
        report.fail(*soak.tally.unexplained())
        report.require(await rig.is_drained(), "requests remain after all clients have gone")
        await soak.judge(report)
