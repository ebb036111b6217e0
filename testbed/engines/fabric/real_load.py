"""Sends a streamed completion to engines with a real model, and times its first token."""

import random
from dataclasses import dataclass

from lib import client

# Each is one token for both models.
WORDS = "air art book city day door fire food game hand home king land light line map moon road sea ship star tree"
OUTPUT_TOKENS = 2
TIMEOUT_S = 60


@dataclass
class Request:
    id: str
    """It is also the start of the prompt, so that either engine's log has it."""
    phase: str
    at: float
    first_s: float | None = None
    error: str = ""
    route: str = ""


def message(model: str, tokens: int, request_id: str) -> tuple[client.Json, dict[str, str]]:
    """The body and the headers of a request to `/v1/completions`."""
    prompt = " ".join([request_id, *random.Random(request_id).choices(WORDS.split(), k=tokens)])
    body = {"model": model, "prompt": prompt, "max_tokens": OUTPUT_TOKENS, "temperature": 0, "stream": True}
    return body, {"content-type": "application/json", "x-request-id": request_id}


def send(url: str, model: str, tokens: int, request: Request) -> None:
    response = client.send(url, *message(model, tokens, request.id), TIMEOUT_S)
    request.first_s = response.first_s and round(response.first_s, 2)
    request.error = response.error
