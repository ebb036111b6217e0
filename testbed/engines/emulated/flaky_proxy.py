"""A proxy in front of an engine that loses some requests, as a sidecar with a broken connection pool does."""

import contextlib
import random
import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from urllib.parse import urlsplit

from lib.loopback import HOST

LOST_SHARE = 0.08
CHAT = b"POST /v1/chat/completions "


class FlakyProxy(socketserver.ThreadingTCPServer):
    """Holds a share of the chats for `hold_s`, and then closes their connections without a response."""

    daemon_threads = True
    request_queue_size = socket.SOMAXCONN

    def __init__(self, backend: str, hold_s: float, seed: int) -> None:
        super().__init__((HOST, 0), socketserver.BaseRequestHandler)
        self.url = f"http://{HOST}:{self.server_address[1]}"
        self._port, self._hold_s = urlsplit(backend).port or 80, hold_s
        self._dice = random.Random(f"{seed} {backend}")

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        with contextlib.suppress(OSError), socket.create_connection((HOST, self._port)) as backend:
            for end in request, backend:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            threading.Thread(target=_relay_responses, args=[backend, request], daemon=True).start()
            while data := request.recv(1 << 16):
                if data.startswith(CHAT) and self._dice.random() < LOST_SHARE:
                    time.sleep(self._hold_s)
                    break
                backend.sendall(data)
            backend.shutdown(socket.SHUT_RDWR)


def _relay_responses(backend: socket.socket, client: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := backend.recv(1 << 16):
            client.sendall(data)
        client.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def serving(backend: str, hold_s: float, seed: int) -> Iterator[str]:
    """Yields the proxy's URL."""
    with FlakyProxy(backend, hold_s, seed) as proxy:
        threading.Thread(target=proxy.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield proxy.url
        finally:
            proxy.shutdown()
