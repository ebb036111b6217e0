"""vLLM engines on 127.0.0.1: with NIXL, with Mooncake, or aggregated."""

import json
import os
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from lib.loopback import HOST, free_ports, get, metric, post
from lib.processes import Process

Role = Literal["prefill", "decode", "both"]

MODEL = "distilgpt2"
HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
CLIENT = ROOT / "testbed" / "packages" / "python"
KV_ROLES = {"prefill": "kv_producer", "decode": "kv_consumer"}
MOONCAKE_OVER_TCP = {"MC_FORCE_TCP": "1", "MOONCAKE_PROTOCOL": "tcp"}
# Small enough that a prompt is evicted before it is sent again.
KV_MIB = 128
# Enough that neither a rank nor the gateway's prefix index evicts a conversation.
RANK_KV_MIB = 256
# After this long, a prefill engine frees a KV cache that nobody has fetched.
MOONCAKE_EXPIRY_S = 180
BLOCK_TOKENS = 32
# The model has no chat template.
CHAT_TEMPLATE = (
    "{% for m in messages %}{{ m['role'] }}: {{ m['content'] }}\n{% endfor %}assistant:"
)


@dataclass
class Engine:
    name: str
    role: Role
    port: int
    process: Process
    bootstrap_port: int | None = None
    """Set for a prefill engine with Mooncake."""

    @property
    def url(self) -> str:
        return f"http://{HOST}:{self.port}"

    def healthy(self) -> bool:
        return get(f"{self.url}/health") is not None

    def metric(self, name: str, rank: int | None = None) -> float:
        """The value for one data-parallel rank, or the sum over all."""
        return metric(self.url, name, "" if rank is None else f'engine="{rank}"')

    def is_idle(self) -> bool:
        """Whether it has no requests and holds no KV blocks."""
        gauges = "num_requests_running", "num_requests_waiting", "kv_cache_usage_perc"
        return self.healthy() and not any(self.metric(f"vllm:{it}") for it in gauges)

    def is_idle_now(self) -> bool:
        """Like `is_idle`, after one more step: vLLM updates its gauges only then."""
        body = {"model": MODEL, "prompt": "Hello", "max_tokens": 1}
        post(f"{self.url}/v1/completions", body)
        return self.is_idle()

    def holds_kv(self) -> bool:
        return self.metric("vllm:kv_cache_usage_perc") > 0

    def running(self) -> int:
        return int(self.metric("vllm:num_requests_running"))

    def pulls(self) -> int:
        """Requests whose KV cache it has read from a prefill engine, once for each."""
        return int(self.metric("vllm:nixl_bytes_transferred_count"))


def start(
    name: str,
    role: Role,
    port: int,
    installed: Path,
    state: Path,
    agent: str | None,
    more_environment: dict[str, str] | None = None,
) -> Engine:
    """Starts an engine, which is healthy half a minute to a minute later.

    Given an agent's URL, the engine reports each KV fetch to that agent.
    """
    [side_channel] = free_ports(1)
    # Unique per start: a decode engine cannot read from a restarted engine that reuses
    # its ID.
    engine_id = f"{name}@{uuid.uuid4()}"
    transfer = {
        "kv_connector": "NixlConnector",
        "kv_role": KV_ROLES[role],
        "engine_id": engine_id,
    }
    if agent:
        transfer["kv_connector_module_path"] = "seam_connector"
    flags = ["--kv-transfer-config", json.dumps(transfer)]
    flags += ["--kv-cache-memory-bytes", str(KV_MIB << 20)]
    environment = {
        "PYTHONPATH": f"{HERE / 'connector'}:{CLIENT}",
        "SEAM_AGENT": agent or "",
        "UCX_NET_DEVICES": "lo",
        "UCX_RCACHE_MAX_UNRELEASED": "1024",
        "VLLM_NIXL_SIDE_CHANNEL_HOST": HOST,
        "VLLM_NIXL_SIDE_CHANNEL_PORT": str(side_channel),
    }
    log = state / f"{engine_id}.log"
    process = _start_vllm(name, port, installed, log, flags, environment | (more_environment or {}))
    return Engine(name, role, port, process)


def start_mooncake(name: str, role: Role, installed: Path, state: Path) -> Engine:
    """Starts an engine with MooncakeConnector, which listens on every address."""
    port, bootstrap_port = free_ports(2)
    transfer = {
        "kv_connector": "MooncakeConnector",
        "kv_role": KV_ROLES[role],
        "kv_connector_extra_config": {"mooncake_protocol": "tcp"},
    }
    flags = ["--kv-transfer-config", json.dumps(transfer)]
    flags += ["--kv-cache-memory-bytes", str(RANK_KV_MIB << 20)]
    environment = {
        "VLLM_MOONCAKE_BOOTSTRAP_PORT": str(bootstrap_port),
        "VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT": str(MOONCAKE_EXPIRY_S),
    }
    log = state / f"{name}.log"
    process = _start_vllm(
        name, port, installed, log, flags, MOONCAKE_OVER_TCP | environment
    )
    return Engine(
        name, role, port, process, bootstrap_port if role == "prefill" else None
    )


def start_aggregated(
    name: str,
    ranks: int,
    installed: Path,
    state: Path,
    more_flags: Sequence[str] = (),
    environment: dict[str, str] | None = None,
) -> Engine:
    """Starts an engine without a KV connector, with its ranks behind one port."""
    [port] = free_ports(1)
    flags = ["--data-parallel-size", str(ranks)]
    flags += ["--kv-cache-memory-bytes", str(RANK_KV_MIB << 20)]
    process = _start_vllm(name, port, installed, state / f"{name}.log", [*flags, *more_flags], environment or {})
    return Engine(name, "both", port, process)


def _start_vllm(
    name: str,
    port: int,
    installed: Path,
    log: Path,
    flags: list[str],
    extra_environment: dict[str, str],
) -> Process:
    command: list[str | Path] = [
        "nice", "-n", "5", installed / "bin" / "python", "-P", HERE / "engine.py",
        "--host", HOST, "--port", str(port),
        "--model", installed / "model" / MODEL, "--served-model-name", MODEL,
        "--dtype", "float32", "--enforce-eager",
        "--max-model-len", "1024", "--max-num-seqs", "16",
        "--scheduling-policy", "priority",
        "--block-size", str(BLOCK_TOKENS), "--enable-prefix-caching",
        "--chat-template", CHAT_TEMPLATE,
        "--enable-log-requests", "--disable-uvicorn-access-log",
        *flags,
    ]  # fmt: skip
    environment = os.environ | {
        "DO_NOT_TRACK": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
        "PYTHONWARNINGS": "ignore",
        # The first request for logprobs would wait half a minute for a compiler.
        "TORCHDYNAMO_DISABLE": "1",
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        "VLLM_HOST_IP": HOST,
        "VLLM_NO_USAGE_STATS": "1",
    }
    return Process(name, command, log, environment | extra_environment)


def crash_with_a_request(decode: Engine, prefill: Engine) -> None:
    """Crashes a vLLM decode engine with a request that says where to fetch KV but omits
    the block IDs. Clients cannot send this through the gateway."""
    body = {"model": MODEL, "prompt": "Once upon a time there was", "max_tokens": 1}
    route = "/v1/completions"
    _, answer = post(
        prefill.url + route, body | {"kv_transfer_params": {"do_remote_decode": True}}
    )
    parameters = answer["kv_transfer_params"]
    del parameters["remote_block_ids"]
    status, answer = post(decode.url + route, body | {"kv_transfer_params": parameters})
    if status != 500:
        raise RuntimeError(f"{decode.name} answered {status}, not 500: {answer}")
