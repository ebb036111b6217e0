"""Mock engines with the routes that trainers use, and a launcher in a child process."""

import json
import multiprocessing
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing.process import BaseProcess
from typing import Any

import seam_orchestrator as seam
from agents import PATIENCE_S, wait_until

ANY_API_PORT = "--set=api.bind=127.0.0.1:0"
ABORTED = {"text": "so far", "meta_info": {"finish_reason": {"type": "abort"}}}


def send(
    url: str, method: str, path: str, body: object = None, key: str = ""
) -> HTTPConnection:
    connection = HTTPConnection(url.removeprefix("http://"), timeout=PATIENCE_S)
    data = None if body is None else json.dumps(body)
    headers = {"content-type": "application/json"}
    if key:
        headers["authorization"] = f"Bearer {key}"
    connection.request(method, path, data, headers)
    return connection


def receive(connection: HTTPConnection) -> Any:
    """The JSON or text of a response, which must be a success."""
    with closing(connection):
        response = connection.getresponse()
        text = response.read().decode()
    assert response.status < 300, f"{response.status}: {text}"
    return json.loads(text) if text.startswith(("{", "[")) else text


def call(url: str, method: str, path: str, body: object = None) -> Any:
    return receive(send(url, method, path, body))


def health(url: str) -> int | None:
    with suppress(ConnectionError), closing(send(url, "GET", "/health")) as connection:
        return connection.getresponse().status
    return None


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


@contextmanager
def launched(args: Any, method: str = "spawn") -> Iterator[tuple[str, BaseProcess]]:
    args.host, args.port, args.log_level = "127.0.0.1", free_port(), "warn"
    args.prometheus_host, args.prometheus_port = "127.0.0.1", 0
    context: Any = multiprocessing.get_context(method)
    process = context.Process(
        target=seam.launch_router, args=(args, ANY_API_PORT), daemon=True
    )
    process.start()
    url = f"http://127.0.0.1:{args.port}"
    try:
        wait_until(lambda: health(url) == 200 or not process.is_alive(), "it is up")
        yield url, process
    finally:
        process.terminate()
        process.join()


class Engine(ThreadingHTTPServer):
    """Adds SGLang's abort and SkyRL's route to a mock engine with eight slots."""

    request_queue_size = 128

    def __init__(self, kind: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.rollouts: set[socket.socket] = set()
        flags = f"--port 0 --kind {kind} --model m --max-seqs 8 --token-ms 200".split()
        self._mock = subprocess.Popen(
            ["seamctl", "mock-engine", *flags], stdout=subprocess.PIPE, text=True
        )
        assert self._mock.stdout
        self.mock_url = self._mock.stdout.readline().split()[-1]
        threading.Thread(target=self.serve_forever).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()
        with self._mock:
            self._mock.kill()


class _Handler(BaseHTTPRequestHandler):
    server: Engine

    def do_GET(self) -> None:
        self._forward(self.path, None)

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if self.path == "/abort_request":
            for rollout in list(self.server.rollouts):
                rollout.shutdown(socket.SHUT_RDWR)
            self._respond(200, b"")
        else:
            self._forward(self.path.replace("/skyrl/", "/inference/"), body)

    def _forward(self, path: str, body: object) -> None:
        with closing(send(self.server.mock_url, self.command, path, body)) as upstream:
            rollout = {upstream.sock} if path == "/generate" else set()
            self.server.rollouts |= rollout
            try:
                response = upstream.getresponse()
                status, data = response.status, response.read()
            except ConnectionError:
                status, data = 200, json.dumps(ABORTED).encode()
            self.server.rollouts -= rollout
        self._respond(status, data)

    def _respond(self, status: int, data: bytes) -> None:
        # A gateway that stops does not wait for its polls.
        with suppress(ConnectionError):
            self.send_response_only(status)
            self.send_header("content-type", "application/json")
            self.send_header("content-length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)
