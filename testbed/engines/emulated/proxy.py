"""A bare round-robin proxy: no health checks, no retries, no timeouts and no model of the engines.

It balances TCP connections, as a Kubernetes Service does. The test's clients open one for each request, so for them it
balances requests.
"""

import contextlib
import itertools
import selectors
import socket
import socketserver
import threading
from collections.abc import Iterator, Sequence
from urllib.parse import urlsplit

from lib.loopback import HOST


class Proxy(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = socket.SOMAXCONN

    def __init__(self, backends: Sequence[str]) -> None:
        super().__init__((HOST, 0), socketserver.BaseRequestHandler)
        self.url = f"http://{HOST}:{self.server_address[1]}"
        self.route_to(backends)

    def route_to(self, backends: Sequence[str]) -> None:
        """Sets the URLs for new connections. Open connections stay where they are."""
        self._ports = itertools.cycle([urlsplit(url).port or 80 for url in backends])

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        # If the backend fails, the client sees its connection close.
        with contextlib.suppress(OSError), socket.create_connection((HOST, next(self._ports))) as backend:
            _relay(request, backend)


def _relay(client: socket.socket, backend: socket.socket) -> None:
    """Copies bytes in both directions until either side closes."""
    with selectors.PollSelector() as selector:
        for source, sink in (client, backend), (backend, client):
            source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            selector.register(source, selectors.EVENT_READ, (source, sink))
        while True:
            for key, _ in selector.select():
                source, sink = key.data
                if not (data := source.recv(1 << 16)):
                    return
                sink.sendall(data)


@contextlib.contextmanager
def serving(backends: Sequence[str]) -> Iterator[Proxy]:
    with Proxy(backends) as proxy:
        threading.Thread(target=proxy.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
