"""Sends an incident's requests to one router, and records what becomes of each."""

import asyncio
import random
import re
from dataclasses import dataclass
from typing import Literal

from fronts import TENANT_HEADER, Front
from incident import TRAFFIC_END_S, Request, adapter_name, model_name
from wire import Exchange

TOKEN_BYTES = 4
CONTENT = re.compile(rb'"content": ?"([^"]*)"')
MESSAGE = re.compile(rb'"message": ?"((?:[^"\\]|\\.)*)"')

Ending = Literal["served", "failed", "left", "unanswered"]


@dataclass(frozen=True)
class Outcome:
    ending: Ending
    seconds: float
    has_output: bool
    is_wrong: bool
    error: str | None


async def play(front: Front) -> dict[int, Outcome]:
    """Returns the outcomes of the requests that were sent, by their index."""
    rig, requests = front.rig, front.incident.requests
    outcomes = {}

    async def converse(index: int) -> None:
        time_s = requests[index].at_us / 1e6
        while time_s < TRAFFIC_END_S:
            await rig.sleep_until(time_s)
            outcomes[index] = await _send(front, requests[index])
            index += 1
            if index == len(requests) or not requests[index].is_later_turn:
                return
            time_s = rig.now_s() + requests[index].at_us / 1e6

    async with asyncio.TaskGroup() as group:
        for index, request in enumerate(requests):
            if not request.is_later_turn:
                group.create_task(converse(index))
    return outcomes


def _body(request: Request, server: str) -> dict[str, object]:
    model, adapter = model_name(request.pool), adapter_name(request.pool)
    if request.is_for_adapter:
        model = f"{model}:{adapter}" if server == "sglang" else adapter
    # A longer prompt of the same conversation extends a shorter one.
    prompt = random.Random(request.conversation).randbytes(request.prompt * TOKEN_BYTES // 2).hex()
    return {
        "model": model,
        "messages": [{"role": "user", "content": prompt}],
        "max_tokens": request.output,
        "stream": request.is_streamed,
        **({"temperature": -1} if request.defect == "invalid" else {}),
    }


async def _send(front: Front, request: Request) -> Outcome:
    chat = _body(request, front.incident.pools[request.pool].server)
    sent_s, exchange = front.rig.now_s(), Exchange()
    headers = {TENANT_HEADER: f"client-{request.client}", **({"x-seam-workload": "batch"} if request.is_batch else {})}
    remaining_s = TRAFFIC_END_S + front.rig.options.tail_s - sent_s
    patience_s = remaining_s if request.leaves_after_us is None else request.leaves_after_us / 1e6
    ending: Ending = "served"
    try:
        async with asyncio.timeout(min(patience_s, remaining_s)):
            await exchange.send(front.pick_port(request), "POST /v1/chat/completions", chat, headers)
    except TimeoutError:
        ending = "unanswered" if request.leaves_after_us is None else "left"
    status, body = exchange.response()
    text = b"".join(CONTENT.findall(body))
    error = _find_error(request, status, body, text) if ending == "served" else None
    return Outcome("failed" if error else ending, front.rig.now_s() - sent_s, bool(text), b"!!!!" in text, error)


def _find_error(request: Request, status: int, body: bytes, text: bytes) -> str | None:
    if message := MESSAGE.search(body):
        # Without its numbers, so that like errors are counted together.
        return f"{status}: " + re.sub(r"\d+", "#", message[1].decode(errors="replace"))
    if status != 200:
        return str(status or "the connection failed")
    if not body.rstrip().endswith(b"[DONE]" if request.is_streamed else b"}"):
        return "the response was cut"
    return None if len(text) == request.output * TOKEN_BYTES else "the response has the wrong number of tokens"
