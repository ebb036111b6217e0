"""Starts an engine with a real model on a host: vLLM with NIXL, or SGLang with Mooncake. KV moves over TCP on kv0.

Each logs the requests that it receives.
"""

import json
import os
import tempfile
from pathlib import Path

from lib.loopback import get
from lib.processes import Process
from network import Host

MODELS = {"vllm": "distilgpt2", "sglang": "smollm2"}
BOOTSTRAP_PORT = 8998
# These adapt the engines to CPUs.
SERVERS = Path(__file__).resolve().parent.parent
ENVIRONMENT = {
    "DO_NOT_TRACK": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "PYTHONWARNINGS": "ignore",
    "TOKENIZERS_PARALLELISM": "false",
    "TORCHDYNAMO_DISABLE": "1",
}
Launch = tuple[list[str | Path], dict[str, str]]


def start(kind: str, host: Host, installed: Path, state: Path, logs: Path, shares_memory: bool) -> Process:
    model = installed / "model" / MODELS[kind]
    command, environment = _vllm(host, model, state) if kind == "vllm" else _sglang(host, model, state)
    if shares_memory:
        environment["UCX_TLS"] = "sm,tcp,self"
    return _run(host.name, host, installed, logs, ([*command, *_common_flags(kind)], environment))


def start_with_lmcache(host: Host, installed: Path, state: Path, logs: Path) -> list[Process]:
    """Starts an LMCache server, and vLLM with both it and NIXL, as in LMCache's guide to disaggregated prefill."""
    server: list[str | Path] = [
        "-m", "lmcache.v1.multiprocess.server", "--host", "127.0.0.1", "--l1-size-gb", "0.5",
        "--eviction-policy", "LRU", "--supported-transfer-mode", "auto",
    ]  # fmt: skip
    engine, environment = _vllm(host, installed / "model" / MODELS["vllm"], state, has_lmcache=True)
    engine += _common_flags("vllm")
    environment |= {"LMCACHE_TRACK_USAGE": "false", "PYTHONPATH": str(installed / "lmcache")}
    commands = {f"{host.name}-lmcache": server, host.name: engine}
    return [_run(name, host, installed, logs, (command, environment)) for name, command in commands.items()]


def is_ready(kind: str, host: Host) -> bool:
    # SGLang's `/health` generates a token.
    return get(f"{host.url}/{'health' if kind == 'vllm' else 'ready'}") is not None


def _run(name: str, host: Host, installed: Path, logs: Path, launch: Launch) -> Process:
    command, environment = launch
    command = [*host.enter, installed / "bin/python", "-P", *command]
    return Process(name, command, logs / f"{name}.log", os.environ | ENVIRONMENT | environment)


def _common_flags(kind: str) -> list[str]:
    return ["--host", "0.0.0.0", "--port", "8000", "--served-model-name", MODELS[kind], "--dtype", "float32"]


def _vllm(host: Host, model: Path, state: Path, has_lmcache: bool = False) -> Launch:
    role = "kv_producer" if host.role == "prefill" else "kv_consumer"
    transfer: dict[str, object] = {"kv_connector": "NixlConnector", "kv_role": role}
    if has_lmcache:
        both = {"connectors": [transfer, {"kv_connector": "LMCacheMPConnector", "kv_role": "kv_both"}]}
        transfer = {"kv_connector": "MultiConnector", "kv_role": role, "kv_connector_extra_config": both}
    transfer["kv_load_failure_policy"] = "recompute"
    command: list[str | Path] = [
        SERVERS / "engine.py", "--model", model, "--enforce-eager", "--max-model-len", "1024", "--max-num-seqs", "16",
        "--block-size", "32", "--enable-prefix-caching", "--kv-cache-memory-bytes", str(512 << 20),
        "--kv-transfer-config", json.dumps(transfer), "--enable-log-requests", "--disable-uvicorn-access-log",
        # This is for LMCache, but NIXL pairs only engines that agree on it.
        "--disable-hybrid-kv-cache-manager",
    ]  # fmt: skip
    return command, {
        # UCX would otherwise use shared memory, since the hosts share a kernel.
        "UCX_TLS": "tcp,self",
        "UCX_NET_DEVICES": "kv0",
        "UCX_RCACHE_MAX_UNRELEASED": "1024",
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        "VLLM_HOST_IP": "127.0.0.1",
        "VLLM_NIXL_SIDE_CHANNEL_HOST": host.kv,
        "VLLM_NO_USAGE_STATS": "1",
        "VLLM_RPC_BASE_PATH": str(state),
    }


def _sglang(host: Host, model: Path, state: Path) -> Launch:
    command: list[str | Path] = [
        SERVERS / "sglang_server.py", "--model-path", model, "--device", "cpu", "--attention-backend", "torch_native",
        "--disable-overlap-schedule", "--sleep-on-idle", "--enable-metrics", "--context-length", "1024",
        "--max-total-tokens", "8192", "--max-running-requests", "16", "--mem-fraction-static", "0.9",
        "--disaggregation-mode", host.role, "--disaggregation-transfer-backend", "mooncake",
        "--disaggregation-bootstrap-port", str(BOOTSTRAP_PORT), "--log-requests", "--log-requests-level", "2",
    ]  # fmt: skip
    if host.role == "decode":
        # The default pins host memory through CUDA.
        command += ["--disaggregation-decode-retraction-backup", "cpu_tensor"]
    return command, {
        "MC_FORCE_TCP": "1",
        "MOONCAKE_PROTOCOL": "tcp",
        # sglang_server.py imports the scheduler before SGLang would set this.
        "PROMETHEUS_MULTIPROC_DIR": tempfile.mkdtemp(dir=state),
        "SGLANG_CACHE_DIR": str(state / "cache"),
        "SGLANG_HOST_IP": host.kv,
        "XDG_CACHE_HOME": str(state / "cache"),
    }
