"""Sends the load, and times each answer."""

import asyncio
import json
import time
from collections.abc import Sequence
from dataclasses import dataclass

import aiohttp

from load import Request
from model import MODEL
from shapes import Shape


@dataclass
class Answer:
    """Times count from when the request was due. An unstreamed answer's first token arrives with its last."""

    first_s: float | None = None
    last_s: float | None = None
    error: str = ""


async def play(
    urls: Sequence[str], shape: Shape, requests: list[Request], zero: float, timeout_s: float
) -> list[Answer]:
    """The routers take turns, as behind a load balancer. `zero` is when the fault begins."""
    timeout, connector = aiohttp.ClientTimeout(total=timeout_s), aiohttp.TCPConnector(limit=0, keepalive_timeout=2)
    async with aiohttp.ClientSession(timeout=timeout, connector=connector) as session:
        sends = (_send(session, urls[at % len(urls)], shape, at, it, zero + it.at) for at, it in enumerate(requests))
        return await asyncio.gather(*sends)


async def _send(
    session: aiohttp.ClientSession, url: str, shape: Shape, number: int, request: Request, due: float
) -> Answer:
    await asyncio.sleep(due - time.monotonic())
    body = {"model": MODEL, "messages": request.messages, "max_tokens": shape.output_tokens}
    body["stream"] = shape.is_streamed
    headers = {"x-seam-workload": request.workload, "x-request-id": f"fabric-{number}"}
    answer, parts = Answer(), []

    def receive(data: bytes, field: str) -> None:
        if text := "".join(it[field].get("content") or "" for it in json.loads(data).get("choices", [])):
            parts.append(text)
            answer.last_s = time.monotonic() - due
            answer.first_s = answer.first_s or answer.last_s

    try:
        async with session.post(f"{url}/v1/chat/completions", json=body, headers=headers) as response:
            response.raise_for_status()
            if shape.is_streamed:
                async for line in response.content:
                    if line.startswith(b"data: {"):
                        receive(line[6:], "delta")
            else:
                receive(await response.read(), "message")
    except (aiohttp.ClientError, TimeoutError, ValueError) as error:
        answer.error = str(getattr(error, "status", type(error).__name__))
    if not answer.error and len("".join(parts).split()) != shape.output_tokens:
        answer.error = "wrong length"
    return answer
