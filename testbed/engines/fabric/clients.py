"""Sends the load, and times each answer from when its request was due."""

import asyncio
import time
from collections.abc import Sequence

import aiohttp

from lib import async_client
from lib.client import Response, chat
from load import Request
from model import MODEL
from shapes import Shape


async def play(
    urls: Sequence[str], shape: Shape, requests: list[Request], zero: float, timeout_s: float
) -> list[Response]:
    """The routers take turns, as behind a load balancer. `zero` is when the fault begins."""
    timeout, connector = aiohttp.ClientTimeout(total=timeout_s), aiohttp.TCPConnector(limit=0, keepalive_timeout=2)
    async with aiohttp.ClientSession(timeout=timeout, connector=connector) as session:
        sends = (_send(session, urls[at % len(urls)], shape, at, it, zero + it.at) for at, it in enumerate(requests))
        return await asyncio.gather(*sends)


async def _send(
    session: aiohttp.ClientSession, url: str, shape: Shape, number: int, request: Request, due: float
) -> Response:
    await asyncio.sleep(due - time.monotonic())
    body = chat(MODEL, request.messages, shape.output_tokens, shape.is_streamed)
    headers = {"x-seam-workload": request.workload, "x-request-id": f"fabric-{number}"}
    response = await async_client.send(session, url, body, headers, Response(start=due))
    if not response.error and len(response.text.split()) != shape.output_tokens:
        response.error = "wrong length"
    return response
