"""Plays one incident through both routers at the same time."""

import asyncio
import os
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path

import clients
from fronts import SETTINGS, Haproxy, Seam
from incident import Incident
from mocks import FAULT_KINDS
from rig import Rig
from verdict import Verdict, judge

# A play that lagged by more has measured the machine, and is not judged.
MAX_LAG_S = 5
MAX_ENGINES = 64
MAX_GATEWAYS = 16
# Two mocks and at most one frontend for each engine, two ports for each gateway, and HAProxy's admin socket.
PORTS = 3 * MAX_ENGINES + 2 * MAX_GATEWAYS + 1


@dataclass
class Result:
    pools: list[Verdict]
    seconds: float
    machine_cpu_percent: int
    """The mean use of the CPUs that this program may run on, by all processes."""
    cpu_s: dict[str, float]
    max_lag_s: float

    @property
    def outcome(self) -> str:
        if self.max_lag_s > MAX_LAG_S:
            return "late"
        if any(pool.losses for pool in self.pools):
            return "lost"
        return "won" if any(pool.is_won for pool in self.pools) else "tied"


def reason_to_skip(incident: Incident, max_requests: int, max_engines: int, max_gateways: int) -> str | None:
    pools = incident.pools
    has_unlike_limits = "max_sessions" in incident.settings and len({pool.ranks * pool.slots for pool in pools}) > 1
    reasons = {
        "prefill/decode": any(pool.prefills for pool in pools),
        **{f"{pool.server} servers": pool.server not in ("vllm", "sglang") for pool in pools},
        **{f"the fault {fault.kind}": fault.kind not in FAULT_KINDS for fault in incident.faults},
        **{f"{it.defect} requests": it.defect != "invalid" for it in incident.requests if it.defect},
        **{f"the setting {setting}": setting not in SETTINGS for setting in incident.settings},
        "max_sessions that differs between pools": has_unlike_limits,
        "no requests": not incident.requests,
        f"more than {max_gateways} gateways": len(incident.gateways) > max_gateways,
        f"more than {max_engines} engines": sum(pool.engines for pool in pools) > max_engines,
        f"more than {max_requests} requests": len(incident.requests) > max_requests,
    }
    return next((reason for reason, applies in reasons.items() if applies), None)


async def play(incident: Incident, rig: Rig) -> Result:
    busy_before, total_before = _cpu_ticks()
    async with aclosing(rig):
        fronts = Seam(rig, incident), Haproxy(rig, incident)
        for servers in [mock for front in fronts for mock in front.mocks], fronts:
            async with asyncio.TaskGroup() as group:
                for server in servers:
                    group.create_task(server.start())
        rig.start_clock()
        async with asyncio.TaskGroup() as group:
            events = [group.create_task(event) for front in fronts for event in front.events()]
            ours, theirs = await asyncio.gather(*(group.create_task(clients.play(front)) for front in fronts))
            for task in events:
                task.cancel()
        rig.check_processes()
    busy, total = _cpu_ticks()
    return Result(
        pools=[judge(incident, pool, ours, theirs) for pool in range(len(incident.pools))],
        seconds=round(rig.now_s(), 1),
        machine_cpu_percent=round(100 * (busy - busy_before) / (total - total_before)),
        cpu_s={program: round(seconds, 2) for program, seconds in rig.cpu_s.items()},
        max_lag_s=round(rig.max_lag_s, 2),
    )


def _cpu_ticks() -> tuple[int, int]:
    """The busy and the total time of the CPUs that this program may run on."""
    names = {f"cpu{number}" for number in os.sched_getaffinity(0)}
    rows = [row for row in map(str.split, Path("/proc/stat").read_text().splitlines()) if row[0] in names]
    total = sum(int(ticks) for row in rows for ticks in row[1:9])
    idle = sum(int(ticks) for row in rows for ticks in row[4:6])
    return total - idle, total
