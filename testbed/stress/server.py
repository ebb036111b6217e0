"""A minimal HTTP/1.1 server, cheap enough for ten thousand streams in one Python process."""

import asyncio
import json
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from lib.loopback import HOST

# As in vLLM.
KEEP_ALIVE_S = 5


def parse_head(head: bytes) -> tuple[list[str], dict[str, str]]:
    """Returns the words of a request or status line, and the headers by their names in lower case."""
    first, *lines = head.decode("latin-1").split("\r\n")
    return first.split(" "), {name.lower(): value.strip() for name, _, value in (it.partition(":") for it in lines)}


@dataclass
class Request:
    path: str
    headers: dict[str, str]
    body: bytearray


class Peer(asyncio.Protocol):
    """One accepted connection. `on_close` runs if it ends during a response."""

    def __init__(self, server: "Server") -> None:
        self._server = server
        self._buffer = bytearray()
        self._head: tuple[list[str], dict[str, str]] | None = None
        self.idle_since: float | None = None
        self.on_close: Callable[[], None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._server.peers.add(self)
        if self._server.is_killed:
            self.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.peers.discard(self)
        if self.on_close:
            self.on_close()

    def data_received(self, data: bytes) -> None:
        self.idle_since = None
        self._buffer += data
        if self._head is None:
            if (end := self._buffer.find(b"\r\n\r\n")) < 0:
                return
            self._head = parse_head(bytes(self._buffer[:end]))
            del self._buffer[: end + 4]
        words, headers = self._head
        if len(self._buffer) >= int(headers.get("content-length", 0)):
            body, self._buffer, self._head = self._buffer, bytearray(), None
            self._server.handle(Request(words[1], headers, body), self)

    def respond(self, status: int, body: object) -> None:
        """Sends a string as text, and anything else as JSON."""
        kind, text = ("text/plain", body) if isinstance(body, str) else ("application/json", json.dumps(body))
        self._finish(f"HTTP/1.1 {status} -\r\ncontent-type: {kind}\r\ncontent-length: {len(text)}\r\n\r\n{text}")

    def begin_stream(self) -> None:
        self._write("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")

    def send_chunk(self, text: str) -> None:
        self._write(f"{len(text):x}\r\n{text}\r\n")

    def end_stream(self, text: str) -> None:
        self._finish(f"{len(text):x}\r\n{text}\r\n0\r\n\r\n")

    def _finish(self, text: str) -> None:
        self._write(text)
        self.idle_since, self.on_close = time.monotonic(), None

    def _write(self, text: str) -> None:
        if not self.transport.is_closing():
            self.transport.write(text.encode())


class Server:
    def __init__(self, handle: Callable[[Request, Peer], None]) -> None:
        self.handle = handle
        self.peers: set[Peer] = set()
        self.is_killed = False

    async def listen(self, port: int) -> None:
        self._listener = await asyncio.get_running_loop().create_server(lambda: Peer(self), HOST, port, backlog=2048)

    def close_idle(self) -> None:
        oldest = time.monotonic() - KEEP_ALIVE_S
        for peer in [peer for peer in self.peers if peer.idle_since is not None and peer.idle_since < oldest]:
            peer.transport.close()

    def kill(self) -> None:
        """Closes the port and every connection, as the death of a process does."""
        self.is_killed = True
        self._listener.close()
        for peer in list(self.peers):
            peer.transport.abort()
