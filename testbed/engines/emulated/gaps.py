"""Measures the longest silence in a stream of the scripted model, in bytes and in events."""

import json
import time
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from itertools import pairwise

import script
from lib import sse
from model import MODEL

# The gateway may add half a second. The rest is for a busy machine.
TOLERANCE_S = 1.5
# qwen3_coder holds an argument back until it is whole, unless it is a string.
PARAMETERS = {"type": "object", "properties": {"path": {"type": "string"}, "content": {"type": "array"}}}
FUNCTION = {"name": "write_file", "parameters": PARAMETERS}
CHAT = {"messages": [{"role": "user", "content": script.CALLS}], "max_tokens": 2000}
REQUESTS: dict[str, tuple[str, dict[str, object]]] = {
    "chat": ("/v1/chat/completions", {**CHAT, "tools": [{"type": "function", "function": FUNCTION}]}),
    "messages": ("/v1/messages", {**CHAT, "tools": [{"name": "write_file", "input_schema": PARAMETERS}]}),
    "responses": ("/v1/responses", {"input": script.CALLS, "tools": [{"type": "function", **FUNCTION}]}),
}


@dataclass(frozen=True)
class Gaps:
    no_byte_s: float
    no_event_s: float

    def exceed(self, direct: "Gaps") -> bool:
        return max(self.no_byte_s - direct.no_byte_s, self.no_event_s - direct.no_event_s) > TOLERANCE_S


def longest(url: str, route: str) -> Gaps:
    path, fields = REQUESTS[route]
    body = json.dumps({"model": MODEL, "stream": True, "temperature": 0, **fields})
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=120)) as connection:
        # On /v1/responses, only Codex gets its keep-alives as events.
        connection.request("POST", path, body, {"content-type": "application/json", "user-agent": "codex"})
        began, response = time.monotonic(), connection.getresponse()
        if response.status != 200:
            raise RuntimeError(f"{path}: status {response.status}: {response.read()!r}")
        lines = [(time.monotonic(), line) for line in response]

    def between(times: Iterable[float]) -> float:
        return round(max(after - before for before, after in pairwise([began, *times])), 1)

    return Gaps(between(at for at, _ in lines), between(at for at, line in lines if sse.data(line) is not None))
