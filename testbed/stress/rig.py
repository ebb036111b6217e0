"""A real gateway in front of fake engines on loopback, under a cap on memory and time."""

import asyncio
import contextlib
import os
import re
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from engine import Settings
from engine_host import Engines
from lib.agents import programs_dir
from lib.loopback import HOST, free_port, get
from lib.processes import Process, wait_until

WORKER_THREADS = 4
# For the gateway, the engines and the driver together.
MEMORY_CAP_MB = 7_600


def memory_mb(pid: int) -> float:
    """A process's resident anonymous memory, in MiB."""
    found = re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) / 1_024 if found else 0


class Metrics:
    """One scrape of the gateway."""

    def __init__(self, text: str) -> None:
        lines = (line.rpartition(" ") for line in text.splitlines() if line and not line.startswith("#"))
        self.series = {name: float(value) for name, _, value in lines}

    def sum(self, name: str, label: str = "") -> float:
        return sum(value for it, value in self.series.items() if it.partition("{")[0] == name and label in it)

    def by_labels(self, name: str) -> dict[str, float]:
        """The series of a metric that are not zero, by the values of their labels."""
        own = {it: value for it, value in self.series.items() if it.startswith(name + "{") and value}
        return {" ".join(re.findall(r'"([^"]*)"', it)): value for it, value in sorted(own.items())}

    def requests(self, state: str = "") -> int:
        return int(self.sum("seam_gateway_requests", state))

    def dropped(self) -> dict[str, float]:
        return self.by_labels("seam_queue_dropped_total")


class Rig:
    """`settings` is TOML that follows the key `gateway.bind`. `ports` are the engines in the configuration."""

    def __init__(self, folder: Path, settings: str) -> None:
        self.folder, self.settings = folder, settings
        self.port, self._api = free_port(), free_port()
        self.ports: list[int] = []
        self.peak_mb = 0.0
        self._config = folder / "gateway.toml"
        self.engines = Engines(folder)
        self.processes = [self.engines.process]

    async def add_engines(self, count: int, settings: Settings) -> list[int]:
        """Starts engines, which the gateway gets at its start or its next reload."""
        ports = [free_port() for _ in range(count)]
        await self.engines.start(ports, settings)
        self.ports += ports
        return ports

    async def start_gateway(self) -> None:
        self._write_config()
        command: list[str | Path] = [programs_dir() / "seam-agent", "--config", self._config]
        env = os.environ | {"TOKIO_WORKER_THREADS": str(WORKER_THREADS)}
        self.gateway = Process("the gateway", command, self.folder / "gateway.log", env, self.folder, own_session=False)
        self.processes.append(self.gateway)
        wait_until(lambda: get(f"http://{HOST}:{self._api}/metrics") is not None, 60, "it listens", self.processes)
        await self.until_engines_are_up()

    async def reload(self) -> None:
        """Returns when the changed configuration is in effect."""
        hashes = (await self.metrics()).by_labels("seam_config_info")
        self._write_config()
        self.gateway.send_signal(signal.SIGHUP)
        await self.until("the reload is in effect", lambda it: it.by_labels("seam_config_info") != hashes)

    def _write_config(self) -> None:
        engines = "".join(f'[[engines]]\nurl = "http://{HOST}:{port}"\n' for port in self.ports)
        binds = f'[api]\nbind = "{HOST}:{self._api}"\n[gateway]\nbind = "{HOST}:{self.port}"\n'
        write_atomically(self._config, f"{binds}{self.settings}\n{engines}")

    async def metrics(self) -> Metrics:
        text = await asyncio.to_thread(get, f"http://{HOST}:{self._api}/metrics", 60)
        if text is None:
            raise RuntimeError("the gateway did not serve its metrics")
        return Metrics(text)

    async def until(self, what: str, condition: Callable[[Metrics], object], timeout_s: float = 120) -> None:
        async def check() -> object:
            return condition(await self.metrics())

        if not await reached(check, timeout_s):
            raise RuntimeError(f"timed out after {timeout_s} s waiting until {what}")

    async def until_engines_are_up(self) -> None:
        await self.until(
            "all engines are up", lambda it: it.by_labels("seam_gateway_engines") == {"up": len(self.ports)}
        )

    async def is_drained(self) -> bool:
        """Whether the gateway and the engines come to count no request."""

        async def check() -> bool:
            return not (await self.metrics()).requests() and not any(
                it["requests"] for it in await self.engines.ranks()
            )

        return await reached(check, 60)

    def max_connections(self) -> int:
        """The limit on clients' connections, which depends on that on file descriptors."""
        return int(re.findall(r"max_connections=(\d+)", self.gateway.log.read_text())[0])

    def memory_mb(self) -> float:
        return memory_mb(self.gateway.pid)

    def descriptors(self) -> int:
        return len(os.listdir(f"/proc/{self.gateway.pid}/fd"))

    async def watch(self) -> None:
        """Raises if a process exits, or if all together exceed the cap on memory."""
        while True:
            for process in self.processes:
                if not process.is_running():
                    raise RuntimeError(f"{process.name} exited")
            own, engines, *gateway = map(memory_mb, [os.getpid(), *(process.pid for process in self.processes)])
            self.peak_mb = max([self.peak_mb, *gateway])
            if own + engines + sum(gateway) > MEMORY_CAP_MB:
                raise RuntimeError(f"over the cap on memory: gateway {gateway}, others {own + engines:.0f} MiB")
            await asyncio.sleep(0.2)


def write_atomically(path: Path, text: str) -> None:
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").replace(path)


async def reached(condition: Callable[[], Awaitable[object]], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not await condition():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(0.25)
    return True


@contextlib.asynccontextmanager
async def open_rig(time_cap_s: float, settings: str = "") -> AsyncIterator[Rig]:
    """Kills its processes at the end. Their files are removed too, unless SEAM_STRESS_KEEP is set."""
    with contextlib.ExitStack() as stack:
        is_kept = "SEAM_STRESS_KEEP" in os.environ
        folder = tempfile.mkdtemp(prefix="seam-") if is_kept else stack.enter_context(tempfile.TemporaryDirectory())
        if is_kept:
            print(f"logs are in {folder}", file=sys.stderr)
        rig = Rig(Path(folder), settings)
        try:
            async with asyncio.timeout(time_cap_s), asyncio.TaskGroup() as tasks:
                watchdog = tasks.create_task(rig.watch())
                yield rig
                watchdog.cancel()
        except Exception:
            print(*(process.tail(10) for process in rig.processes), sep="\n", file=sys.stderr)
            raise
        finally:
            for process in reversed(rig.processes):
                process.kill()
