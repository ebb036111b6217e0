"""Helpers to start, query and stop agents of any release on 127.0.0.1."""

import json
import os
import random
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Self

PATIENCE_S = 60
MAX_SEEDS = 8
# Below the ephemeral port range, so that a port is still free after a restart.
PORTS = range(12_000, 32_768)
unused = random.sample(PORTS, len(PORTS))

# Ignore proxy settings in the environment.
open_url = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


def free_port(kind: socket.SocketKind) -> int:
    while True:
        # Never hand out a port twice: its owner may not be listening yet.
        port = unused.pop()
        with socket.socket(socket.AF_INET, kind) as taken:
            try:
                taken.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port


def call(
    url: str, body: dict[str, Any] | None = None, method: str | None = None
) -> Any:
    """Returns a JSON API's response to a GET, or to a POST if there is a body."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"content-type": "application/json"}
    request = urllib.request.Request(url, data, headers, method=method)
    with open_url(request, timeout=10) as answer:
        return json.loads(answer.read() or "null")


def reached(holds: Callable[[], object], patience_s: float = PATIENCE_S) -> bool:
    """Whether the condition becomes true in time. Retries while an agent does not respond yet."""
    end = time.monotonic() + patience_s
    while True:
        try:
            if holds():
                return True
        except OSError:
            pass
        if time.monotonic() > end:
            return False
        time.sleep(0.1)


def until(what: str, holds: Callable[[], object]) -> None:
    if not reached(holds):
        sys.exit(f"FAILED: {what}")
    print(f"ok: {what}", flush=True)


class Mesh:
    """Agents with preassigned ports, which they keep across restarts.

    They write only to their own directory. Leaving the context stops them, and on failure prints the end of each log.
    """

    def __init__(self, names: Iterable[str], size: str = "local") -> None:
        self.size = size
        self.folder = tempfile.TemporaryDirectory()
        self.state = Path(self.folder.name)
        self.seeds = {name: free_port(socket.SOCK_DGRAM) for name in names}
        self.api = {
            name: f"http://127.0.0.1:{free_port(socket.SOCK_STREAM)}"
            for name in self.seeds
        }
        self.agents: dict[str, subprocess.Popen[bytes]] = {}
        self.engines: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        if error is not None:
            for log in sorted(self.state.glob("*.log")):
                print(f"== {log.name}", *log.read_text().splitlines()[-15:], sep="\n")
        for process in (*self.agents.values(), *self.engines):
            process.kill()
            process.wait()
        self.folder.cleanup()

    def configure(self, name: str, role: str, more: str) -> None:
        """Writes an agent's configuration; `more` holds extra TOML tables."""
        (self.state / f"{name}.toml").write_text(f"""
            [node]
            name = "{name}"
            roles = ["{role}"]
            data_dir = "{self.state}/{name}"
            [mesh]
            bind = "127.0.0.1:{self.seeds[name]}"
            seeds = {[f"127.0.0.1:{port}" for port in self.seeds.values()][:MAX_SEEDS]}
            size = "{self.size}"
            [tls]
            dev = true
            dev_dir = "{self.state}/ca"
            [api]
            bind = "{self.api[name].removeprefix("http://")}"
            {more}""")

    def start(self, programs: Path, name: str) -> None:
        with open(self.state / f"{name}.log", "ab") as log:
            config = self.state / f"{name}.toml"
            command = [str(programs / "seam-agent"), f"--config={config}"]
            self.agents[name] = subprocess.Popen(command, stdout=log, stderr=log)

    def start_engine(self, role: str, ranks: int = 1) -> str:
        """Starts a mock engine that responds at once, and returns its URL."""
        flags = ["--port=0", f"--role={role}", f"--ranks={ranks}", "--time-scale=0"]
        command = [str(this_release() / "seamctl"), "mock-engine", *flags]
        engine = subprocess.Popen(command, stdout=subprocess.PIPE)
        self.engines.append(engine)
        line = engine.stdout.readline().decode() if engine.stdout else ""
        if not line:
            sys.exit("FAILED: the mock engine did not start")
        return line.split()[-1]

    def end(self, name: str, how: signal.Signals = signal.SIGTERM) -> None:
        agent = self.agents.pop(name)
        agent.send_signal(how)
        try:
            status = agent.wait(30)
        except subprocess.TimeoutExpired:
            agent.kill()
            agent.wait()
            sys.exit(f"FAILED: {name} does not end")
        if status != (0 if how == signal.SIGTERM else -how):
            sys.exit(f"FAILED: {name} ended with status {status}")

    def ask(
        self, name: str, method: str, path: str, body: dict[str, Any] | None = None
    ) -> Any:
        return call(f"{self.api[name]}/v1/{path}", body, method)


def seamctl(programs: Path, *arguments: str | Path) -> bytes:
    """Returns the output of `seamctl`, which must exit with status 0."""
    command = [programs / "seamctl", *arguments]
    done = subprocess.run(command, capture_output=True, check=False, timeout=300)
    if done.returncode != 0:
        said = (done.stderr or done.stdout).decode().strip()
        words = " ".join(map(str, arguments))
        sys.exit(f"FAILED: seamctl {words}: status {done.returncode}: {said}")
    return done.stdout


def earlier(folder: Path, into: Path) -> Path:
    """Returns the directory of a release's programs, unpacking them if `folder` holds an archive."""
    archive = folder / "programs.tar.xz"
    if not archive.exists():
        return folder
    with tarfile.open(archive) as programs:
        programs.extractall(into, filter="data")
    return into


def this_release() -> Path:
    return Path(os.environ.get("SEAM_BIN", "target/debug")).resolve()
