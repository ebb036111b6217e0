"""A client's connection to the gateway. It never retries, and compares each answer with the only right one."""

import asyncio
import itertools
import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, cast

import tokens
from lib.loopback import HOST
from server import parse_head

WHOLE = "whole"
LEFT = "left"

_TEXT = re.compile(rb'"text": ?"([^"]*)"')
_PLACE = re.compile(rb'"system_fingerprint": ?"([^"]*)"')
_ERROR = re.compile(rb'^(?:data: )?(\{"error".*)$', re.MULTILINE)
_numbers = itertools.count()


@dataclass
class Completion:
    """A request. Its prompt shares no prefix with one of another `number`."""

    key: str
    prompt_bytes: int = 1_024
    max_tokens: int = 1
    stream: bool = True
    model: str = "tiny"
    headers: dict[str, str] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)
    number: int = field(default_factory=lambda: next(_numbers))

    def prompt(self) -> str:
        return f"{self.number} ".ljust(self.prompt_bytes, "x")

    def encode(self) -> bytes:
        fields = {"model": self.model, "max_tokens": self.max_tokens, "stream": self.stream} | self.options
        body = f'{json.dumps(fields)[:-1]}, "prompt": "{self.prompt()}"}}'
        return self.head(len(body)) + body.encode()

    def head(self, length: int) -> bytes:
        headers = {"host": HOST, "authorization": f"Bearer {self.key}", "content-type": "application/json"}
        lines = "".join(f"{name}: {value}\r\n" for name, value in (headers | self.headers).items())
        return f"POST /v1/completions HTTP/1.1\r\n{lines}content-length: {length}\r\n\r\n".encode()


@dataclass
class Result:
    # `WHOLE`, `LEFT`, the code of a proper error, or a description of what else happened.
    outcome: str
    detail: str = ""
    # The engine's port and rank, as `PORT/RANK`.
    place: str = ""


class Connection(asyncio.Protocol):
    """Sends one request at a time."""

    def __init__(self) -> None:
        self.is_closed = False
        self.on_token: Callable[[], None] | None = None
        self._ended: asyncio.Future[bool] | None = None
        self._reset()

    @staticmethod
    async def open(port: int) -> "Connection":
        return (await asyncio.get_running_loop().create_connection(Connection, HOST, port))[1]

    def close(self) -> None:
        self.is_closed = True
        self._transport.abort()

    def write(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)

    def unsent_bytes(self) -> int:
        return self._transport.get_write_buffer_size()

    async def complete(self, request: Completion, data: bytes | None = None) -> Result:
        """Sends the request, or `data` in its place, and judges the response."""
        if self.is_closed:
            return Result("closed before the request")
        self._reset()
        self._ended = asyncio.get_running_loop().create_future()
        self.write(request.encode() if data is None else data)
        is_complete = await self._ended
        if self._headers.get("connection") == "close":
            self.close()
        return self._judge(request, is_complete)

    def _judge(self, request: Completion, is_complete: bool) -> Result:
        body = bytes(self._body)
        if error := _ERROR.search(body):
            fields = json.loads(error[1])["error"]
            return Result(str(fields["code"]), fields["message"])
        if not is_complete:
            return Result("cut off" if self._status else "closed without a response", repr(body[-200:]))
        is_right = b"".join(_TEXT.findall(body)).decode() == tokens.answer(request.prompt(), request.max_tokens)
        has_end = body.count(b'"length"') == 1 and (not request.stream or body.endswith(b"data: [DONE]\n\n"))
        if self._status == 200 and is_right and has_end:
            return Result(WHOLE, place=_PLACE.findall(body)[-1].decode())
        return Result(f"wrong response with status {self._status}", repr(body[-600:]))

    def _reset(self) -> None:
        self._buffer, self._body, self._status = bytearray(), bytearray(), 0
        self._headers: dict[str, str] = {}

    def _end(self, is_complete: bool) -> None:
        if self._ended and not self._ended.done():
            self._ended.set_result(is_complete)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_closed = True
        self._end(False)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if not self._status:
            if (end := self._buffer.find(b"\r\n\r\n")) < 0:
                return
            words, self._headers = parse_head(bytes(self._buffer[:end]))
            self._status = int(words[1])
            del self._buffer[: end + 4]
        if "content-length" not in self._headers:
            self._read_chunks()
        elif len(self._buffer) >= int(self._headers["content-length"]):
            self._body = self._buffer
            self._end(True)

    def _read_chunks(self) -> None:
        while (line := self._buffer.find(b"\r\n")) >= 0:
            size = int(self._buffer[:line], 16)
            if len(self._buffer) < line + size + 4:
                return
            self._body += self._buffer[line + 2 : line + 2 + size]
            del self._buffer[: line + size + 4]
            if size == 0:
                self._end(True)
            elif self.on_token and _TEXT.search(self._body):
                notify, self.on_token = self.on_token, None
                notify()


async def complete_once(port: int, request: Completion, data: bytes | None = None) -> Result:
    """Sends a request on a connection of its own."""
    connection = await Connection.open(port)
    try:
        return await connection.complete(request, data)
    finally:
        connection.close()
