"""Sends sessions of streamed chat requests, each from a thread of its own, and times the responses."""

import json
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass
from http.client import HTTPException
from typing import Any

from servers import Server, describe
from traffic import Session

MAX_SESSIONS = 4096
SILENCE_TIMEOUT_S = 600


@dataclass
class Outcome:
    is_first_turn: bool
    first_ms: float | None = None
    whole_ms: float = 0
    output_tokens: int = 0
    error: str | None = None


def play(router: Server, model: str, sessions: list[Session], salt: str) -> tuple[list[Outcome], float]:
    """Returns every request's outcome, and the seconds by which the latest session missed its start."""
    outcomes: list[Outcome] = []
    permits = threading.Semaphore(MAX_SESSIONS)

    def converse(session: Session) -> None:
        messages: list[Any] = []
        try:
            for turn in session.turns:
                time.sleep(turn.pause_s)
                messages.append({"role": "user", "content": turn.text(salt)})
                outcome, answer = send(router, model, messages, turn.output_tokens)
                outcomes.append(outcome)
                # A session goes on after a failure, so that both routers get the same number of requests.
                messages.append({"role": "assistant", "content": answer or "Go on."})
        finally:
            permits.release()

    start = time.monotonic()
    late_s = 0.0
    for session in sessions:
        time.sleep(max(0, start + session.start_s - time.monotonic()))
        permits.acquire()
        # Daemon threads let Ctrl-C end the load at once.
        threading.Thread(target=converse, args=[session], daemon=True).start()
        late_s = max(late_s, time.monotonic() - start - session.start_s)
    for _ in range(MAX_SESSIONS):
        permits.acquire()
    return outcomes, late_s


def send(router: Server, model: str, messages: list[Any], output_tokens: int) -> tuple[Outcome, str]:
    """Returns the outcome and the answer's text."""
    body = {
        "model": model,
        "messages": messages,
        "max_tokens": output_tokens,
        "ignore_eos": True,
        "stream": True,
        "stream_options": {"include_usage": True},
    }
    outcome = Outcome(is_first_turn=len(messages) == 1)
    start = time.monotonic()
    try:
        with router.open("/v1/chat/completions", body, SILENCE_TIMEOUT_S) as response:
            return outcome, read_stream(response, start, outcome)
    except (OSError, HTTPException, ValueError, LookupError, TypeError, AttributeError) as error:
        outcome.error = describe(error)
        return outcome, ""


def read_stream(lines: Iterable[bytes], start: float, outcome: Outcome) -> str:
    """Records times and tokens in `outcome`, and returns the text. Raises `ValueError` unless it is complete."""
    texts = []
    finish_reason = None
    for line in lines:
        if not line.startswith(b"data:") or line[5:].strip() == b"[DONE]":
            continue
        event = json.loads(line[5:])
        if "choices" not in event:
            raise ValueError(f"the stream has an error event: {event}")
        outcome.whole_ms = round(1000 * (time.monotonic() - start), 2)
        for choice in event["choices"]:
            finish_reason = choice.get("finish_reason") or finish_reason
            delta = choice.get("delta") or {}
            if text := delta.get("content") or delta.get("reasoning") or delta.get("reasoning_content"):
                texts.append(text)
            if outcome.first_ms is None and (text or finish_reason):
                outcome.first_ms = outcome.whole_ms
        if usage := event.get("usage"):
            outcome.output_tokens = usage["completion_tokens"]
    if finish_reason not in ("length", "stop"):
        raise ValueError(f"the stream ended with the finish reason {finish_reason}")
    return "".join(texts)
