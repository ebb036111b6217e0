"""Starts a vLLM engine on each host through the fork server of ../emulated, and cleans the engines between heats."""

import json
import os
import socket
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import failures
import fleet
import stalls
from events import BLOCK_TOKENS, Events
from lib import namespaces
from lib.loopback import get, open_url
from lib.processes import wait_until
from model import KV_BYTES_PER_TOKEN, MODEL, write_model
from network import HOSTS, Host

# Engines and links are this many times slower than an H100 and its NIC.
DILATION = 3
# About what an H100 holds.
KV_TOKENS = 420_000
NOTIFICATION_PORT = 5600
# With this flag, a decode engine reports its own time for each transfer.
ENGINE_TIMES = "--enable-per-request-metrics"
# As docs/engines.md has them.
CONNECTORS = {
    "prefill": {"kv_connector": "NixlConnector", "kv_role": "kv_producer"},
    "decode": {"kv_connector": "NixlConnector", "kv_role": "kv_consumer", "kv_load_failure_policy": "recompute"},
}


@contextmanager
def running(
    hosts: list[Host],
    installed: Path,
    launcher: Path,
    state: Path,
    logs: Path,
    decode_sessions: int | None,
    decode_flags: Sequence[str] = (),
) -> Iterator[None]:
    write_model(state / MODEL, installed)
    (state / "factor").write_text(str(DILATION))
    with ExitStack() as stack:
        # On a new machine, the first engine fills vLLM's cache of model classes, which each would otherwise do.
        for group in hosts[:1], hosts[1:]:
            connections = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in group]
            for host, connection in zip(group, connections):
                # The engine is killed when this connection closes.
                connection.connect(str(launcher))
                connection.sendall(_launch(host, state, logs, decode_sessions, decode_flags))
            for host, connection in zip(group, connections):
                wait_until(partial(_is_healthy, host, connection), fleet.START_TIMEOUT_S, f"{host.name} is healthy")
        yield


def _launch(host: Host, state: Path, logs: Path, decode_sessions: int | None, decode_flags: Sequence[str]) -> bytes:
    flags = [*fleet.FLAGS, "--host", "0.0.0.0", "--block-size", str(BLOCK_TOKENS), "--model", str(state / MODEL)]
    flags += ["--kv-cache-memory-bytes", str(KV_TOKENS * KV_BYTES_PER_TOKEN)]
    flags += ["--distributed-executor-backend", "pulling.PullingNixl"]
    flags += ["--kv-transfer-config", json.dumps(CONNECTORS[host.role])]
    if host.role == "decode" and decode_sessions:
        flags += ["--max-num-seqs", str(decode_sessions)]
    if host.role == "decode":
        flags += decode_flags
    environment = {
        "FABRIC_EVENTS": str(state / "events"),
        "FABRIC_FAILURES": str(failures.file_of(state)),
        "FABRIC_HOST": host.name,
        "FABRIC_STALLS": str(stalls.file_of(state, host.name)),
        "TIMED_GPU_FACTOR": str(state / "factor"),
        "VLLM_NIXL_SIDE_CHANNEL_HOST": host.kv,
        "VLLM_NIXL_SIDE_CHANNEL_PORT": str(NOTIFICATION_PORT),
        "VLLM_RPC_BASE_PATH": str(state),
    }
    launch = {"flags": flags, "environment": environment, "log": str(logs / f"{host.name}.log"), "client": host.pid}
    return json.dumps(launch).encode() + b"\n"


def _is_healthy(host: Host, connection: socket.socket) -> bool:
    try:
        connection.recv(1, socket.MSG_DONTWAIT)
    except BlockingIOError:
        return get(f"{host.url}/health") is not None
    raise RuntimeError(f"the engine of {host.name} exited")


def clean(state: Path) -> None:
    """Leaves the engines without requests, held KV caches and cached prompts, and empties their log.

    A KV cache that expired during the next heat would look like a fault there.
    """
    log = state / "events"
    # A pause would wait until the KV caches of failed pulls have expired.
    _free_held(Events(log))
    for host in HOSTS.values():
        _control(host, "/pause?mode=abort&clear_cache=false")
        _control(host, "/resume")

    def is_clean() -> bool:
        events = Events(log)
        _free_held(events)
        return not events.held() and not events.has_pulls_in_flight()

    wait_until(is_clean, 60, "the engines hold no KV caches")
    for host in HOSTS.values():
        _control(host, "/reset_prefix_cache")
    os.truncate(log, 0)


def _free_held(events: Events) -> None:
    for name, id in events.held():
        with ThreadPoolExecutor(1) as thread:
            thread.submit(_notify, HOSTS[name], id).result()


def _control(host: Host, route: str) -> None:
    open_url(urllib.request.Request(host.url + route, method="POST"), timeout=60).close()


def _notify(host: Host, id: str) -> None:
    namespaces.enter_that_of(host.pid)
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.sendto(id.encode(), (host.kv, NOTIFICATION_PORT))
