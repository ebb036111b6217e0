"""Open-loop load: streamed completions with random arrival times."""

import asyncio
import json
import random
import time
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import aiohttp

from engines import MODEL

# Each is one token.
WORDS = ["government", "information", "development", "university", "environment"]
PROMPT_WORDS = 100
TIMEOUT_S = 120
# Sent before the clock starts, so that the engines have connected to each other.
WARM_UP = 4


@dataclass
class Answer:
    sent_s: float
    """Seconds since the round began."""
    took_s: float = 0
    """Total duration; the full timeout if the request failed."""
    first_s: float = 0
    """Time to first token; the full timeout if the request failed."""
    way: str = ""
    """`PREFILL>DECODE`, which mock engines report as their fingerprint."""
    error: str | None = None


async def play(
    url: str,
    seed: int,
    rate: float,
    seconds: float,
    tokens: int,
    fault: Callable[[], Awaitable[None]],
) -> list[Answer]:
    """The fault runs from half way until the end. A seed gives the same arrivals."""
    draw = random.Random(seed)
    arrivals = sorted(draw.uniform(0, seconds) for _ in range(round(rate * seconds)))

    async def half_way() -> None:
        await asyncio.sleep(seconds / 2)
        await fault()

    async with aiohttp.ClientSession(
        url,
        timeout=aiohttp.ClientTimeout(total=TIMEOUT_S),
        connector=aiohttp.TCPConnector(limit=0),
    ) as client:
        await asyncio.gather(*(ask(client, draw, tokens, 0) for _ in range(WARM_UP)))
        faulty = asyncio.create_task(half_way())
        answers = await asyncio.gather(*(ask(client, draw, tokens, at) for at in arrivals))
        if not faulty.cancel():
            faulty.result()
        return answers


async def ask(
    client: aiohttp.ClientSession, draw: random.Random, tokens: int, after_s: float
) -> Answer:
    # A unique first word avoids cache hits from another gateway's round.
    words = [uuid.uuid4().hex[:6], *draw.choices(WORDS, k=PROMPT_WORDS)]
    body = {
        "model": MODEL,
        "prompt": " ".join(words),
        "max_tokens": tokens,
        "ignore_eos": True,
        "temperature": 0,
        "stream": True,
    }
    await asyncio.sleep(after_s)
    answer, began = Answer(round(after_s, 3)), time.monotonic()
    try:
        async with client.post("/v1/completions", json=body) as reply:
            line = await reply.content.readline()
            # Seam sends empty lines as keep-alives while the first token is late.
            while line.isspace():
                line = await reply.content.readline()
            answer.first_s = round(time.monotonic() - began, 3)
            text = (line + await reply.content.read()).decode(errors="replace")
        if reply.status != 200 or '"length"' not in text:
            answer.error = f"{reply.status}: {text[-200:]}"
        else:
            first = text.partition("\n")[0].removeprefix("data:")
            answer.way = json.loads(first).get("system_fingerprint") or ""
    except (aiohttp.ClientError, TimeoutError) as error:
        answer.error = repr(error)
    answer.took_s = round(time.monotonic() - began, 3)
    if answer.error:
        answer.took_s = answer.first_s = TIMEOUT_S
    return answer
