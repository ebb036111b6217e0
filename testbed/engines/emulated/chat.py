"""Sends one chat request, and checks that its response is complete."""

import time
from dataclasses import dataclass

from lib import client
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


def send(url: str, request: Request, request_id: str) -> Outcome:
    options = dict(client.WITH_USAGE) if request.stream else {}
    if request.has_tools:
        options["tools"] = TOOLS
    body = client.chat(MODEL, request.prompt, request.max_tokens, request.stream, **options)
    response = client.send(url, body, {"x-request-id": request_id}, into=client.Response([request.finish_reason]))
    error = response.error or _defect(request, response)
    return Outcome(time.monotonic(), 0 if error else response.tokens("completion"), error)


def _defect(request: Request, response: client.Response) -> str | None:
    if request.stream and not response.ends_with_done:
        return "the stream ended without [DONE]"
    if response.finishes != [request.finish_reason]:
        return f"the finish reasons are {response.finishes}, not {request.finish_reason}"
    # Each token of timed_gpu.py is one word.
    tokens = len(response.text.split())
    usage = [it.get("completion_tokens") for it in response.usages]
    expected = range(1, request.max_tokens) if request.finish_reason == "abort" else [request.max_tokens]
    if tokens not in expected or usage != [tokens]:
        return f"the text has {tokens} of {request.max_tokens} tokens, and the usage says {usage}"
    return None
