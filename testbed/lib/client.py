"""Sends a chat or a completion, streamed or not, and times its response. It never retries."""

import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError

from lib import sse
from lib.loopback import request

Json = Mapping[str, Any]

MAX_ERROR_CHARS = 300
# What a failed connection or a malformed response raises.
ERRORS = (OSError, HTTPException, ValueError, LookupError, TypeError, AttributeError)
WITH_USAGE: Json = {"stream_options": {"include_usage": True}}


@dataclass
class Response:
    """What has arrived so far. It does no I/O, so the blocking and the asynchronous client judge alike."""

    allowed_finishes: Sequence[str] = ("length", "stop")
    start: float = field(default_factory=time.monotonic)
    first_s: float | None = None
    """From `start` to the first token. In an unstreamed response, that arrives with the last."""
    last_s: float = 0
    """From `start` to the latest event, or to the failure."""
    status: int = 0
    retry_after: str | None = None
    text: str = ""
    finishes: list[str] = field(default_factory=list)
    usages: list[Json] = field(default_factory=list)
    ends_with_done: bool = False
    error: str = ""

    def add_line(self, line: bytes) -> None:
        if data := sse.data(line):
            self.ends_with_done = data == sse.DONE
            if not self.ends_with_done:
                self.add_json(data)

    def add_json(self, data: bytes) -> None:
        """Takes an event of a stream, or the body of an unstreamed response."""
        event = json.loads(data)
        if "choices" not in event or event.get("error") is not None:
            raise ValueError(f"the response has an error: {event}")
        self.last_s = time.monotonic() - self.start
        for choice in event["choices"]:
            self.text += _text(choice)
            if reason := choice.get("finish_reason"):
                self.finishes.append(reason)
        if self.first_s is None and (self.text or self.is_finished()):
            self.first_s = self.last_s
        if usage := event.get("usage"):
            self.usages.append(usage)

    def is_finished(self) -> bool:
        return bool(self.finishes) and self.finishes[-1] in self.allowed_finishes

    def end(self) -> None:
        if not self.is_finished():
            raise ValueError(f"the response ended with the finish reasons {self.finishes}")

    def fail(self, error: Exception) -> None:
        self.last_s = time.monotonic() - self.start
        self.error = describe(error)

    def tokens(self, kind: str) -> int:
        """The usage's count of "prompt", "cached" or "completion" tokens, or 0 if it has none."""
        usage = self.usages[-1] if self.usages else {}
        counts = {**usage, **(usage.get("prompt_tokens_details") or {})}
        return int(counts.get(f"{kind}_tokens") or 0)


def chat(model: str, prompt: str | Sequence[Json], max_tokens: int, stream: bool = True, **more: Any) -> Json:
    """The body of a chat. The prompt is a list of messages, or the text of one."""
    messages = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
    return {"model": model, "messages": messages, "max_tokens": max_tokens, "stream": stream, **more}


def route(body: Json) -> str:
    return "/v1/chat/completions" if "messages" in body else "/v1/completions"


def send(
    url: str, body: Json, headers: Json | None = None, timeout_s: float | None = None, into: Response | None = None
) -> Response:
    """Records a failure in the response's `error`. The timeout limits each silence, not the whole response."""
    response = into or Response()
    try:
        with request(url + route(body), body, headers, timeout_s) as reply:
            response.status = reply.status
            if body.get("stream"):
                for line in reply:
                    response.add_line(line)
            else:
                response.add_json(reply.read())
        response.end()
    except ERRORS as error:
        response.fail(error)
        if isinstance(error, HTTPError):
            response.status = error.code
            response.retry_after = error.headers["retry-after"]
    return response


def complete(url: str, body: Json, headers: Json | None = None, timeout_s: float | None = None) -> Response:
    """Like `send`, but raises `RuntimeError` unless the response runs to its `max_tokens`."""
    response = send(url, body, headers, timeout_s, Response(allowed_finishes=["length"]))
    if response.error:
        raise RuntimeError(f"a request to {url} failed: {response.error}")
    return response


def describe(error: Exception) -> str:
    """One short line, which is never empty."""
    text = str(error)
    if isinstance(error, HTTPError):
        try:
            text = f"status {error.code}: {error.read(MAX_ERROR_CHARS).decode(errors='replace')}"
        except (OSError, HTTPException):
            text = f"status {error.code}"
    return " ".join(text.split())[:MAX_ERROR_CHARS] or type(error).__name__


def _text(choice: Json) -> str:
    part = choice.get("delta") or choice.get("message") or choice
    return next(filter(None, map(part.get, ("content", "text", "reasoning", "reasoning_content"))), "")
