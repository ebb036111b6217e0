"""The routers, and how each is started."""

import shlex
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from lib.loopback import call, get, post
from lib.processes import Process, wait_until
from model import MODEL
from network import HEAD, HOSTS, MBIT
from shapes import Shape

SEAM = ("gateway", "agents", "rail")
BASELINES = ("smg", "vllm-router")
START_TIMEOUT_S = 120
# Both baselines get their policy that reacts to load. That of smg's prefill engines also follows prefixes.
BASELINE = f"--host {HEAD} --prometheus-host 127.0.0.1 --worker-startup-check-interval 1"
SMG = "--pd-disaggregation --enable-igw --disable-tokenizer-autoload --load-monitor-interval 1 --log-level warn"
SMG += " --prefill-policy cache_aware --decode-policy power_of_two"
VLLM_ROUTER = "--vllm-pd-disaggregation --policy power_of_two --log-level warning"
LISTED = [word for host in HOSTS.values() for word in (f"--{host.role}", host.url)]
Command = list[str | Path]


@dataclass(frozen=True)
class Contender:
    kind: str
    release: str
    """The label of other programs than today's, or empty."""
    flags: tuple[str, ...]
    """These go to all its processes."""

    @classmethod
    def parse(cls, text: str) -> "Contender":
        """Reads `KIND[@RELEASE] [FLAG…]`."""
        name, *flags = shlex.split(text) or [""]
        kind, _, release = name.partition("@")
        return cls(kind, release, tuple(flags))

    @property
    def label(self) -> str:
        return " ".join(filter(None, [self.kind, self.release, *self.flags]))

    @property
    def is_seam(self) -> bool:
        return self.kind in SEAM

    @property
    def has_agents(self) -> bool:
        return self.kind in ("agents", "rail")


def urls(shape: Shape) -> list[str]:
    return [f"http://{HEAD}:{7985 + 10 * number}" for number in range(shape.gateways)]


def api_urls(shape: Shape) -> list[str]:
    return [f"http://127.0.0.1:{7980 + 10 * number}" for number in range(shape.gateways)]


@contextmanager
def serving(contender: Contender, shape: Shape, program: Path, state: Path, folder: Path) -> Iterator[list[Process]]:
    """Yields its processes, once each router has served a request."""
    commands = _seam(contender, shape, program, state) if contender.is_seam else _baseline(contender, shape, program)
    with ExitStack() as stack:
        processes = []
        for name, command in commands.items():
            # In `state` the model's name is a folder, which keeps a baseline from trying to download a tokenizer.
            log = folder / f"{name}.log"
            processes.append(Process(name, [*command, *contender.flags], log, cwd=state, own_session=False))
            stack.callback(processes[-1].kill)
        for url in urls(shape):
            if contender.is_seam:
                # Early requests would be refused, and `seamctl status` would then warn of them for a minute.
                wait_until(partial(_responds, f"{url}/readiness"), START_TIMEOUT_S, "the gateway is ready", processes)
            if contender.kind == "smg":
                wait_until(partial(_responds, f"{url}/workers"), START_TIMEOUT_S, "smg listens", processes)
                _register(url, shape)
            wait_until(partial(_serves, url), START_TIMEOUT_S, f"{contender.label} serves", processes)
        yield processes


def _baseline(contender: Contender, shape: Shape, program: Path) -> Mapping[str, Command]:
    flags = ["launch", *SMG.split()] if contender.kind == "smg" else [*VLLM_ROUTER.split(), *LISTED]
    ports = [f"--port {7985 + 10 * number} --prometheus-port {29000 + number}" for number in range(shape.gateways)]
    return {f"router-{at}": [program, *flags, *BASELINE.split(), *own.split()] for at, own in enumerate(ports)}


def _seam(contender: Contender, shape: Shape, program: Path, state: Path) -> Mapping[str, Command]:
    secret = state / "seam.secret"
    if not secret.exists():
        secret.touch(0o600)
        secret.write_bytes(subprocess.check_output([program.with_name("seamctl"), "secret"]))
    mesh: Command = ["--secret-file", secret, "--seed", HEAD]
    sessions = [f"--set=decode.max_sessions={shape.decode_sessions}"] if shape.decode_sessions else []
    commands: dict[str, Command] = {}
    for number in range(shape.gateways):
        command: Command = [program, "--host", "0.0.0.0", "--port", str(7985 + 10 * number)]
        if not contender.has_agents:
            command += [*LISTED, *sessions]
        if contender.has_agents or shape.gateways > 1:
            command += [*mesh, f"--set=node.name=head{number}", f"--set=mesh.bind={HEAD}:{7981 + 10 * number}"]
            command.append(f"--set=api.bind=127.0.0.1:{7980 + 10 * number}")
        commands[f"router-{number}"] = command
    for host in HOSTS.values() if contender.has_agents else ():
        command = [*host.enter, program, "--role", host.role, "--engine", "http://127.0.0.1:8000", *mesh]
        if host.role == "decode":
            command += sessions
        if contender.kind == "rail":
            command.append(f'--set=rails=[{{name = "kv", bind = "{host.kv}:8981", bandwidth_gbps = {MBIT / 1000}}}]')
        commands[host.name] = command
    return commands


def _register(smg: str, shape: Shape) -> None:
    """smg moves KV only for engines that are registered with their connector. Like Seam, it is told their limit."""
    for host in HOSTS.values():
        worker = {"url": host.url, "worker_type": host.role, "runtime_type": "vllm", "kv_connector": "NixlConnector"}
        limit = {"max_num_seqs": str(shape.decode_sessions)} if host.role == "decode" and shape.decode_sessions else {}
        call(f"{smg}/workers", worker | {"labels": limit})


def _responds(url: str) -> bool:
    return get(url) is not None


def _serves(url: str) -> bool:
    hello = {"model": MODEL, "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 2}
    try:
        return post(f"{url}/v1/chat/completions", hello, 20)[0] == 200
    except (OSError, ValueError):
        return False
