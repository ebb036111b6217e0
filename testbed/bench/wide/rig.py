"""The processes and files that a case works on."""

import resource
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from lib.client import Json, describe
from lib.loopback import HOST, free_port, get, request
from lib.processes import Process, reached, stop_all

TIMEOUT_S = 60
# A direct child would report at least this script's own peak memory, so GNU time starts each command.
GNU_TIME = "/usr/bin/time"
MODEL = "tiny"
# No case fills such an engine.
ENGINE_FLAGS = ("--kv-tokens=8000000", "--max-seqs=4096")


class Rig:
    """Has at most one `server`, a gateway or an agent, whose cost is measured. Closing `stack` kills all processes."""

    def __init__(self, programs: Path, folder: Path, stack: ExitStack) -> None:
        self.programs = programs
        self.folder = folder
        self.stack = stack
        self.server: Process | None = None
        self.url = f"http://{HOST}:{free_port()}"
        self.api = f"http://{HOST}:{free_port()}"
        self.engines: list[str] = []
        self.engine_flags: list[str] = []
        self.child_peak_kb = 0

    def start(self, name: str, program: str, flags: Sequence[str]) -> Process:
        command = [str(self.programs / program), *flags]
        process = Process(name, command, self.folder / f"{name}.log", cwd=self.folder, own_session=False)
        return self.stack.enter_context(process)

    def start_engines(self, role: str, *flags: str, count: int = 1, time_scale: int = 0) -> None:
        """Starts one mock, on every address of the namespace. The gateway takes `count` of them for engines."""
        port = free_port()
        own_flags = [f"--port={port}", f"--role={role}", "--host=0.0.0.0", f"--time-scale={time_scale}"]
        engine = self.start(f"{role}-{port}", "seamctl", ["mock-engine", *own_flags, *ENGINE_FLAGS, *flags])
        wait_for(f"http://{HOST}:{port}/health", engine)
        for number in range(1, count + 1):
            url = f"http://127.0.0.{number}:{port}"
            self.engines.append(url)
            self.engine_flags += ["--worker-urls" if role == "both" else f"--{role}", url]
            if role == "prefill" and "--kind=sglang" in flags:
                self.engine_flags.append(str(port))

    def start_gateway(self, *flags: str, config: str = "") -> Process:
        (self.folder / "gateway.toml").write_text(config)
        binds = [f"--host={HOST}", f"--port={port_of(self.url)}", f"--set=api.bind={HOST}:{port_of(self.api)}"]
        own_flags = ["--config=gateway.toml", "--allow-worker-changes", "--set=gateway.notice=0s", *binds]
        self.server = self.start("gateway", "seam-agent", [*own_flags, *self.engine_flags, *flags])
        wait_for(f"{self.url}/readiness", self.server)
        return self.server

    def stop_server(self) -> None:
        """Lets the server finish its journal."""
        assert self.server
        stop_all([self.server], TIMEOUT_S)
        self.server = None

    def seamctl(self, *arguments: str) -> None:
        """Runs a command in the rig's folder, and raises `RuntimeError` if it fails."""
        log = self.folder / "seamctl.log"
        peak = self.folder / "seamctl.peak"
        log.unlink(missing_ok=True)
        command = [GNU_TIME, "--format=%M", f"--output={peak}", str(self.programs / "seamctl"), *arguments]
        with Process("seamctl", command, log, {"SEAM_AGENT": self.api, "USER": "bench"}, self.folder) as process:
            try:
                status = process.wait(TIMEOUT_S)
            except subprocess.TimeoutExpired:
                raise RuntimeError(f"seamctl {arguments[0]} took more than {TIMEOUT_S} s") from None
            if status != 0:
                raise RuntimeError(f"seamctl {arguments[0]} exited with status {status}\n{process.tail()}")
        self.child_peak_kb = max(self.child_peak_kb, int(peak.read_text()))

    def cpu_ms(self) -> float:
        """The CPU time of the server, and of all commands that have exited."""
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        seconds = children.ru_utime + children.ru_stime
        if self.server:
            seconds += self.server.exact_cpu_s()
        return 1000 * seconds

    def reset_peaks(self) -> None:
        self.child_peak_kb = 0
        if self.server:
            Path(f"/proc/{self.server.pid}/clear_refs").write_text("5")

    def peak_kb(self) -> int:
        """The peak memory of the commands if any have run since the reset, and otherwise that of the server."""
        if self.child_peak_kb or not self.server:
            return self.child_peak_kb
        return self.server.status("VmHWM")


def port_of(url: str) -> int:
    return int(url.rpartition(":")[2])


def wait_for(url: str, process: Process) -> None:
    reached(lambda: get(url) is not None or not process.is_running(), TIMEOUT_S)
    if get(url) is None:
        raise RuntimeError(f"{url} does not respond\n{process.tail()}")


def fetch(url: str, body: Json | None = None, headers: Json | None = None, expected: str = "") -> str:
    """Returns the response's body. Raises `RuntimeError` on an error status, or if the body lacks the expected text."""
    try:
        with request(url, body, headers, TIMEOUT_S) as response:
            text: str = response.read().decode()
    except OSError as error:
        raise RuntimeError(f"a request to {url} failed: {describe(error)}") from None
    if expected not in text:
        raise RuntimeError(f"the response of {url} lacks {expected}, and ends with: {text[-300:]}")
    return text
