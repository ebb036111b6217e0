"""The routers that can race, and how each is started."""

import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import gateway
import proxy
from chat import Request, send
from fleet import Engine
from lib.loopback import HOST, call, get
from lib.processes import Process, wait_until
from lib.venvs import ROUTER_VERSIONS, pinned_program
from shapes import AGENTS, Shape

PORT = 30000
RULES = ("lmetric", "dynamo", "llm-d")
# Variants of a program whose clients send more headers.
VARIANTS = {"seam-keys": "seam", "smg-sticky": "smg"}
HEADERS = {
    "seam-keys": {"authorization": "Bearer agent-{agent}"},
    "smg-sticky": {"x-smg-routing-key": "{conversation}"},
}
ROUTERS = ("seam", *ROUTER_VERSIONS, *VARIANTS, *RULES)
COMMON = f"--host {HOST} --prometheus-host {HOST} --worker-startup-check-interval 1 --log-level error"
# README.md says how the threshold was chosen.
CACHE_AWARE = "--policy cache_aware --balance-abs-threshold 8"
STICKY = "--policy manual --assignment-mode min_group"
SMG = "--disable-tokenizer-autoload --load-monitor-interval 1"


def kind(router: str) -> str:
    """The name without the further flags that may follow it, as in "seam --set gateway.resume=off"."""
    return router.partition(" ")[0]


def program(router: str) -> str:
    return VARIANTS.get(kind(router), kind(router))


def can_run(router: str, shape: Shape) -> bool:
    """sglang-router speaks only SGLang's protocol for prefill and decode, and the rules choose a single engine."""
    if kind(router) in VARIANTS:
        return shape is AGENTS
    return shape.connector != "nixl" or kind(router) in ("seam", "smg", "vllm-router")


def install(router: str) -> Path | None:
    name = program(router)
    return pinned_program(name, ROUTER_VERSIONS[name]) if name in ROUTER_VERSIONS else None


@contextmanager
def serving(
    router: str, shape: Shape, engines: Sequence[Engine], programs: Path, state: Path, folder: Path
) -> Iterator[tuple[str, list[Process]]]:
    """Yields the URL for clients, and the router's processes, once each has served a request."""
    roles = ["prefill", "prefill", "decode", "decode"] if shape.connector == "nixl" else []
    with ExitStack() as stack:
        processes, urls = [], [f"http://{HOST}:{PORT + number}" for number in range(shape.gateways)]
        for number, url in enumerate(urls):
            command = [*_command(router, shape, number, roles, engines, programs), *router.split()[1:]]
            if kind(router) == "seam" and shape.gateways > 1:
                command += _mesh_flags(number, programs, state)
            # In `state` the model's name is a folder, which keeps a router from trying to download a tokenizer.
            process = Process(router, command, folder / f"router-{number}.log", cwd=state, own_session=False)
            stack.callback(process.kill)
            processes.append(process)
            if kind(router) == "smg" and roles:
                _register(process, url, roles, engines)
            _wait_until_serving(process, url)
        yield stack.enter_context(proxy.serving(urls)).url if len(urls) > 1 else urls[0], processes


def _command(
    router: str, shape: Shape, number: int, roles: list[str], engines: Sequence[Engine], programs: Path
) -> list[str]:
    name, port, urls = program(router), str(PORT + number), [engine.url for engine in engines]
    if name in RULES:
        sizes = [str(shape.kv_tokens), str(shape.block_tokens)]
        return [sys.executable, str(Path(__file__).with_name("rules.py")), name, port, *sizes, *urls]
    workers = [word for role, url in zip(roles, urls) for word in (f"--{role}", url)] or ["--worker-urls", *urls]
    if name == "seam":
        return [str(programs.resolve() / "seam-agent"), "--port", port, *workers]
    flags = {
        "vllm-router": ["--vllm-pd-disaggregation"] * bool(roles) + workers,
        "smg": ["launch", *SMG.split(), *(["--pd-disaggregation", "--enable-igw"] if roles else workers)],
        "sglang-router": ["launch", *workers],
    }
    return [
        str(install(router)),
        *flags[name],
        *COMMON.split(),
        *(STICKY if kind(router) == "smg-sticky" else CACHE_AWARE).split(),
        "--port",
        port,
        "--prometheus-port",
        f"{29000 + number}",
    ]


def _mesh_flags(number: int, programs: Path, state: Path) -> list[str]:
    secret = state / "seam.secret"
    if not secret.exists():
        secret.touch(0o600)
        secret.write_bytes(subprocess.check_output([programs.resolve() / "seamctl", "secret"]))
    settings = [f"node.name=gateway-{number}", f"mesh.bind={HOST}:{7981 + 10 * number}"]
    settings.append(f"api.bind={HOST}:{7980 + 10 * number}")
    return ["--secret-file", str(secret), "--seed", f"{HOST}:7981", *(f"--set={setting}" for setting in settings)]


def _register(smg: Process, url: str, roles: list[str], engines: Sequence[Engine]) -> None:
    """smg moves KV only for engines that are registered with their connector."""
    wait_until(lambda: get(f"{url}/workers") is not None, gateway.START_TIMEOUT_S, "smg listens", [smg])
    for role, engine in zip(roles, engines):
        worker = {"url": engine.url, "runtime_type": "vllm", "worker_type": role, "kv_connector": "NixlConnector"}
        call(f"{url}/workers", worker)


def _wait_until_serving(router: Process, url: str) -> None:
    hello = Request("Hello", max_tokens=2, stream=False)
    wait_until(lambda: not send(url, hello, "hello").error, gateway.START_TIMEOUT_S, "the router serves", [router])
