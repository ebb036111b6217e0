"""HTTP to one agent, over TCP, TLS or a Unix socket.

`http.client` uses no proxies and follows no redirects, so the token is sent only to the
agent.
"""

import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from os import PathLike
from typing import Any
from urllib.parse import urlsplit

from ._errors import BadAnswer, Error, NoAnswer, Problem

File = str | PathLike[str]

# Size limit of a response or event. A decision takes about 1 KB per candidate.
MAX_BYTES = 64 << 20


class Endpoint:
    """An agent's address and credentials."""

    def __init__(self, url: str, token: str | None, ca: File | None) -> None:
        parts = urlsplit(url)
        if "@" in parts.netloc:
            raise ValueError("an agent's URL has no user or password: give a token")
        is_tcp = parts.scheme in ("http", "https") and parts.hostname
        is_unix = parts.scheme == "unix" and not parts.netloc and parts.path
        if not (is_tcp or is_unix):
            raise ValueError(
                f"{url!r} is not http://HOST:PORT, https://HOST:PORT or unix:///PATH"
            )
        # Reject it here, because http.client's error would reveal the token.
        if token and not (token.isascii() and token.isprintable()):
            raise ValueError("a token is one line of printable ASCII")
        self.url = url
        self._tls = _trusting(ca) if parts.scheme == "https" else None
        self._host = parts.hostname or ""
        self._port = parts.port or (443 if self._tls else 80)
        self._socket = parts.path if is_unix else None
        self._prefix = "" if is_unix else parts.path.rstrip("/")
        self._headers = {"authorization": f"Bearer {token}"} if token else {}

    def call(self, method: str, path: str, body: object, timeout_s: float) -> Any:
        """Sends a request and returns the JSON of a successful response."""
        with self.open(method, path, body, timeout_s) as answer:
            return self.parse(self._read(answer))

    @contextmanager
    def open(
        self, method: str, path: str, body: object, timeout_s: float
    ) -> Iterator[HTTPResponse]:
        """Sends a request and yields a successful response with its body unread."""
        headers, sent = self._headers, None
        if body is not None:
            headers = headers | {"content-type": "application/json"}
            sent = json.dumps(body, allow_nan=False).encode()
        with closing(self._connection(timeout_s)) as connection:
            try:
                connection.request(method, self._prefix + path, sent, headers)
                with connection.getresponse() as answer:
                    if answer.status != 200:
                        raise self._refusal(answer)
                    yield answer
            except (OSError, HTTPException) as error:
                raise NoAnswer(f"no answer from {self.url}: {error}") from error

    def parse(self, text: bytes) -> Any:
        try:
            return json.loads(text)
        except ValueError:
            raise BadAnswer(f"{self.url} sent no JSON: {text[:200]!r}") from None

    def _connection(self, timeout_s: float) -> HTTPConnection:
        if self._socket:
            return _UnixConnection(self._socket, timeout_s)
        if self._tls:
            return HTTPSConnection(
                self._host, self._port, timeout=timeout_s, context=self._tls
            )
        return HTTPConnection(self._host, self._port, timeout=timeout_s)

    def _read(self, answer: HTTPResponse) -> bytes:
        text = answer.read(MAX_BYTES + 1)
        if len(text) > MAX_BYTES:
            raise BadAnswer(f"{self.url} sent more than {MAX_BYTES} bytes")
        # A read with a limit does not fail if the connection closes early.
        if answer.length:
            raise NoAnswer(f"the answer from {self.url} broke off")
        return text

    def _refusal(self, answer: HTTPResponse) -> Error:
        text = self._read(answer)
        wait = answer.headers.get("retry-after", "")
        try:
            said = json.loads(text)
            return Problem(
                answer.status,
                said["type"],
                said["title"],
                said["detail"],
                said.get("field"),
                int(wait) if wait.isdecimal() else None,
            )
        except (ValueError, KeyError, TypeError):
            return BadAnswer(f"{self.url} answered {answer.status}: {text[:200]!r}")


class _UnixConnection(HTTPConnection):
    def __init__(self, path: str, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


def _trusting(ca: File | None) -> ssl.SSLContext:
    """Returns a TLS context that verifies certificate and host name, like seamctl."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    if ca is None:
        context.load_default_certs()
    else:
        # Read it here, because ssl's errors do not name the file.
        with open(ca, encoding="utf-8") as file:
            authorities = file.read()
        try:
            context.load_verify_locations(cadata=authorities)
        except (ssl.SSLError, ValueError, TypeError) as error:
            raise ValueError(f"{ca} holds no certificates in PEM") from error
    return context
