"""Clients of the gateway."""

import http.client
import json
import threading
import time
import uuid
from dataclasses import dataclass
from typing import Any

from cluster import TIMEOUT, ClusterTest, Instant, Namespace, ReadyTimes, wait_for

PORT = 7985
CLIENTS = 8
TRAFFIC_WITHIN = 3.0


class RequestError(OSError):
    """An error status, or an incomplete or wrong response."""


@dataclass(frozen=True)
class Response:
    sent: Instant
    # The pod that served it, or the prefill and the decode pod.
    engines: list[str]


def connect(host: str, port: int = PORT) -> http.client.HTTPConnection:
    return http.client.HTTPConnection(host, port, timeout=TIMEOUT / 2)


def get(host: str, path: str, port: int = PORT) -> str:
    connection = connect(host, port)
    try:
        connection.request("GET", path)
        return connection.getresponse().read().decode()
    finally:
        connection.close()


def get_json(host: str, path: str, port: int = PORT) -> Any:
    return json.loads(get(host, path, port))


def new_prompt() -> str:
    """A prompt that is in no cache, and long enough to be split."""
    return uuid.uuid4().hex + " word" * 400


def complete(
    connection: http.client.HTTPConnection, tokens: int = 20, headers: dict[str, str] | None = None, prompt: str = ""
) -> Response:
    """Streams one completion, by default of a new prompt."""
    body = {"prompt": prompt or new_prompt(), "max_tokens": tokens, "stream": True}
    sent = Instant.now()
    headers = {"content-type": "application/json", **(headers or {})}
    try:
        connection.request("POST", "/v1/completions", json.dumps(body), headers)
        response = connection.getresponse()
        text = response.read().decode()
    except http.client.HTTPException as error:
        raise RequestError(repr(error)) from error
    chunks = [json.loads(line[5:]) for line in text.splitlines() if line.startswith("data: {")]
    output = "".join(choice["text"] for chunk in chunks for choice in chunk.get("choices", []))
    # A mock's token has four bytes, and is in capitals if it was computed from the wrong KV cache.
    if response.status != 200 or len(output) != 4 * tokens or not output.islower() or "[DONE]" not in text:
        raise RequestError(f"{response.status} {text[-400:]!r}")
    return Response(sent, chunks[0]["system_fingerprint"].split(">"))


def complete_once(host: str, tokens: int = 20, port: int = PORT) -> Response:
    connection = connect(host, port)
    try:
        return complete(connection, tokens)
    finally:
        connection.close()


class Load:
    """Clients that keep their connections, do not check a socket before they reuse it, and never retry."""

    def __init__(self, host: str) -> None:
        self.responses: list[Response] = []
        self.failures: list[str] = []
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._client, args=[host, n]) for n in range(CLIENTS)]
        for thread in self._threads:
            thread.start()

    def _client(self, host: str, number: int) -> None:
        connection = connect(host)
        while not self._stop.is_set():
            try:
                # Different lengths keep the clients out of step.
                self.responses.append(complete(connection, tokens=12 + 3 * number))
            except (OSError, ValueError, KeyError) as error:
                self.failures.append(f"{time.strftime('%T')} {error!r}")
                connection.close()
                self._stop.wait(0.5)
        connection.close()

    def first_sent_to(self, pod: str) -> Instant:
        """Waits until a pod has served a request, and returns when the first one was sent."""
        return min(wait_for(f"traffic at {pod}", lambda: [r.sent for r in self.responses if pod in r.engines]))

    def await_fresh_responses(self) -> None:
        now = Instant.now()
        wait_for("responses", lambda: sum(response.sent > now for response in self.responses) >= 2 * CLIENTS)

    def stop(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()


def scale_up(test: ClusterTest, namespace: Namespace, deployment: str, replicas: int, load: Load) -> list[float]:
    """Returns each new pod's time from being ready to its first request, less the machine's CPU stalls."""
    before = {pod.name for pod in namespace.pods()}
    ready = ReadyTimes(namespace)
    try:
        namespace.kubectl("scale", f"deployment/{deployment}", f"--replicas={replicas}")
        added = {pod.name for pod in namespace.settle()} - before
        wait_for("the watch", lambda: added <= ready.times.keys())
    finally:
        ready.close()
    spans = [(ready.times[pod], load.first_sent_to(pod)) for pod in added]
    # A delay is negative if the pod's agent reported the engine before the kubelet did.
    delays = sorted((first.time - since.time, max(first.stalled - since.stalled, 0)) for since, first in spans)
    shown = ", ".join(f"{delay:.1f} s ({stalled:.1f} s short of CPU)" for delay, stalled in delays)
    test.note(f"from ready to the first request: {shown}")
    return [delay - stalled for delay, stalled in delays]
