"""Our implementation of three published routing rules: `rules.py RULE PORT KV_TOKENS BLOCK_TOKENS URL...`.

It is not the code of their authors. With Q the uncached prompt tokens queued at an engine, U this prompt's uncached
tokens there, L its length and B the requests there:

- `lmetric` (arXiv 2603.15202) takes the least (Q + U) * (B + 1).
- `dynamo` (NVIDIA Dynamo's default) takes the least Q + U + the KV tokens of active requests, this one included.
- `llm-d` (its guides) keeps the engines with 80 % of L cached, unless there are none or their queue is 18 s longer, and
  then takes the least Q + U.

Each word of the race's prompts is one token, so it counts tokens exactly. It is given the size of the caches.
"""

import json
import sys
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field

from aiohttp import ClientSession, ClientTimeout, TCPConnector, web

from lib.loopback import HOST

# 18 s of an H100 at the peak prefill rate of timed_gpu.py. Dilation stretches both alike.
MAX_EXTRA_QUEUE_TOKENS = 18 / 38e-6


@dataclass
class Engine:
    url: str
    kv_tokens: int
    block_tokens: int
    queued_tokens: int = 0
    requests: int = 0
    last_chosen: int = 0
    active_blocks: Counter[int] = field(default_factory=Counter)
    cached_blocks: OrderedDict[int, None] = field(default_factory=OrderedDict)

    def uncached_tokens(self, blocks: list[int]) -> int:
        return self.block_tokens * sum(block not in self.cached_blocks for block in blocks)

    def remember(self, blocks: list[int]) -> None:
        for block in reversed(blocks):
            self.cached_blocks[block] = None
            self.cached_blocks.move_to_end(block)
        while len(self.cached_blocks) > self.kv_tokens // self.block_tokens:
            self.cached_blocks.popitem(last=False)

    def prefill_tokens(self, blocks: list[int]) -> int:
        """Q + U. The last block of a prompt is always computed."""
        return self.queued_tokens + self.uncached_tokens(blocks) + self.block_tokens


def lmetric(engines: list[Engine], blocks: list[int]) -> Engine:
    return min(engines, key=lambda it: it.prefill_tokens(blocks) * (it.requests + 1))


def dynamo(engines: list[Engine], blocks: list[int]) -> Engine:
    def active_tokens(engine: Engine) -> int:
        return engine.block_tokens * (len(engine.active_blocks) + sum(it not in engine.active_blocks for it in blocks))

    return min(engines, key=lambda it: it.prefill_tokens(blocks) + active_tokens(it))


def llm_d(engines: list[Engine], blocks: list[int]) -> Engine:
    longest_queue = min(it.queued_tokens for it in engines) + MAX_EXTRA_QUEUE_TOKENS
    sticky = [it for it in engines if it.uncached_tokens(blocks) <= 0.2 * it.block_tokens * len(blocks)]
    is_kept = any(it.queued_tokens <= longest_queue for it in sticky)
    return min(sticky if is_kept else engines, key=lambda it: it.prefill_tokens(blocks))


RULES = {"lmetric": lmetric, "dynamo": dynamo, "llm-d": llm_d}


def block_hashes(body: bytes, block_tokens: int) -> list[int]:
    tokens = [word for message in json.loads(body)["messages"] for word in message["content"].split()]
    hashes = [0]
    for end in range(block_tokens, len(tokens) + 1, block_tokens):
        hashes.append(hash((hashes[-1], *tokens[end - block_tokens : end])))
    return hashes[1:]


class Router:
    def __init__(self, rule: Callable[[list[Engine], list[int]], Engine], engines: list[Engine]) -> None:
        self.rule, self.engines, self.choices = rule, engines, 0

    async def connect(self, _: web.Application) -> AsyncIterator[None]:
        # Idle connections are closed before vLLM closes them, after 5 s.
        connector = TCPConnector(limit=0, keepalive_timeout=2)
        async with ClientSession(connector=connector, timeout=ClientTimeout()) as self.session:
            yield

    async def serve(self, request: web.Request) -> web.StreamResponse:
        body = await request.read()
        blocks = block_hashes(body, self.engines[0].block_tokens)
        # Ties go to the engine that was chosen longest ago.
        engine = self.rule(sorted(self.engines, key=lambda it: it.last_chosen), blocks)
        self.choices += 1
        queued = engine.uncached_tokens(blocks)
        engine.last_chosen = self.choices
        engine.queued_tokens += queued
        engine.requests += 1
        engine.active_blocks.update(blocks)
        engine.remember(blocks)
        try:
            headers = {"content-type": "application/json"}
            async with self.session.post(engine.url + request.path, data=body, headers=headers) as reply:
                response = web.StreamResponse(status=reply.status, headers={"content-type": reply.content_type})
                await response.prepare(request)
                async for chunk in reply.content.iter_any():
                    engine.queued_tokens, queued = engine.queued_tokens - queued, 0
                    await response.write(chunk)
                return response
        finally:
            engine.queued_tokens -= queued
            engine.requests -= 1
            engine.active_blocks -= Counter(blocks)


if __name__ == "__main__":
    name, port, kv_size, block_size, *urls = sys.argv[1:]
    router = Router(RULES[name], [Engine(url, int(kv_size), int(block_size)) for url in urls])
    app = web.Application(client_max_size=32 << 20)
    app.cleanup_ctx.append(router.connect)
    app.router.add_post("/v1/chat/completions", router.serve)
    web.run_app(app, host=HOST, port=int(port), print=None, access_log=None)
