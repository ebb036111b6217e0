"""Installs and starts the routers that races compare. A race adds only the flags of the policy that it wants."""

import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from lib import client
from lib.loopback import HOST, call, free_port, get
from lib.processes import Process, wait_until
from lib.venvs import pinned_program

VERSIONS = {"vllm-router": "0.2.0", "smg": "1.13.0", "sglang-router": "0.3.2"}
START_TIMEOUT_S = 120
HELLO_TIMEOUT_S = 20


def find_program(name: str, programs: Path) -> Path:
    """Installs a baseline if necessary. Any other name is a form of Seam, whose programs are in `programs`."""
    return pinned_program(name, VERSIONS[name]) if name in VERSIONS else programs.resolve() / "seam-agent"


@dataclass(frozen=True)
class Worker:
    url: str
    role: str = "both"
    labels: Mapping[str, str] = field(default_factory=dict)
    """What smg is told about a prefill or decode engine."""


@dataclass(frozen=True)
class Router:
    program: Path
    workers: Sequence[Worker]
    """Empty for a gateway that learns its engines from agents."""
    flags: Sequence[str] = ()
    port: int = field(default_factory=free_port)
    host: str = HOST

    @property
    def url(self) -> str:
        return f"http://{self.host}:{self.port}"

    @property
    def is_split(self) -> bool:
        return any(worker.role != "both" for worker in self.workers)

    def start(self, log: Path, cwd: Path, env: Mapping[str, str] | None = None) -> Process:
        """If `cwd` has a folder with the model's name, a baseline does not try to download a tokenizer."""
        flags = [*self._own_flags(), "--host", self.host, "--port", str(self.port), *self.flags]
        return Process(log.stem, [self.program, *flags], log, env, cwd, own_session=False)

    def wait_until_ready(self, model: str, needed: Sequence[Process]) -> None:
        """Returns once it has served a request."""
        if self.program.name == "seam-agent":
            # Early requests would be refused, and `seamctl status` would then warn of them for a minute.
            self._wait_for("/readiness", needed)
        elif self.program.name == "smg" and self.is_split:
            # smg moves KV only for engines that are registered with their connector, which its flags cannot do.
            self._wait_for("/workers", needed)
            for worker in self.workers:
                fields = {"url": worker.url, "worker_type": worker.role, "labels": worker.labels}
                call(f"{self.url}/workers", fields | {"runtime_type": "vllm", "kv_connector": "NixlConnector"})
        wait_until_serving(self.url, model, needed)

    def _wait_for(self, path: str, needed: Sequence[Process]) -> None:
        wait_until(lambda: get(self.url + path) is not None, START_TIMEOUT_S, f"{self.url}{path} responds", needed)

    def _own_flags(self) -> list[str]:
        workers = self._worker_flags()
        match self.program.name:
            case "seam-agent":
                return workers
            case "vllm-router":
                flags = ["--vllm-pd-disaggregation", *workers] if self.is_split else workers
            case "sglang-router":
                flags = ["launch", "--pd-disaggregation", *workers] if self.is_split else ["launch", *workers]
            case "smg":
                flags = ["launch", "--disable-tokenizer-autoload"]
                flags += ["--pd-disaggregation", "--enable-igw"] if self.is_split else workers
            case other:
                raise ValueError(f"found the router {other}, allowed seam-agent, {', '.join(VERSIONS)}")
        metrics = ["--prometheus-host", HOST, "--prometheus-port", str(free_port())]
        return [*flags, *metrics, "--worker-startup-check-interval", "1"]

    def _worker_flags(self) -> list[str]:
        if self.workers and not self.is_split:
            return ["--worker-urls", *(worker.url for worker in self.workers)]
        flags = []
        for worker in self.workers:
            flags += [f"--{worker.role}", worker.url]
            if self.program.name == "sglang-router" and worker.role == "prefill":
                # A mock of SGLang has its bootstrap server on its own port.
                flags.append(worker.url.rpartition(":")[2])
        return flags


def wait_until_serving(url: str, model: str, needed: Sequence[Process]) -> None:
    def serves() -> bool:
        return not client.send(url, client.chat(model, "Hello", 2, stream=False), timeout_s=HELLO_TIMEOUT_S).error

    wait_until(serves, START_TIMEOUT_S, f"{url} serves a request", needed)


def secret_flag(programs: Path, state: Path) -> str:
    """All of Seam's processes with the same `state` get the same secret."""
    secret = state / "seam.secret"
    if not secret.exists():
        secret.touch(0o600)
        secret.write_bytes(subprocess.check_output([programs.resolve() / "seamctl", "secret"]))
    return f"--secret-file={secret}"


def mesh_flags(number: int, host: str = HOST) -> list[str]:
    """For one of several gateways in a network namespace. The first is the seed, and has the default ports."""
    binds = [f"--set=mesh.bind={host}:{7981 + 10 * number}", f"--set=api.bind={api_address(number)}"]
    return [f"--seed={host}", f"--set=node.name=gateway-{number}", *binds]


def api_address(number: int) -> str:
    return f"{HOST}:{7980 + 10 * number}"
