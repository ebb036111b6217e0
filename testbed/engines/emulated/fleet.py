"""Starts and controls vLLM engines that have timed_gpu.py in place of a GPU.

They have fixed ports and vLLM's development routes, so run them only in a network namespace.
"""

import json
import os
import select
import signal
import socket
import sys
import tempfile
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib import metadata
from pathlib import Path

from lib.loopback import HOST, get, metric, open_url
from lib.processes import Process, wait_until
from model import CONTEXT, KV_BYTES_PER_TOKEN, MODEL, write_model

PORTS = (8001, 8002, 8003, 8004)
# Engines are this many times slower than an H100, so that two CPUs can keep up with four of them.
DILATION = 4
START_TIMEOUT_S = 600
CONTROL_TIMEOUT_S = 120
ENVIRONMENT = {
    "DO_NOT_TRACK": "1",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "PYTHONWARNINGS": "ignore",
    "TOKENIZERS_PARALLELISM": "false",
    "VLLM_HOST_IP": HOST,
    "VLLM_NO_USAGE_STATS": "1",
    # vLLM 0.36 is built for CUDA, and would find no platform.
    "VLLM_TARGET_DEVICE": "cpu",
    # For /pause, /sleep and their opposites.
    "VLLM_SERVER_DEV_MODE": "1",
    "VLLM_WORKER_MULTIPROC_METHOD": "fork",
}
FLAGS = [
    "--host", HOST, "--served-model-name", MODEL, "--enforce-eager",
    # vLLM's defaults on an H100.
    "--block-size", "16", "--max-num-batched-tokens", "8192", "--max-num-seqs", "1024",
    # These save CPU time. The first token is still sent at once.
    "--stream-interval", "8", "--disable-uvicorn-access-log",
    # Without it, vllm-router sees no prefix in a chat.
    "--enable-scale-out",
    "--enable-prompt-tokens-details",
]  # fmt: skip
NIXL = json.dumps({"kv_connector": "NixlConnector", "kv_role": "kv_both"})
NIXL_PUSH = json.dumps({"kv_connector": "NixlPushConnector", "kv_role": "kv_both"})
# For each connector: the executor, and more flags.
CONNECTORS = {
    "": ["timed_gpu.TimedGpu"],
    "nixl": ["timed_links.TimedNixl", "--kv-transfer-config", NIXL],
    "nixl_push": ["timed_links.TimedNixlPush", "--kv-transfer-config", NIXL_PUSH],
    "scripted": ["scripted_gpu.ScriptedGpu"],
    "offload": ["timed_links.TimedOffload", "--kv-offloading-size", "32"],
}


