"""127.0.0.1: free ports, and plain HTTP."""

import json
import random
import socket
import urllib.error
import urllib.request
from collections.abc import Mapping
from typing import Any

HOST = "127.0.0.1"
# Below Linux's ephemeral port range.
PORTS = range(20000, 32000)

# Ignore proxy settings in the environment.
_open = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
# Ports already handed out, which may not be bound yet.
_given: set[int] = set()


def free_ports(count: int) -> list[int]:
    """Returns consecutive ports that are free for both TCP and UDP."""
    for first in random.sample(PORTS[:-count], 50):
        ports = list(range(first, first + count))
        if _given.isdisjoint(ports) and all(map(_is_free, ports)):
            _given.update(ports)
            return ports
    raise RuntimeError(f"no {count} ports in a row are free on {HOST}")


def _is_free(port: int) -> bool:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(socket.AF_INET, kind) as probe:
            try:
                probe.bind((HOST, port))
            except OSError:
                return False
    return True


def get(url: str, timeout: float = 5) -> str | None:
    """Returns the response body if the status is 200, otherwise None."""
    try:
        with _open(url, timeout=timeout) as answer:
            body: bytes = answer.read()
            return body.decode() if answer.status == 200 else None
    except OSError:
        return None


def metric(url: str, name: str, label: str = "") -> float:
    """Sums the series of a metric that have the label, such as `engine="0"`.

    Returns 0 if there are none, or if the server does not respond.
    """
    lines = (get(f"{url}/metrics") or "").splitlines()
    return sum(
        float(line.rsplit(" ", 1)[1])
        for line in lines
        if line.startswith(name + "{") and label in line
    )


def post(url: str, body: Mapping[str, Any], timeout: float = 60) -> tuple[int, Any]:
    """Returns the response's status and JSON body."""
    request = urllib.request.Request(
        url, json.dumps(body).encode(), {"content-type": "application/json"}
    )
    try:
        with _open(request, timeout=timeout) as answer:
            return answer.status, json.load(answer)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


def put(url: str, body: Mapping[str, Any], timeout: float = 5) -> None:
    """Sends JSON. An error status raises `OSError`."""
    headers = {"content-type": "application/json"}
    data = json.dumps(body).encode()
    request = urllib.request.Request(url, data, headers, method="PUT")
    _open(request, timeout=timeout).close()
