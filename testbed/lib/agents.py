"""Configures, starts and stops agents of any release on 127.0.0.1."""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Self

from lib.loopback import HOST, call, free_port, get
from lib.processes import Process, wait_until

ROOT = Path(__file__).resolve().parents[2]
MAX_SEEDS = 8


def programs_dir(profile: str = "debug") -> Path:
    """The directory of this working copy's programs: SEAM_BIN, or else that of a cargo profile."""
    return Path(os.environ.get("SEAM_BIN", ROOT / "target" / profile)).resolve()


def write_config(
    state: Path, name: str, role: str, more: str, *, mesh: int, api: int, seeds: Iterable[int], size: str | None = None
) -> Path:
    """Writes an agent's configuration into `state`, whose agents share a development CA, and returns its path.

    `mesh`, `api` and `seeds` are ports. `more` is TOML that follows the keys of the table `[api]`.
    """
    config = state / f"{name}.toml"
    config.write_text(f"""
        [node]
        name = "{name}"
        roles = ["{role}"]
        data_dir = "{state / name}"
        [mesh]
        bind = "{HOST}:{mesh}"
        seeds = {[f"{HOST}:{port}" for port in seeds]}
        {f'size = "{size}"' if size else ""}
        [tls]
        dev = true
        dev_dir = "{state / "ca"}"
        [api]
        bind = "{HOST}:{api}"
        {more}""")
    return config


def start_agent(programs: Path, config: Path, own_session: bool = False) -> Process:
    """Starts an agent, which logs to a file beside its configuration."""
    command: list[str | Path] = [programs / "seam-agent", "--config", config]
    return Process(f"agent {config.stem}", command, config.with_suffix(".log"), own_session=own_session)


class Mesh:
    """Agents with preassigned ports, which they keep across restarts, and mock engines.

    They write only to a temporary directory. Leaving the context kills them, and on failure prints the end of each log.
    """

    def __init__(self, names: Iterable[str], size: str = "local") -> None:
        self._size = size
        self._folder = tempfile.TemporaryDirectory()
        self.state = Path(self._folder.name)
        # The mesh uses UDP, so it can share the API's port number.
        self._ports = {name: free_port() for name in names}
        self.api = {name: f"http://{HOST}:{port}" for name, port in self._ports.items()}
        self.agents: dict[str, Process] = {}
        self._engines: list[Process] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if error is not None:
            for log in sorted(self.state.glob("*.log")):
                print(f"== {log.name}", *log.read_text().splitlines()[-15:], sep="\n")
        for process in (*self.agents.values(), *self._engines):
            process.kill()
        self._folder.cleanup()

    def configure(self, name: str, role: str, more: str) -> None:
        """Writes an agent's configuration; `more` is as for `write_config`."""
        port, seeds = self._ports[name], list(self._ports.values())[:MAX_SEEDS]
        write_config(self.state, name, role, more, mesh=port, api=port, seeds=seeds, size=self._size)

    def start(self, programs: Path, name: str) -> None:
        self.agents[name] = start_agent(programs, self.state / f"{name}.toml")

    def start_engine(self, role: str, ranks: int = 1, time_scale: int = 0, more: Iterable[str] = ()) -> str:
        """Starts a mock engine that responds at once unless it has a `time_scale`, and returns its URL."""
        port = free_port()
        url = f"http://{HOST}:{port}"
        flags = [f"--port={port}", f"--role={role}", f"--ranks={ranks}", f"--time-scale={time_scale}"]
        command = [str(programs_dir() / "seamctl"), "mock-engine", *flags, *more]
        engine = Process("the mock engine", command, self.state / f"engine-{port}.log", own_session=False)
        self._engines.append(engine)
        wait_until(lambda: get(f"{url}/health") is not None, 60, "it is healthy", [engine])
        return url

    def stop(self, name: str, how: signal.Signals = signal.SIGTERM) -> None:
        """Signals an agent, which must exit with the status that the signal implies."""
        agent = self.agents.pop(name)
        agent.send_signal(how)
        try:
            status = agent.wait(30)
        except subprocess.TimeoutExpired:
            agent.kill()
            sys.exit(f"FAILED: {name} did not exit")
        if status != (0 if how == signal.SIGTERM else -how):
            sys.exit(f"FAILED: {name} exited with status {status}")

    def call(self, name: str, method: str, path: str, body: dict[str, Any] | None = None) -> Any:
        """Calls an agent's API, with a path below /v1."""
        return call(f"{self.api[name]}/v1/{path}", body, method)
