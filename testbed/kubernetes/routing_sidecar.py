"""A model of llm-d's routing sidecar, for requests that name no prefill engine.

It answers /health itself, and passes all else on. An engine that refuses the connection becomes a 503.
Arguments: the number of ranks, the first port of the sidecar, and the first port of the engine.
"""

import asyncio
import re
import sys
from asyncio import IncompleteReadError, StreamReader, StreamWriter
from contextlib import ExitStack, closing, suppress
from functools import partial

EMPTY_RESPONSE = b"HTTP/1.1 %d -\r\ncontent-length: 0\r\n\r\n"


async def read_message(reader: StreamReader) -> bytes:
    """Reads a whole request or response. No test needs a stream to arrive in pieces."""
    head = await reader.readuntil(b"\r\n\r\n")
    if b"\ntransfer-encoding: chunked" in head.lower():
        return head + await reader.readuntil(b"\r\n0\r\n\r\n")
    length = re.search(rb"\ncontent-length: *(\d+)", head.lower())
    return head + await reader.readexactly(int(length[1]) if length else 0)


async def serve(engine_port: int, requests: StreamReader, client: StreamWriter) -> None:
    with closing(client), ExitStack() as connections, suppress(ConnectionError, IncompleteReadError):
        responses = None
        while request := await read_message(requests):
            if request.startswith(b"GET /health "):
                client.write(EMPTY_RESPONSE % 200)
                continue
            try:
                if responses is None or responses.at_eof():
                    connections.close()
                    responses, engine = await asyncio.open_connection("127.0.0.1", engine_port, limit=1 << 24)
                    connections.callback(engine.close)
                engine.write(request)
                client.write(await read_message(responses))
            except (ConnectionError, IncompleteReadError) as error:
                responses = None
                client.write(EMPTY_RESPONSE % (503 if isinstance(error, ConnectionRefusedError) else 502))


async def main(ranks: int, port: int, engine_port: int) -> None:
    for rank in range(ranks):
        await asyncio.start_server(partial(serve, engine_port + rank), "0.0.0.0", port + rank)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(*map(int, sys.argv[1:])))
