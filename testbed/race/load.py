"""An open-loop load generator for streamed chat requests.

It shares the CPUs with what it measures, so it uses bare sockets and parses a response only once, at its end.
"""

import asyncio
import re
import time
from dataclasses import dataclass
from typing import cast

from shapes import TOKEN_BYTES
from traffic import Request

TIMEOUT_S = 30.0
LAST_CHUNK = b"\r\n0\r\n\r\n"
# Every token of the mock engine starts with a space.
FIRST_TOKEN = re.compile(rb'"content": ?" ')
CONTENT = re.compile(rb'"content": ?"([^"]*)"')


@dataclass(frozen=True)
class Outcome:
    """A request that fails counts as TIMEOUT_S, so that failing never improves a time."""

    late_s: float
    # Whether a token arrived, so that an engine has counted the prompt.
    started: bool
    first_s: float = TIMEOUT_S
    whole_s: float = TIMEOUT_S
    failure: str = ""


class Response(asyncio.Protocol):
    """Collects one chunked HTTP/1.1 response, and notes when its first token and its end arrive."""

    def __init__(self, wire: bytes) -> None:
        self.wire, self.data = wire, bytearray()
        self.first_at = self.last_at = 0.0
        self.ended = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).write(self.wire)
        del self.wire

    def data_received(self, data: bytes) -> None:
        self.data += data
        self.last_at = time.monotonic()
        if not self.first_at:
            if FIRST_TOKEN.search(self.data):
                self.first_at = self.last_at
            elif self.status() not in ("", "200"):
                self.ended.set()
        if self.data.endswith(LAST_CHUNK):
            self.ended.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.ended.set()

    def status(self) -> str:
        return self.data[9:12].decode("latin-1") if len(self.data) >= 12 else ""

    def body(self) -> bytes:
        chunks, at = [], self.data.index(b"\r\n\r\n") + 4
        while size := int(self.data[at : (end := self.data.index(b"\r\n", at))], 16):
            chunks.append(self.data[end + 2 : end + 2 + size])
            at = end + size + 4
        return b"".join(chunks)

    def failure(self, output_tokens: int) -> str:
        if self.status() != "200":
            return f"status {self.status() or 'missing'}"
        try:
            text = b"".join(CONTENT.findall(self.body()))
        except ValueError:
            return "broken stream"
        if len(text) != output_tokens * TOKEN_BYTES:
            return "wrong length"
        # The mock engine writes capitals when it decodes from the wrong KV.
        return "" if text.islower() else "wrong KV"


def encode(port: int, request: Request) -> bytes:
    body = request.body()
    head = f"POST /v1/chat/completions HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\ncontent-type: application/json\r\n"
    return f"{head}content-length: {len(body)}\r\n\r\n".encode() + body


async def send(port: int, request: Request, due: float) -> Outcome:
    response, transport = Response(encode(port, request)), None
    sent = time.monotonic()
    try:
        async with asyncio.timeout(TIMEOUT_S):
            transport, _ = await asyncio.get_running_loop().create_connection(lambda: response, "127.0.0.1", port)
            await response.ended.wait()
        failure = response.failure(request.output_tokens)
    except TimeoutError:
        failure = "timeout"
    except OSError as error:
        failure = type(error).__name__
    finally:
        if transport:
            transport.close()
    if failure:
        return Outcome(sent - due, bool(response.first_at), failure=failure)
    return Outcome(sent - due, True, (response.first_at or response.last_at) - sent, response.last_at - sent)


async def replay(port: int, requests: list[Request]) -> list[Outcome]:
    start, tasks = time.monotonic(), []
    for request in requests:
        await asyncio.sleep(start + request.at_s - time.monotonic())
        tasks.append(asyncio.create_task(send(port, request, start + request.at_s)))
    return await asyncio.gather(*tasks)
