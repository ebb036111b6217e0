"""The processes, ports, files and clock of one play."""

import asyncio
import os
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from incident import SetupError
from lib.processes import Process
from wire import control

START_TIMEOUT_S = 60
POLL_S = 0.5
PROBE_S = 5


@dataclass(frozen=True)
class Options:
    agent: Path
    seamctl: Path
    stream_interval: int
    tail_s: int


class Rig:
    def __init__(self, options: Options, folder: Path, ports: Iterator[int]) -> None:
        self.options, self.folder, self.ports = options, folder, ports
        self.cpu_s: dict[str, float] = defaultdict(float)
        """That of the stopped processes, by program."""
        self.max_lag_s = 0.0
        """How late a request or a fault has begun, or HAProxy has answered a probe."""
        self._programs: dict[Process, str] = {}
        self._began = time.monotonic()

    def start(self, name: str, command: Sequence[str | Path]) -> Process:
        environment = os.environ | {"TOKIO_WORKER_THREADS": "1"}
        # One process sends the requests of all plays, so it must not queue for a CPU behind hundreds of servers.
        niced = ["nice", "-n", "5", *command]
        process = Process(name, niced, self.folder / f"{name}.log", environment, own_session=False)
        self._programs[process] = Path(command[0]).name
        return process

    async def wait_until_ready(
        self, process: Process, port: int, path: str, is_ready: Callable[[Any], bool] = lambda _: True
    ) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while process.is_running() and time.monotonic() < deadline:
            await asyncio.sleep(POLL_S)
            with suppress(SetupError):
                if is_ready(await control(port, f"GET {path}")):
                    return
        raise SetupError(f"{process.name} did not become ready\n{process.tail(5)}")

    async def kill(self, *processes: Process) -> None:
        for process in processes:
            self.cpu_s[self._programs.pop(process)] += process.cpu_s()
            process.send_signal(signal.SIGKILL)
        for process in processes:
            while process.is_running():
                await asyncio.sleep(POLL_S)
            process.wait()

    def check_processes(self) -> None:
        for process in self._programs:
            if not process.is_running():
                raise SetupError(f"{process.name} exited by itself\n{process.tail(5)}")

    async def aclose(self) -> None:
        await self.kill(*self._programs)

    def start_clock(self) -> None:
        self._began = time.monotonic()

    def now_s(self) -> float:
        return time.monotonic() - self._began

    async def probe_lag(self, port: int, path: str) -> None:
        """Times a route that needs no work, to notice when the servers lack CPU time."""
        while True:
            await asyncio.sleep(PROBE_S)
            sent_s = self.now_s()
            await control(port, f"GET {path}")
            self.max_lag_s = max(self.max_lag_s, self.now_s() - sent_s)

    async def sleep_until(self, time_s: float) -> None:
        await asyncio.sleep(time_s - self.now_s())
        self.max_lag_s = max(self.max_lag_s, self.now_s() - time_s)