class Engine:
    def __init__(self, port: int, state: Path, launcher: Path, flags: Sequence[str]) -> None:
        self.url = f"http://{HOST}:{port}"
        self._nixl_port = port + 1000
        self.log = state / f"engine-{port}.log"
        self._state = state
        self._launcher_path = launcher
        self._factor = state / f"engine-{port}.factor"
        self._flags = [*FLAGS, "--port", str(port), *flags]
        self.extra_flags: Sequence[str] = ()
        self._launcher: socket.socket | None = None
        self.set_factor(DILATION)

    def start(self, extra_flags: Sequence[str] = ()) -> None:
        self.extra_flags = extra_flags
        # A killed engine leaves its ZeroMQ sockets behind, so they go into the state directory.
        environment = {"TIMED_GPU_FACTOR": str(self._factor), "VLLM_RPC_BASE_PATH": str(self._state)}
        environment |= {"VLLM_NIXL_SIDE_CHANNEL_HOST": HOST, "VLLM_NIXL_SIDE_CHANNEL_PORT": str(self._nixl_port)}
        launch = {"flags": [*self._flags, *extra_flags], "log": str(self.log), "environment": environment}
        self._launcher = socket.socket(socket.AF_UNIX)
        self._launcher.connect(str(self._launcher_path))
        self._launcher.sendall(json.dumps(launch | {"client": os.getpid()}).encode() + b"\n")

    def is_started(self) -> bool:
        return self._launcher is not None

    def wait_until_healthy(self) -> None:
        def is_healthy() -> bool:
            if self._has_exited(0):
                raise RuntimeError(f"the engine at {self.url} exited")
            return get(f"{self.url}/health") is not None

        wait_until(is_healthy, START_TIMEOUT_S, f"the engine at {self.url} is healthy")

    def terminate(self) -> None:
        """Sends SIGTERM to its API server, as Kubernetes does, and does not wait."""
        assert self._launcher
        self._launcher.sendall(bytes([signal.SIGTERM]))

    def kill(self) -> None:
        """Kills its processes with SIGKILL, and waits until they are gone."""
        if self._launcher:
            self._launcher.shutdown(socket.SHUT_WR)
            if not self._has_exited(CONTROL_TIMEOUT_S):
                raise RuntimeError(f"the engine at {self.url} did not exit")
            self._launcher.close()
            self._launcher = None

    def _has_exited(self, timeout_s: float) -> bool:
        if not self._launcher:
            return True
        # The engine sends nothing on this connection, so any event is its end.
        poll = select.poll()
        poll.register(self._launcher, select.POLLIN)
        return bool(poll.poll(timeout_s * 1000))

    def set_factor(self, factor: float) -> None:
        """Makes each following step take `factor` times as long as on an H100."""
        draft = self._factor.with_suffix(".new")
        draft.write_text(str(factor))
        draft.replace(self._factor)

    def control(self, route: str) -> None:
        """Posts to a route such as `/resume`. An error status raises `OSError`."""
        open_url(urllib.request.Request(self.url + route, method="POST"), timeout=CONTROL_TIMEOUT_S).close()

    def reset(self) -> None:
        """Leaves it awake, at its normal speed, without requests and with an empty prefix cache."""
        self.set_factor(DILATION)
        for route in "/wake_up", "/pause?mode=abort&clear_cache=true", "/resume":
            self.control(route)

    def version(self) -> str:
        with open_url(urllib.request.Request(f"{self.url}/version"), timeout=CONTROL_TIMEOUT_S) as response:
            return str(json.load(response)["version"])

    def metric(self, name: str) -> float:
        return metric(self.url, f"vllm:{name}")


def needs_ids_flag() -> bool:
    """Whether the installed vLLM takes a chat's token ids only with a flag. The older release has another name."""
    return any(metadata.distributions(name="vllm"))


@contextmanager
def running(
    installed: Path,
    kv_tokens: int,
    flags: Sequence[str] = (),
    connector: str = "",
    ports: Sequence[int] = PORTS,
    context: int = CONTEXT,
    launcher: Path | None = None,
    write: Callable[[Path, Path, int], None] = write_model,
) -> Iterator[tuple[Path, list[Engine]]]:
    """Yields a temporary directory that has the model's folder, and healthy engines. A failure exits the program."""
    with ExitStack() as stack:
        launcher = launcher or stack.enter_context(launching(installed))
        state = stack.enter_context(_state())
        write(state / MODEL, installed, context)
        flags = ["--model", str(state / MODEL), "--kv-cache-memory-bytes", str(kv_tokens * KV_BYTES_PER_TOKEN), *flags]
        flags += ["--distributed-executor-backend", *CONNECTORS[connector]]
        engines = [Engine(port, state, launcher, flags) for port in ports]
        # On a new machine, the first engine fills vLLM's cache of model classes, which each would otherwise do.
        for group in engines[:1], engines[1:]:
            for engine in group:
                stack.callback(engine.kill)
                engine.start()
            for engine in group:
                engine.wait_until_healthy()
        yield state, engines


@contextmanager
def launching(installed: Path, flags: Sequence[str] = ()) -> Iterator[Path]:
    """Yields the socket of launcher.py. Fleets that share it also share the memory of vLLM's modules."""
    with _state() as state:
        path = state / "launcher"
        command: list[str | Path] = [installed / "bin/python", Path(__file__).with_name("launcher.py"), path, *flags]
        launcher = Process("the launcher", command, state / "launcher.log", os.environ | ENVIRONMENT, own_session=False)
        try:
            wait_until(path.exists, START_TIMEOUT_S, "vLLM is imported", [launcher])
            yield path
        finally:
            launcher.kill()


@contextmanager
def _state() -> Iterator[Path]:
    """Yields a temporary directory. A failure prints the logs in it, and exits the program."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="seam-emulated-") as folder:
        state = Path(folder)
        try:
            yield state
        except KeyboardInterrupt:
            sys.exit(130)
        except (RuntimeError, OSError) as error:
            for log in sorted(state.glob("*.log")):
                print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-25:], sep="\n", file=sys.stderr)
            sys.exit(f"FAILED: {error}")
