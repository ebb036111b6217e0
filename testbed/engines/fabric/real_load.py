"""Sends a streamed completion to engines with a real model, and times its first token."""

import json
import random
import time
import urllib.request
from dataclasses import dataclass
from http.client import HTTPException

from lib.loopback import open_url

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


def message(model: str, tokens: int, request_id: str) -> tuple[bytes, dict[str, str]]:
    """The body and the headers of a request to `/v1/completions`."""
    prompt = " ".join([request_id, *random.Random(request_id).choices(WORDS.split(), k=tokens)])
    body = {"model": model, "prompt": prompt, "max_tokens": OUTPUT_TOKENS, "temperature": 0, "stream": True}
    return json.dumps(body).encode(), {"content-type": "application/json", "x-request-id": request_id}


def send(url: str, model: str, tokens: int, request: Request) -> None:
    post = urllib.request.Request(f"{url}/v1/completions", *message(model, tokens, request.id))
    began, is_finished = time.monotonic(), False
    try:
        with open_url(post, timeout=TIMEOUT_S) as response:
            for line in response:
                for choice in json.loads(line[6:]).get("choices", []) if line.startswith(b"data: {") else []:
                    request.first_s = request.first_s or round(time.monotonic() - began, 2)
                    is_finished |= choice.get("finish_reason") in ("length", "stop")
    except (OSError, HTTPException) as error:
        request.error = str(error)
    if not is_finished:
        request.error = request.error or "cut short"
