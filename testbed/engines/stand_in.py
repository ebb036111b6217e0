"""An engine that computes nothing, and whose path from another one can be made slow.

    stand_in.py NAME PORT

It streams completions in vLLM's two legs and has the metrics that agents read. Real
engines on one machine share their memory, and have no path that could be slowed.
"""

import asyncio
import json
import sys

from aiohttp import web

from engines import MODEL
from loopback import HOST

PREFILL_S = 0.05
TOKEN_S = 0.02
FETCH_S = 0.04
SLOW_FETCH_S = 0.8
# Streams that it makes at once; others wait in it.
SESSIONS = 32
# A prompt is known by so many characters.
PREFIX = 1_000
BOUNDS = [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.2, 0.3, 0.5, 0.75, 1.0, 5.0]


class StandIn:
    def __init__(self, name: str) -> None:
        self.name = name
        self.slow_from: str | None = None
        self.running = 0
        self.tokens = 0
        self.sessions = asyncio.Semaphore(SESSIONS)
        self.cached: set[str] = set()
        self.fetches: list[float] = []

    async def complete(self, request: web.Request) -> web.StreamResponse:
        body = await request.json()
        handed = body.get("kv_transfer_params") or {}
        self.running += 1
        try:
            source = handed.get("remote_engine_id")
            if source:
                fetch_s = SLOW_FETCH_S if source == self.slow_from else FETCH_S
                await asyncio.sleep(fetch_s)
                self.fetches.append(fetch_s)
            else:
                await asyncio.sleep(PREFILL_S)
            if not handed.get("do_remote_decode"):
                async with self.sessions:
                    return await self.stream(request, body["max_tokens"], handed)
            self.tokens += 1
            handed = {"do_remote_prefill": True, "remote_engine_id": self.name}
            handed["hit"] = body["prompt"][:PREFIX] in self.cached
            self.cached.add(body["prompt"][:PREFIX])
            return web.json_response({"choices": [], "kv_transfer_params": handed})
        finally:
            self.running -= 1

    async def stream(
        self, request: web.Request, tokens: int, handed: dict[str, object]
    ) -> web.StreamResponse:
        reply = web.StreamResponse(headers={"content-type": "text/event-stream"})
        await reply.prepare(request)
        for left in reversed(range(tokens)):
            await asyncio.sleep(TOKEN_S)
            self.tokens += 1
            choice = {"text": " word", "finish_reason": None if left else "length"}
            way = f"{handed.get('remote_engine_id')}>{self.name}"
            event = {"way": way, "hit": handed.get("hit"), "choices": [choice]}
            await reply.write(f"data: {json.dumps(event)}\n\n".encode())
        await reply.write(b"data: [DONE]\n\n")
        return reply

    async def metrics(self, _: web.Request) -> web.Response:
        series = {
            "num_requests_running": self.running,
            "generation_tokens_total": self.tokens,
            "inter_token_latency_seconds_sum": self.tokens * TOKEN_S,
            "inter_token_latency_seconds_count": self.tokens,
            "nixl_xfer_time_seconds_sum": sum(self.fetches),
            "nixl_xfer_time_seconds_count": len(self.fetches),
        }
        for bound in BOUNDS:
            below = sum(took <= bound for took in self.fetches)
            series[f'nixl_xfer_time_seconds_bucket{{le="{bound}"}}'] = below
        lines = (f"vllm:{name} {value}\n" for name, value in series.items())
        return web.Response(text="".join(lines))

    async def models(self, _: web.Request) -> web.Response:
        return web.json_response({"data": [{"id": MODEL}]})

    async def slow(self, request: web.Request) -> web.Response:
        self.slow_from = (await request.json())["from"]
        return web.json_response({})


if __name__ == "__main__":
    engine, app = StandIn(sys.argv[1]), web.Application()
    app.router.add_get("/health", engine.models)
    app.router.add_get("/v1/models", engine.models)
    app.router.add_get("/metrics", engine.metrics)
    app.router.add_post("/v1/completions", engine.complete)
    app.router.add_post("/slow", engine.slow)
    web.run_app(app, host=HOST, port=int(sys.argv[2]))
