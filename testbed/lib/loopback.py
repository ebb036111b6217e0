"""Free ports and plain HTTP on 127.0.0.1."""

import json
import random
import socket
import urllib.error
import urllib.request
from collections.abc import Mapping
from http.client import HTTPException
from typing import Any

HOST = "127.0.0.1"
# An agent beside an engine derives two more ports from its mesh port: one for its default rail, and one for the
# probes of the KV network. Any port may become a mesh port, so each is reserved together with these two.
DERIVED_OFFSETS = (1000, 3000)
# All reserved ports are below Linux's ephemeral port range, so that a port is still free after a restart.
PORTS = range(20000, 32000 - max(DERIVED_OFFSETS))

# Ignore proxy settings in the environment.
open_url = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
# These ports are spoken for, but may not be bound yet.
_reserved: set[int] = set()


def free_ports(count: int) -> list[int]:
    """Returns consecutive ports that are free for both TCP and UDP, as are the ports that agents derive from them."""
    for first in random.sample(PORTS[:-count], 50):
        ports = list(range(first, first + count))
        needed = [port + offset for port in ports for offset in (0, *DERIVED_OFFSETS)]
        if _reserved.isdisjoint(needed) and all(map(_is_free, needed)):
            _reserved.update(needed)
            return ports
    raise RuntimeError(f"no {count} ports in a row are free on {HOST}")


def free_port() -> int:
    return free_ports(1)[0]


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
        with open_url(url, timeout=timeout) as response:
            body: bytes = response.read()
            return body.decode() if response.status == 200 else None
    except (OSError, HTTPException):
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


def request(
    url: str,
    body: Mapping[str, Any] | None = None,
    headers: Mapping[str, str] | None = None,
    timeout_s: float | None = 10,
    method: str | None = None,
) -> Any:
    """Opens a GET, or by default a POST if there is a body. An error status raises `HTTPError`, an `OSError`."""
    data = None if body is None else json.dumps(body).encode()
    message = urllib.request.Request(url, data, {"content-type": "application/json"}, method=method)
    for name, value in (headers or {}).items():
        # A redirect must not take an API key to another server.
        message.add_unredirected_header(name, value)
    return open_url(message, timeout=timeout_s)


def post(url: str, body: Mapping[str, Any], timeout: float = 60) -> tuple[int, Any]:
    """Returns the response's status and JSON body."""
    try:
        with request(url, body, timeout_s=timeout) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


def call(url: str, body: Mapping[str, Any] | None = None, method: str | None = None) -> Any:
    """Like `request`, but returns the response's JSON body."""
    with request(url, body, method=method) as response:
        return json.loads(response.read() or "null")
