"""SGLang engines on 127.0.0.1. KV moves through Mooncake over TCP."""

import json
import os
import tempfile
from pathlib import Path
from typing import Any

from engines import HERE, MOONCAKE_OVER_TCP, Engine, Role
from lib.loopback import HOST, free_ports, get
from lib.processes import Process

MODEL = "smollm2"
MODES = {"prefill": "prefill", "decode": "decode", "both": "null"}


class SglangEngine(Engine):
    def healthy(self) -> bool:
        # `/health` generates a token, and takes a second at least.
        return get(f"{self.url}/ready") is not None

    def is_idle(self) -> bool:
        load = self._load()
        if load is None:
            return False
        counts = [load[f"num_{it}"] for it in ("running_reqs", "waiting_reqs")]
        queues = load.get("disaggregation") or {}
        counts += [count for name, count in queues.items() if name.endswith("_reqs")]
        return not any(counts) and not load["num_used_tokens"]

    def is_idle_now(self) -> bool:
        return self.is_idle()

    def holds_kv(self) -> bool:
        load = self._load()
        return bool(load and load["num_used_tokens"])

    def running(self) -> int:
        load = self._load()
        return int(load["num_running_reqs"]) if load else 0

    def _load(self) -> Any:
        text = get(f"{self.url}/v1/loads")
        return json.loads(text)["loads"][0] if text else None


def start(name: str, role: Role, installed: Path, state: Path, more_environment: dict[str, str] | None = None) -> Engine:
    """Starts an engine, which is healthy one to two minutes later."""
    port, bootstrap_port = free_ports(2)
    command: list[str | Path] = [
        "nice", "-n", "5", installed / "bin" / "python", "-P",
        HERE / "sglang_server.py", "--host", HOST, "--port", str(port),
        "--model-path", installed / "model" / MODEL, "--served-model-name", MODEL,
        "--device", "cpu", "--dtype", "float32", "--attention-backend", "torch_native",
        "--disable-overlap-schedule", "--sleep-on-idle", "--enable-metrics", "--enable-cache-report",
        "--context-length", "1024", "--max-total-tokens", "8192",
        "--max-running-requests", "16", "--mem-fraction-static", "0.9",
        "--disaggregation-mode", MODES[role],
        "--disaggregation-transfer-backend", "mooncake",
        "--disaggregation-bootstrap-port", str(bootstrap_port),
    ]  # fmt: skip
    if role == "decode":
        # The default pins host memory through CUDA.
        command += ["--disaggregation-decode-retraction-backup", "cpu_tensor"]
    environment = MOONCAKE_OVER_TCP | {
        "GLOO_SOCKET_IFNAME": "lo",
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
        # sglang_server.py imports the scheduler before SGLang would set this.
        "PROMETHEUS_MULTIPROC_DIR": tempfile.mkdtemp(dir=state),
        "PYTHONWARNINGS": "ignore",
        "SGLANG_CACHE_DIR": str(state / "cache"),
        "SGLANG_HOST_IP": HOST,
        "TOKENIZERS_PARALLELISM": "false",
        "TORCHDYNAMO_DISABLE": "1",
        "XDG_CACHE_HOME": str(state / "cache"),
    }
    environment |= more_environment or {}
    process = Process(name, command, state / f"{name}.log", os.environ | environment)
    return SglangEngine(
        name, role, port, process, bootstrap_port if role == "prefill" else None
    )
