"""An HTTP client for loopback that costs little CPU time: it wakes once for a response, not for each event."""

import asyncio
import io
import json
import socket
from collections.abc import Mapping
from contextlib import suppress
from http.client import HTTPException, HTTPResponse, IncompleteRead
from typing import Any, cast

from incident import SetupError
from lib.loopback import HOST

READ_BYTES = 1 << 16
CONTROL_TIMEOUT_S = 30


class Exchange:
    """One request on a connection of its own. What has arrived can still be read after a cancellation."""

    def __init__(self) -> None:
        self._received = bytearray()

    async def send(self, port: int, route: str, body: object = None, headers: Mapping[str, str] | None = None) -> None:
        """Returns when the connection closes or fails. `route` is a method and a path."""
        content = "" if body is None else json.dumps(body)
        fixed = {"host": f"{HOST}:{port}", "connection": "close", "content-type": "application/json"}
        head = "".join(f"{name}: {value}\r\n" for name, value in {**fixed, **(headers or {})}.items())
        message = f"{route} HTTP/1.1\r\n{head}content-length: {len(content)}\r\n\r\n{content}"
        loop = asyncio.get_running_loop()
        with socket.socket() as peer, suppress(ConnectionError):
            peer.setblocking(False)
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, READ_BYTES)
            try:
                # The write waits for the connection, or reports its failure. On loopback it rarely has to wait.
                peer.connect_ex((HOST, port))
                await loop.sock_sendall(peer, message.encode())
                while data := await loop.sock_recv(peer, READ_BYTES):
                    self._received += data
            finally:
                with suppress(OSError):
                    self._received += peer.recv(READ_BYTES)

    def makefile(self, _mode: str) -> io.BytesIO:
        """Lets `HTTPResponse` read the received bytes as it would a socket."""
        return io.BytesIO(self._received)

    def response(self) -> tuple[int, bytes]:
        """The status, or 0 without one, and as much of the body as has arrived."""
        response = HTTPResponse(cast(socket.socket, self))
        try:
            response.begin()
            return response.status, response.read()
        except IncompleteRead as error:
            return response.status, error.partial
        except HTTPException:
            return 0, b""


async def control(port: int, route: str, body: object = None) -> Any:
    """Calls a JSON API, which must succeed."""
    exchange = Exchange()
    with suppress(TimeoutError):
        async with asyncio.timeout(CONTROL_TIMEOUT_S):
            await exchange.send(port, route, body)
    status, content = exchange.response()
    if not 200 <= status < 300:
        raise SetupError(f"{route} on port {port}: {status or 'no response'} {content.decode(errors='replace')}")
    return json.loads(content or b"null")
