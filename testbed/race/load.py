"""Sends sessions of streamed chat requests, each from a thread of its own, and times the responses."""

import threading
import time
from typing import Any, NamedTuple

from lib import client
from servers import Server
from traffic import Session

MAX_SESSIONS = 4096
SILENCE_TIMEOUT_S = 600


class Outcome(NamedTuple):
    is_first_turn: bool
    response: client.Response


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
                response = send(router, model, messages, turn.output_tokens)
                outcomes.append(Outcome(len(messages) == 1, response))
                # A session goes on after a failure, so that both routers get the same number of requests.
                answer = "" if response.error else response.text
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


def send(router: Server, model: str, prompt: str | list[Any], output_tokens: int) -> client.Response:
    body = client.chat(model, prompt, output_tokens, ignore_eos=True, **client.WITH_USAGE)
    return client.send(router.url, body, router.headers, SILENCE_TIMEOUT_S)
