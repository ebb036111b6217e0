"""The routers that can race, and the policy of each."""

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import proxy
from fleet import Engine
from lib import routers
from lib.loopback import HOST, free_port
from lib.processes import Process
from model import MODEL
from shapes import AGENTS, Shape

RULES = ("lmetric", "dynamo", "llm-d")
# Variants of a program whose clients send more headers.
VARIANTS = {"seam-keys": "seam", "smg-sticky": "smg", "vllm-router-programs": "vllm-router"}
HEADERS = {
    "seam-keys": {"authorization": "Bearer agent-{agent}"},
    "smg-sticky": {"x-smg-routing-key": "{conversation}"},
    "vllm-router-programs": {"x-session-id": "{conversation}"},
}
ROUTERS = ("seam", *routers.VERSIONS, *VARIANTS, *RULES)
# The threshold was tuned for these routers, on seed 101 of the shape `chat`.
CACHE_AWARE = "--policy cache_aware --balance-abs-threshold 8"
STICKY = "--policy manual --assignment-mode min_group"
# vllm-router's manual recommends the global queue, and a calibration. These figures are those of timed_gpu.py.
PROGRAM_SCHEDULING = {
    "program_scheduling_enable_key": "auto",
    "global_queue": True,
    "token_capacity_per_dp_rank": AGENTS.kv_tokens,
    "prefill_cost_model": {
        "intercept_seconds": 0.007,
        "linear_seconds_per_1k_tokens": 0.038,
        "quadratic_seconds_per_1k_tokens_squared": 0.0006,
        "decode_throughput_alpha": 0.15,
    },
    "decode_throughput_model": {
        "fixed_step_seconds": 0.007,
        "batch_step_seconds_per_request": 38e-6,
        "context_step_seconds_per_token": 49e-9,
    },
}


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


@contextmanager
def serving(
    router: str, shape: Shape, engines: Sequence[Engine], programs: Path, state: Path, folder: Path
) -> Iterator[tuple[str, list[Process]]]:
    """Yields the URL for clients, and the router's processes, once each has served a request."""
    name = program(router)
    roles = ["prefill", "prefill", "decode", "decode"] if shape.connector == "nixl" else ["both"] * len(engines)
    workers = [routers.Worker(engine.url, role) for engine, role in zip(engines, roles)]
    with ExitStack() as stack:
        processes, urls = [], []
        for number in range(shape.gateways):
            port, log = free_port(), folder / f"router-{number}.log"
            urls.append(f"http://{HOST}:{port}")
            if name in RULES:
                processes.append(stack.enter_context(_start_rule(name, port, shape, engines, log, state)))
                routers.wait_until_serving(urls[-1], MODEL, processes)
                continue
            flags = [*_policy(router).split(), *router.split()[1:]]
            if name == "seam" and shape.gateways > 1:
                flags += [routers.secret_flag(programs, state), *routers.mesh_flags(number)]
            front = routers.Router(routers.find_program(name, programs), workers, flags, port)
            processes.append(stack.enter_context(front.start(log, state)))
            front.wait_until_ready(MODEL, processes)
        yield stack.enter_context(proxy.serving(urls)).url if len(urls) > 1 else urls[0], processes


def _policy(router: str) -> str:
    if program(router) == "seam":
        return ""
    flags = f"--log-level error {STICKY if kind(router) == 'smg-sticky' else CACHE_AWARE}"
    if kind(router) == "vllm-router-programs":
        config = json.dumps(PROGRAM_SCHEDULING, separators=(",", ":"))
        return f"{flags} --enable-program-scheduling --program-scheduling-config-json {config}"
    return f"{flags} --load-monitor-interval 1" if program(router) == "smg" else flags


def _start_rule(name: str, port: int, shape: Shape, engines: Sequence[Engine], log: Path, state: Path) -> Process:
    words = [Path(__file__).with_name("rules.py"), name, port, shape.kv_tokens, shape.block_tokens]
    command = [sys.executable, *map(str, words), *(engine.url for engine in engines)]
    return Process(name, command, log, cwd=state, own_session=False)
