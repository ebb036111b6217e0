"""Starts a gateway in front of two mock engines of its own, and measures it under a workload."""

import json
import os
import subprocess
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from lib.loopback import HOST, call, free_port, free_ports, get
from lib.processes import Process, wait_until
from lib.routers import VERSIONS, Router, Worker, find_program, secret_flag
from workloads import Workload

NAMES = ("proxy", "seam", "seam-1", "seam-agents", *VERSIONS)
BUILD = Path.home() / ".cache/seam/cost"
TOOL = BUILD / "release/examples/gateway-cost"
START_TIMEOUT_S = 60
# Only tokens take time, which the fault `slow` scales. No workload fills these engines.
ENGINE = "--model mock --token-ms 1 --prefill-ms 0 --batch-ms 0 --fetch-ms 0 --fetch-latency-ms 0"
ENGINE += " --max-seqs 4096 --kv-tokens 2000000"
ANY_API_PORT = f"--set=api.bind={HOST}:0"


@dataclass(frozen=True)
class Setup:
    programs: Path
    tool: Path
    """The load generator and the bare proxy."""
    threads: int
    folder: Path
    """For logs and the files that gateways need."""


class Gateway:
    """Its processes run until `stack` is closed."""

    def __init__(self, name: str, is_split: bool, setup: Setup, stack: ExitStack) -> None:
        self.name = name
        self._is_split = is_split
        self._setup = setup
        self._stack = stack
        self._port = free_port()
        # sglang-router speaks only SGLang's protocol for prefill and decode.
        kind = "sglang" if name == "sglang-router" and is_split else "vllm"
        self._roles = ("prefill", "decode") if is_split else ("both", "both")
        self._engines = [self._start_engine(kind, role) for role in self._roles]
        # A decode engine of SGLang serves no request alone.
        self._direct = self._start_engine(kind, "both") if kind == "sglang" else self._engines[-1]
        self.threads = 1 if name in ("proxy", "seam-1") else setup.threads
        self._process = self._start_proxy() if name == "proxy" else self._start_router()
        self.pid = self._process.pid
        hello = Workload(clients=1, seconds=0, is_split=is_split)
        what = f"{name} serves a request"
        wait_until(lambda: self._send(hello).returncode == 0, START_TIMEOUT_S, what, [self._process])

    def measure(self, workload: Workload) -> dict[str, Any]:
        for port in {self._engines[-1], self._direct}:
            call(f"{_url(port)}/mock/faults", {"slow": workload.token_ms}, "PUT")
        rss_before_kb = self._process.status("VmRSS")
        cpu_before_s = self._process.exact_cpu_s()
        load = self._send(workload)
        if load.returncode:
            raise RuntimeError(f"{self.name} failed under {workload}: {load.stderr.strip()}")
        result: dict[str, Any] = json.loads(load.stdout)
        return result | {
            "cpu_us": round((self._process.exact_cpu_s() - cpu_before_s) * 1e6 / result["requests"], 1),
            "rss_before_kb": rss_before_kb,
            "rss_peak_kb": self._process.status("VmHWM"),
            "all_threads": self._process.status("Threads"),
        }

    def _send(self, workload: Workload) -> subprocess.CompletedProcess[str]:
        options = asdict(workload) | {"port": self._port, "engine_port": self._direct}
        command = [str(self._setup.tool), json.dumps({"load": options})]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def _start(self, part: str, command: list[str]) -> Process:
        log = self._setup.folder / f"{self.name}-{part}.log"
        process = Process(log.stem, command, log, _environment(1), log.parent, own_session=False)
        return self._stack.enter_context(process)

    def _start_engine(self, kind: str, role: str) -> int:
        port = free_port()
        flags = f"mock-engine {ENGINE} --kind {kind} --role {role} --name {role} --port {port}".split()
        flags += ["--faults", '{"slow": 0}']
        engine = self._start(f"{role}-{port}", [str(self._setup.programs / "seamctl"), *flags])
        wait_until(lambda: get(f"{_url(port)}/health") is not None, START_TIMEOUT_S, "the engine listens", [engine])
        return port

    def _start_proxy(self) -> Process:
        first, second = self._engines
        ports = {"port": self._port, "prefill": first if self._is_split else None, "decode": second}
        return self._start("gateway", [str(self._setup.tool), json.dumps({"proxy": ports})])

    def _start_router(self) -> Process:
        workers = [Worker(_url(port), role) for port, role in zip(self._engines, self._roles)]
        if self.name in VERSIONS:
            flags = ["--log-level", "error"]
        else:
            flags = [ANY_API_PORT, "--set=gateway.local=false"] if self._is_split else [ANY_API_PORT]
        if self.name == "seam-agents":
            workers = []
            flags += self._start_agents()
        folder = self._setup.folder
        (folder / "mock").mkdir(exist_ok=True)
        router = Router(find_program(self.name, self._setup.programs), workers, flags, self._port)
        process = router.start(folder / f"{self.name}-gateway.log", folder, _environment(self.threads))
        router.wait_until_ready("mock", [self._stack.enter_context(process)])
        return process

    def _start_agents(self) -> list[str]:
        """Returns the flags with which the gateway joins them."""
        secret = secret_flag(self._setup.programs, self._setup.folder)
        agent = [str(self._setup.programs / "seam-agent"), ANY_API_PORT, secret]
        seed, *ports = free_ports(3)
        for role, engine, port in zip(self._roles, self._engines, ports):
            flags = f"--role {role} --engine {_url(engine)} --seed {HOST}:{seed} --set mesh.bind={HOST}:{port}"
            # A lease lasts until the engine's next poll, and instant engines serve thousands of requests until then.
            flags += " --set decode.max_sessions=65536" * (role != "prefill")
            self._start(f"agent-{engine}", [*agent, *flags.split()])
        return [secret, f"--set=mesh.bind={HOST}:{seed}"]


def _environment(threads: int) -> dict[str, str]:
    return os.environ | {"TOKIO_WORKER_THREADS": str(threads), "HF_HUB_OFFLINE": "1"}


def _url(port: int) -> str:
    return f"http://{HOST}:{port}"
