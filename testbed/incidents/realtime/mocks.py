"""Mock engines with the simulator's step times and faults."""

import asyncio
import math
from itertools import pairwise

from incident import Fault, Incident, adapter_name, model_name
from lib.loopback import HOST
from lib.processes import Process
from rig import POLL_S, Rig
from wire import control

# As in ../scheduler.rs.
STEP_MS = 7
TOKEN_MS = 0.038
CONTEXT_TOKEN_MS = 0.000_049
# The mock's setting for each kind of fault that has no parameter.
SWITCHES: dict[str, dict[str, int | None]] = {
    "hang": {"hang": True},
    "stall": {"stall": True},
    "sleep": {"sleep": True},
    "pause": {"sleep": True},
    "garbage": {"garble": True},
    "phantom_load": {"extra_running": 20},
}
FAULT_KINDS = {*SWITCHES, "crash", "drain", "slow", "status", "unlisted"}


class Mock:
    def __init__(self, rig: Rig, incident: Incident, pool: int, number: int) -> None:
        self.pool_number, self.port = pool, next(rig.ports)
        self.url = f"http://{HOST}:{self.port}"
        self._rig, self._pool, self._number = rig, incident.pools[pool], number
        self._faults = [fault for fault in incident.faults if (fault.pool, fault.engine) == (pool, number)]
        self._process: Process | None = None

    async def start(self) -> None:
        pool = self._pool
        context = pool.prompt_tokens + pool.output_tokens / 2
        context += (pool.prompt_tokens + pool.output_tokens) * (pool.turns - 1) / 2
        sequence_ms = TOKEN_MS + context * CONTEXT_TOKEN_MS
        flags = {
            "port": self.port,
            # Errors contain the name, and real replicas with the same fault return the same text.
            "name": "replica",
            "kind": pool.server,
            "model": model_name(self.pool_number),
            "ranks": pool.ranks,
            "max-seqs": pool.slots,
            "kv-tokens": pool.kv_tokens,
            "prefill-ms": 1000 * TOKEN_MS,
            "token-ms": STEP_MS + sequence_ms,
            "batch-ms": sequence_ms,
            "time-scale": pool.slowness * (1.5 if pool.unlike and self._number % 2 else 1),
            "stream-interval": self._rig.options.stream_interval,
        }
        if pool.adapter:
            flags["adapter"] = adapter_name(self.pool_number)
        words = [f"--{name}={value}" for name, value in flags.items()]
        self._process = self._rig.start(f"engine-{self.port}", [self._rig.options.seamctl, "mock-engine", *words])
        await self._rig.wait_until_ready(self._process, self.port, "/health")

    def has(self, kind: str, time_s: float) -> bool:
        return any(fault.kind == kind and fault.covers(time_s) for fault in self._faults)

    def change_times(self) -> list[int]:
        return sorted({time for fault in self._faults for time in (fault.from_s, fault.to_s) if time is not None})

    async def play_faults(self) -> None:
        was_draining = False
        for time_s, next_s in pairwise([*self.change_times(), math.inf]):
            await self._rig.sleep_until(time_s)
            has_crashed, is_draining = self.has("crash", time_s), self.has("drain", time_s)
            if has_crashed or (was_draining and not is_draining):
                await self._kill()
            if not (self._process or has_crashed or is_draining):
                await self.start()
            if self._process:
                await self._inject([fault for fault in self._faults if fault.covers(time_s)])
                if is_draining and not self.has("hang", time_s):
                    await self._exit_when_idle(next_s)
            was_draining = is_draining

    async def _kill(self) -> None:
        if self._process:
            await self._rig.kill(self._process)
            self._process = None

    async def _inject(self, faults: list[Fault]) -> None:
        for rank in range(self._pool.ranks):
            settings: dict[str, int | None] = {"rank": rank}
            # As in the simulator, the oldest error and the largest factor are in effect.
            for fault in sorted(faults, key=lambda it: (it.value or 0) if it.kind == "slow" else -it.from_s):
                if fault.rank in (None, rank):
                    settings |= self._settings(fault)
            await control(self.port, "PUT /mock/faults", settings)

    def _settings(self, fault: Fault) -> dict[str, int | None]:
        match fault.kind:
            case "slow":
                return {"slow": fault.value}
            case "status":
                return {"error_status": fault.value}
            case "drain" if self._pool.server == "vllm":
                return {"error_status": 500}
            case "drain":
                return {"error_status": 503, "unhealthy": True}
            case kind:
                return SWITCHES.get(kind, {})

    async def _exit_when_idle(self, until_s: float) -> None:
        while self._rig.now_s() + POLL_S < until_s:
            if not await self._requests_in_flight():
                await self._kill()
                return
            await asyncio.sleep(POLL_S)

    async def _requests_in_flight(self) -> int:
        if self._pool.server == "vllm":
            return int((await control(self.port, "GET /load"))["server_load"])
        return sum(rank["num_reqs"] for rank in await control(self.port, "GET /get_load"))
