"""The routers that can race, with their policies and agents."""

import shlex
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from lib.processes import Process
from lib.routers import Router, Worker, api_address, mesh_flags, secret_flag
from model import MODEL
from network import HEAD, HOSTS, MBIT, Host
from shapes import Shape

SEAM = ("gateway", "agents", "rail")
# Both baselines get their policy that reacts to load. That of smg's prefill engines also follows prefixes.
POLICIES = {
    "smg": "--prefill-policy cache_aware --decode-policy power_of_two --load-monitor-interval 1 --log-level warn",
    "vllm-router": "--policy power_of_two --log-level warning",
}
BASELINES = tuple(POLICIES)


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
    return [f"http://{HEAD}:{_port(number)}" for number in range(shape.gateways)]


def api_urls(shape: Shape) -> list[str]:
    return [f"http://{api_address(number)}" for number in range(shape.gateways)]


@contextmanager
def serving(contender: Contender, shape: Shape, program: Path, state: Path, folder: Path) -> Iterator[list[Process]]:
    """Yields its processes, once each router has served a request."""
    routers = [_router(contender, shape, program, state, number) for number in range(shape.gateways)]
    with ExitStack() as stack:
        processes = [stack.enter_context(it.start(folder / f"router-{at}.log", state)) for at, it in enumerate(routers)]
        for host in HOSTS.values() if contender.has_agents else ():
            agent = [*host.enter, str(program), secret_flag(program.parent, state)]
            command, log = agent + _agent_flags(contender, shape, host), folder / f"{host.name}.log"
            processes.append(stack.enter_context(Process(host.name, command, log, cwd=state, own_session=False)))
        for router in routers:
            router.wait_until_ready(MODEL, processes)
        yield processes


def _router(contender: Contender, shape: Shape, program: Path, state: Path, number: int) -> Router:
    # Like Seam, smg is told the decode engines' limit.
    limit = {"max_num_seqs": str(shape.decode_sessions)} if shape.decode_sessions else {}
    workers = [Worker(host.url, host.role, limit if host.role == "decode" else {}) for host in HOSTS.values()]
    flags = _limit_flags(shape) if contender.kind == "gateway" else POLICIES.get(contender.kind, "").split()
    if contender.has_agents or (contender.is_seam and shape.gateways > 1):
        flags += [secret_flag(program.parent, state), *mesh_flags(number, HEAD)]
    return Router(program, [] if contender.has_agents else workers, [*flags, *contender.flags], _port(number), HEAD)


def _agent_flags(contender: Contender, shape: Shape, host: Host) -> list[str]:
    flags = ["--role", host.role, "--engine", "http://127.0.0.1:8000", "--seed", HEAD]
    if host.role == "decode":
        flags += _limit_flags(shape)
    if contender.kind == "rail":
        flags.append(f'--set=rails=[{{name = "kv", bind = "{host.kv}:8981", bandwidth_gbps = {MBIT / 1000}}}]')
    return [*flags, *contender.flags]


def _limit_flags(shape: Shape) -> list[str]:
    return [f"--set=decode.max_sessions={shape.decode_sessions}"] if shape.decode_sessions else []


def _port(number: int) -> int:
    return 7985 + 10 * number
