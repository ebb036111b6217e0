"""A TCP relay in front of an engine, which interrupts a stream just before a chosen event."""

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from fleet import Engine
from lib.loopback import HOST

# Returns whether the stream goes on being relayed.
Fault = Callable[[Engine], Awaitable[bool]]
TAG = re.compile(rb"#case-\d+")


async def cut(_: Engine) -> bool:
    return False


async def abort(engine: Engine) -> bool:
    """The engine aborts its requests, as it does when it gets new weights."""
    for route in "/pause?mode=abort&clear_cache=false", "/resume":
        await asyncio.to_thread(engine.control, route)
    return True


async def kill(engine: Engine) -> bool:
    await asyncio.to_thread(engine.kill)
    return False


@dataclass
class Trap:
    """Waits for events with these texts, in order. The fault comes just before the last of them."""

    marks: list[str]
    fault: Fault

    def is_due(self, event: bytes) -> bool:
        # The first events of /v1/responses repeat the request.
        if not self.marks or b"data: " not in event or b'"response":' in event:
            return False
        if self.marks[0].encode() in event:
            self.marks.pop(0)
        return not self.marks


@dataclass
class Interrupter:
    urls: list[str] = field(default_factory=list)
    _traps: dict[bytes, Trap] = field(default_factory=dict)

    def arm(self, marks: Sequence[str], fault: Fault) -> tuple[str, Trap]:
        """Returns the tag that the prompt must contain, and its trap."""
        tag = f"#case-{len(self._traps)}"
        return tag, self._traps.setdefault(tag.encode(), Trap(list(marks), fault))

    async def add(self, engine: Engine) -> None:
        server = await asyncio.start_server(lambda reader, writer: self._serve(engine, reader, writer), HOST, 0)
        self.urls.append(f"http://{HOST}:{server.sockets[0].getsockname()[1]}")

    async def _serve(self, engine: Engine, requests: asyncio.StreamReader, gateway: asyncio.StreamWriter) -> None:
        request = bytearray()

        async def forward_requests(server: asyncio.StreamWriter) -> None:
            with contextlib.closing(server), contextlib.suppress(OSError):
                while data := await requests.read(1 << 22):
                    if data.startswith((b"GET /", b"POST /")):
                        request.clear()
                    request.extend(data)
                    server.write(data)
                    await server.drain()

        async def forward_responses(responses: asyncio.StreamReader) -> None:
            with contextlib.closing(gateway), contextlib.suppress(OSError):
                while data := await responses.read(1 << 22):
                    trap = self._traps.get(bytes(tag[0])) if (tag := TAG.search(request)) else None
                    for event in re.split(rb"(?<=\n\n\r\n)", data):
                        if trap and trap.is_due(event) and not await trap.fault(engine):
                            return
                        gateway.write(event)
                        await gateway.drain()

        with contextlib.closing(gateway), contextlib.suppress(OSError, asyncio.CancelledError):
            responses, server = await asyncio.open_connection(HOST, int(engine.url.rpartition(":")[2]))
            await asyncio.gather(forward_requests(server), forward_responses(responses))
