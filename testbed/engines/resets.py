"""A TCP proxy in front of an engine, which resets each stream after a drawn number of events."""

import random
import select
import socket
import socketserver
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from engines import Engine
from lib.loopback import HOST, free_port

EVENT = b"data: {"
# The events that get through. A chat's first has only the role, and a reset before any output is retried.
EVENTS = 2, 16
# The bytes of the next event that get through too. An event is longer than this.
MAX_PARTIAL_BYTES = 100


def relay(gateway: socket.socket, engine: socket.socket, draw: random.Random) -> None:
    """Copies both ways, until either side closes or a stream is due for its reset."""
    events_left = 0
    while True:
        readable, _, _ = select.select([gateway, engine], [], [])
        source = readable[0]
        if not (data := source.recv(1 << 16)):
            return
        if source is gateway:
            events_left = draw.randint(*EVENTS)
            engine.sendall(data)
            continue
        parts = data.split(EVENT)
        if len(parts) - 1 > events_left:
            end = len(EVENT.join(parts[: events_left + 1]))
            gateway.sendall(data[: end + draw.choice([0, draw.randint(1, MAX_PARTIAL_BYTES)])])
            # With a linger time of 0, closing sends a reset.
            gateway.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            gateway.close()
            return
        events_left -= len(parts) - 1
        gateway.sendall(data)


@contextmanager
def resetting(engine: Engine, draw: random.Random) -> Iterator[Engine]:
    """Yields the engine at the proxy's address."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), socket.create_connection((HOST, engine.port)) as upstream:
                for side in self.request, upstream:
                    side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                relay(self.request, upstream, draw)

    class Server(socketserver.ThreadingTCPServer):
        daemon_threads = True
        request_queue_size = 128

    port = free_port()
    with Server((HOST, port), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield replace(engine, port=port)
        finally:
            server.shutdown()
