"""The routers that can race, and their command lines."""

from collections.abc import Sequence
from pathlib import Path

from fleet import Engine
from lib.loopback import HOST
from lib.venvs import pinned_program
from model import MODEL

PORT = 30000
METRICS_PORT = 29000
VERSIONS = {"vllm-router": "0.1.17", "smg": "1.13.0", "sglang-router": "0.3.2"}
COMMON = f"--host {HOST} --prometheus-host {HOST} --prometheus-port {METRICS_PORT}"
COMMON += " --worker-startup-check-interval 1 --log-level error"
CACHE_8 = "--policy cache_aware --balance-abs-threshold 8"
# For each name: the program, and its arguments.
ROUTERS = {
    "seam": ("seam-agent", ""),
    "smg-8": ("smg", f"launch {COMMON} {CACHE_8} --disable-tokenizer-autoload --load-monitor-interval 1"),
    "vllm-router": ("vllm-router", f"{COMMON} --policy cache_aware"),
    "vllm-router-8": ("vllm-router", f"{COMMON} {CACHE_8}"),
    "vllm-router-kv": ("vllm-router", f"{COMMON} --policy kv_aware --kv-event-model {MODEL}"),
    "sglang-router-8": ("sglang-router", f"launch {COMMON} {CACHE_8}"),
    "round-robin": ("vllm-router", f"{COMMON} --policy round_robin"),
}


def kind(router: str) -> str:
    """The name without the further flags that may follow it, as in "seam --set gateway.resume=off"."""
    return router.partition(" ")[0]


def program(router: str, seam_programs: Path) -> Path:
    """Installs the router if necessary."""
    name, _ = ROUTERS[kind(router)]
    return pinned_program(name, VERSIONS[name]) if name in VERSIONS else seam_programs.resolve() / name


def command(router: str, seam_programs: Path, engines: Sequence[Engine]) -> list[str]:
    flags = [*ROUTERS[kind(router)][1].split(), *router.split()[1:]]
    if kind(router) == "vllm-router-kv":
        for engine in engines:
            flags += ["--kv-event-source", f"{engine.url}=tcp://{HOST}:{engine.events_port}"]
    workers = [engine.url for engine in engines]
    return [str(program(router, seam_programs)), *flags, "--port", str(PORT), "--worker-urls", *workers]
