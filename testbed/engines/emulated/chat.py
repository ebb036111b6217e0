"""Sends one chat request, and checks that its response is complete."""

import json
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterable
from dataclasses import dataclass
from http.client import HTTPException
from typing import Any

from lib.loopback import open_url
from model import MODEL

TOOLS = [{"type": "function", "function": {"name": "look", "parameters": {"type": "object", "properties": {}}}}]


@dataclass(frozen=True)
class Request:
    prompt: str
    max_tokens: int
    stream: bool
    finish_reason: str = "length"
    """The expected one. With "abort", the response must have some of its tokens, and otherwise all."""
    has_tools: bool = False


@dataclass(frozen=True)
class Outcome:
    ended_at: float
    tokens: int = 0
    error: str | None = None


def send(url: str, request: Request, request_id: str, has_begun: threading.Event | None = None) -> Outcome:
    """Sets `has_begun` at the first byte of the response's body."""
    body = {
        "model": MODEL,
        "messages": [{"role": "user", "content": request.prompt}],
        "max_tokens": request.max_tokens,
        "stream": request.stream,
    }
    if request.stream:
        body["stream_options"] = {"include_usage": True}
    if request.has_tools:
        body["tools"] = TOOLS
    headers = {"content-type": "application/json", "x-request-id": request_id}
    post = urllib.request.Request(f"{url}/v1/chat/completions", json.dumps(body).encode(), headers)
    try:
        with open_url(post) as reply:
            if has_begun and reply.peek(1):
                has_begun.set()
            tokens = _count_tokens(request, _read_events(reply) if request.stream else [json.load(reply)])
        return Outcome(time.monotonic(), tokens)
    except urllib.error.HTTPError as error:
        return Outcome(time.monotonic(), error=f"{error.code}: {error.read(300).decode(errors='replace')}")
    except (OSError, HTTPException, ValueError, LookupError) as error:
        return Outcome(time.monotonic(), error=f"{type(error).__name__}: {error}")


def _read_events(lines: Iterable[bytes]) -> list[Any]:
    data = [line.removeprefix(b"data:").strip() for line in lines if line.startswith(b"data:")]
    events = [json.loads(text) for text in data if text != b"[DONE]"]
    for event in events:
        if "error" in event:
            raise ValueError(f"the stream has an error event: {event['error']}")
    if data[-1:] != [b"[DONE]"]:
        raise ValueError("the stream ended without [DONE]")
    return events


def _count_tokens(request: Request, chunks: list[Any]) -> int:
    """Raises `ValueError` unless the finish reason, the text and the usage are as expected."""
    choices = [choice for chunk in chunks for choice in chunk["choices"]]
    reasons = [choice["finish_reason"] for choice in choices if choice.get("finish_reason")]
    if reasons != [request.finish_reason]:
        raise ValueError(f"the finish reasons are {reasons}, not {request.finish_reason}")
    # Each token of timed_gpu.py is one word.
    part = "delta" if request.stream else "message"
    tokens = len("".join(choice[part].get("content") or "" for choice in choices).split())
    usage = [chunk["usage"]["completion_tokens"] for chunk in chunks if chunk.get("usage")]
    expected = range(1, request.max_tokens) if request.finish_reason == "abort" else [request.max_tokens]
    if tokens not in expected or usage != [tokens]:
        raise ValueError(f"the text has {tokens} of {request.max_tokens} tokens, and the usage says {usage}")
    return tokens
