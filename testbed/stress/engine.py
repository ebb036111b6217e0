"""A fake vLLM with data-parallel ranks. It serves `/v1/completions` in the format of `seamctl mock-engine`."""

import asyncio
import json
import random
import time
from dataclasses import dataclass, field
from typing import Any

import tokens
from server import Peer, Request, Server

# Each rank's KV cache: about what an 80 GB GPU has left beside a model of 8 billion parameters.
CACHE_TOKENS = 524_288
CHECK_ID = "seam-trial-"


@dataclass
class Settings:
    model: str = "tiny"
    ranks: int = 8
    # The requests that a rank runs at once. Others wait inside it.
    slots: int = 256
    token_s: float = 0.5


class Generation:
    """One request. Its first token is sent when it starts, and one more in each step."""

    def __init__(self, request: Request, body: dict[str, Any], peer: Peer, place: str) -> None:
        self.peer = peer
        prompt, name = body["prompt"], request.headers.get("x-request-id", "")
        is_text = isinstance(prompt, str)
        self.prompt_tokens = tokens.count_tokens(prompt) if is_text else len(prompt)
        self._seed = tokens.first_id(prompt) if is_text else prompt[0]
        self._prompt_ids = None if is_text else prompt
        self._limit, self._sent = body.get("max_tokens", 16), 0
        self._is_stream, self._has_ids = body.get("stream"), body.get("return_token_ids")
        self._has_usage = body.get("stream_options", {}).get("include_usage")
        self._check = tokens.answer_check(prompt, self._limit) if name.startswith(CHECK_ID) else None
        self._fields = {
            "id": f"cmpl-{name}",
            "object": "text_completion",
            "model": body["model"],
            "system_fingerprint": place,
        }
        self._start = "data: " + json.dumps(self._fields, separators=(",", ":"))[:-1]
        if self._is_stream:
            peer.begin_stream()

    def step(self) -> bool:
        """Generates a token, and returns whether it was the last."""
        self._sent += 1
        is_last = self._sent >= self._limit or self._check is not None
        if self._is_stream and is_last:
            usage = f'{self._start},"choices":[],"usage":{json.dumps(self._usage())}}}\n\n' if self._has_usage else ""
            self.peer.end_stream(self._event('"length"') + usage + "data: [DONE]\n\n")
        elif self._is_stream:
            self.peer.send_chunk(self._event("null"))
        elif is_last:
            text = tokens.detokenize(tokens.output_ids(self._seed, self.prompt_tokens, self._limit))
            choice = {"index": 0, "text": text, "finish_reason": "length"}
            self.peer.respond(200, self._fields | {"choices": [choice], "usage": self._usage()})
        return is_last

    def _usage(self) -> dict[str, int]:
        prompt = self.prompt_tokens
        return {"prompt_tokens": prompt, "completion_tokens": self._sent, "total_tokens": prompt + self._sent}

    def _event(self, finish: str) -> str:
        [token] = tokens.output_ids(self._seed, self.prompt_tokens + self._sent - 1, 1)
        ids = f'"token_ids":[{token}],' if self._has_ids else ""
        if self._has_ids and self._sent == 1:
            prompt = self._prompt_ids or f"[{self._seed}{f',{tokens.FILLER_ID}' * (self.prompt_tokens - 1)}]"
            ids = f'"prompt_token_ids":{prompt},{ids}'
        text = self._check or f" {token}"
        return f'{self._start},"choices":[{{"index":0,"text":"{text}",{ids}"finish_reason":{finish}}}]}}\n\n'


@dataclass
class Rank:
    # Dictionaries, as sets that keep the order of arrival.
    running: dict[Generation, None] = field(default_factory=dict)
    waiting: dict[Generation, None] = field(default_factory=dict)
    prompt_tokens: int = 0
    output_tokens: int = 0
    output_s: float = 0

    def admit(self, slots: int) -> None:
        while self.waiting and len(self.running) < slots:
            generation = next(iter(self.waiting))
            del self.waiting[generation]
            self.prompt_tokens += generation.prompt_tokens
            if not generation.step():
                self.running[generation] = None

    def step(self, settings: Settings) -> None:
        self.output_tokens += len(self.running)
        self.output_s += len(self.running) * settings.token_s
        self.running = {generation: None for generation in self.running if not generation.step()}
        self.admit(settings.slots)

    def abort(self, generation: Generation) -> None:
        self.running.pop(generation, None)
        self.waiting.pop(generation, None)

    def metrics(self, number: int, model: str) -> str:
        values = {
            "num_requests_running": len(self.running),
            "num_requests_waiting": len(self.waiting),
            "kv_cache_usage_perc": min(1, sum(it.prompt_tokens for it in self.running) / CACHE_TOKENS),
            "prompt_tokens_total": self.prompt_tokens,
            "generation_tokens_total": self.output_tokens,
            "inter_token_latency_seconds_count": self.output_tokens,
            "inter_token_latency_seconds_sum": self.output_s,
        }
        labels = f'engine="{number}",model_name="{model}"'
        cache = f'block_size="16",enable_prefix_caching="True",engine="{number}",kv_cache_size_tokens="{CACHE_TOKENS}"'
        lines = [f"vllm:{name}{{{labels}}} {value}\n" for name, value in values.items()]
        return "".join(lines) + f"vllm:cache_config_info{{{cache}}} 1.0\n"


class Engine:
    def __init__(self, port: int, settings: Settings) -> None:
        self.port, self.settings = port, settings
        self.ranks = [Rank() for _ in range(settings.ranks)]
        self._server = Server(self._handle)
        self._started = time.time()

    async def start(self) -> None:
        await self._server.listen(self.port)
        self._steps = asyncio.create_task(self._step_forever())

    def kill(self) -> None:
        self._steps.cancel()
        self._server.kill()

    async def _step_forever(self) -> None:
        # Engines do not step in unison.
        await asyncio.sleep(random.random() * self.settings.token_s)
        while True:
            for rank in self.ranks:
                rank.step(self.settings)
            self._server.close_idle()
            await asyncio.sleep(self.settings.token_s)

    def _handle(self, request: Request, peer: Peer) -> None:
        model = self.settings.model
        match request.path:
            case "/v1/completions":
                self._complete(request, peer)
            case "/metrics":
                ranks = "".join(rank.metrics(number, model) for number, rank in enumerate(self.ranks))
                peer.respond(200, f"{ranks}process_start_time_seconds {self._started}\n")
            case "/health":
                peer.respond(200, "")
            case "/version":
                peer.respond(200, {"version": "0.32.0"})
            case "/v1/models":
                card = {"id": model, "root": model, "owned_by": "vllm", "max_model_len": CACHE_TOKENS}
                peer.respond(200, {"object": "list", "data": [card]})
            case "/detokenize":
                peer.respond(200, {"prompt": tokens.detokenize(json.loads(request.body)["tokens"])})
            case _:
                peer.respond(404, {"detail": "Not Found"})

    def _complete(self, request: Request, peer: Peer) -> None:
        body = json.loads(request.body)
        if body.get("model") != self.settings.model:
            peer.respond(404, {"error": {"message": "The model does not exist.", "code": 404}})
        elif body.get("temperature", 0) < 0:
            peer.respond(400, {"error": {"message": "temperature must be non-negative", "code": 400}})
        else:
            number = int(request.headers.get("x-data-parallel-rank", random.randrange(len(self.ranks))))
            rank, generation = self.ranks[number], Generation(request, body, peer, f"{self.port}/{number}")
            peer.on_close = lambda: rank.abort(generation)
            rank.waiting[generation] = None
            rank.admit(self.settings.slots)
