"""vLLM's HTTP API in front of some ranks of the fleet."""

import asyncio
import functools
import itertools
import json
from array import array
from collections.abc import Sequence
from typing import Any, cast

from fleet import BLOCK_TOKENS, KV_TOKENS, Fleet, Leg, Rank

MODEL = "m"
CHECK_PREFIX = "List: "
CHAT = "/v1/chat/completions"
MODEL_INFO = {"id": MODEL, "root": MODEL, "parent": None, "owned_by": "vllm", "max_model_len": 131072}
PAGES = {"/health": "", "/version": {"version": "0.32.0"}, "/v1/models": {"object": "list", "data": [MODEL_INFO]}}
Json = dict[str, Any]
compact = json.JSONEncoder(separators=(",", ":")).encode


@functools.lru_cache(1024)
def _histogram(name: str, label: str, bounds: Sequence[float], counts: Sequence[int], total: float) -> str:
    buckets = zip([*bounds, "+Inf"], itertools.accumulate(counts))
    lines = [f'vllm:{name}_bucket{{{label},le="{bound}"}} {count}' for bound, count in buckets]
    return "\n".join([*lines, f"vllm:{name}_count{{{label}}} {sum(counts)}", f"vllm:{name}_sum{{{label}}} {total}"])


def metrics(rank: Rank) -> str:
    label, (running, queued, fetching) = f'engine="{rank.number}",model_name="{MODEL}"', rank.gauges
    used = sum(leg.tokens - leg.todo + leg.made for leg in rank.running)
    used += sum(leg.tokens for leg in (*rank.fetching, *rank.fetched, *rank.held))
    values = {"num_requests_running": running, "num_requests_waiting": queued + fetching, **rank.counters}
    cache = f'block_size="{BLOCK_TOKENS}",enable_prefix_caching="{rank.has_prefix_cache}",kv_cache_size_tokens="{KV_TOKENS}"'
    histograms = {
        "inter_token_latency_seconds": rank.token_times,
        "nixl_xfer_time_seconds": rank.pull_times,
        "nixl_bytes_transferred": rank.pull_bytes,
    }
    lines = [
        *(f"vllm:{name}{{{label}}} {value}" for name, value in values.items()),
        f"vllm:kv_cache_usage_perc{{{label}}} {used / KV_TOKENS}",
        f'vllm:num_requests_waiting_by_reason{{{label},reason="capacity"}} {queued}',
        f'vllm:num_requests_waiting_by_reason{{{label},reason="deferred"}} {fetching}',
        f"vllm:cache_config_info{{{label},{cache}}} 1",
        *(_histogram(name, label, tuple(it.bounds), tuple(it.counts), it.sum) for name, it in histograms.items()),
    ]
    return "\n".join(lines) + "\n"


def _check_output(prompt: str) -> list[str]:
    """The rest of the list that the output check asks for."""
    if not prompt.startswith(CHECK_PREFIX):
        return []
    return prompt.partition(CHECK_PREFIX + prompt.rpartition(CHECK_PREFIX)[2])[2].split()[:16]


def _tokenize(prompt: str) -> list[int]:
    """A token's id is its four letters, so that the text can be restored."""
    return array("I", prompt.encode()[: len(prompt) // 4 * 4]).tolist()


def _prompt_of(body: Json) -> str:
    if "messages" in body:
        return "".join(message["content"] for message in body["messages"])
    return body["prompt"] if isinstance(body["prompt"], str) else array("I", body["prompt"]).tobytes().decode()


class Connection(asyncio.Protocol):
    def __init__(self, fleet: Fleet, ranks: list[Rank]) -> None:
        self.fleet, self.ranks, self.buffer = fleet, ranks, bytearray()
        self.leg: Leg | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def connection_lost(self, _: Exception | None) -> None:
        if self.leg and not self.fleet.is_stopped:
            self.leg.close()

    def data_received(self, data: bytes) -> None:
        self.buffer += data
        if (end := self.buffer.find(b"\r\n\r\n")) < 0:
            return
        first, *lines = self.buffer[:end].decode().lower().split("\r\n")
        headers, path = dict(line.split(": ", 1) for line in lines), first.split()[1]
        if len(self.buffer) < end + 4 + int(headers.get("content-length", 0)):
            return
        body, self.buffer = self.buffer[end + 4 :], bytearray()
        if path == "/metrics":
            self._reply_with_metrics()
        elif path in PAGES:
            self._reply(200, PAGES[path])
        elif path == "/tokenize" and self.fleet.scenario.document_tokens:
            tokens = _tokenize(_prompt_of(json.loads(body)))
            self._reply(200, {"count": len(tokens), "max_model_len": MODEL_INFO["max_model_len"], "tokens": tokens})
        elif path in (CHAT, "/v1/completions") and body:
            emptiest = min(self.ranks, key=lambda rank: len(rank.running) + len(rank.waiting))
            named = headers.get("x-data-parallel-rank")
            rank = self.ranks[int(named)] if named else emptiest
            self._generate(rank, json.loads(body), headers.get("x-request-id", ""), is_chat=path == CHAT)
        else:
            self._reply(404, {"detail": "Not Found"})

    def _reply_with_metrics(self) -> None:
        """A slow page shows the state at the time of the request."""
        page = "".join(map(metrics, self.ranks))
        if delay_s := self.fleet.scenario.metrics_s:
            asyncio.get_running_loop().call_later(delay_s, self._reply, 200, page)
        else:
            self._reply(200, page)

    def _reply(self, status: int, body: object) -> None:
        kind, text = ("text/plain", body) if isinstance(body, str) else ("application/json", compact(body))
        head = f"HTTP/1.1 {status} -\r\ncontent-type: {kind}\r\ncontent-length: {len(text)}\r\n\r\n"
        self.transport.write((head + text).encode())

    def _generate(self, rank: Rank, body: Json, request_id: str, *, is_chat: bool) -> None:
        kv, position = body.get("kv_transfer_params") or {}, len(self.fleet.log)
        source = self.fleet.log[int(kv["remote_request_id"])] if kv.get("do_remote_prefill") else None
        if body.get("model", MODEL) != MODEL:
            if source:
                source.rank.held.pop(source, None)
            return self._reply(404, {"error": {"message": f"The model `{body['model']}` does not exist.", "code": 404}})
        prompt = _prompt_of(body)
        words, sent = iter(_check_output(prompt)), 0
        is_streamed, wants_usage = body.get("stream"), (body.get("stream_options") or {}).get("include_usage")
        head = {"id": f"cmpl-{position}", "created": 1, "model": MODEL}

        def on_output(leg: Leg) -> None:
            nonlocal sent
            is_done = leg.made == leg.limit
            if self.transport.is_closing() or not (is_streamed or is_done):
                return
            text, sent = "".join(" " + next(words, "w") for _ in range(leg.made - sent)), leg.made
            content = {"delta" if is_streamed else "message": {"role": "assistant", "content": text}}
            choice = {
                "index": 0,
                **(content if is_chat else {"text": text}),
                "finish_reason": "length" if is_done else None,
            }
            event = {**head, "choices": [choice]}
            if not is_streamed:
                offer = _offer(leg, position, self.fleet.scenario.workers)
                return self._reply(200, {**event, "usage": _usage(leg), "kv_transfer_params": offer})
            data = f"data: {compact(event)}\n\n"
            if is_done and wants_usage:
                data += f"data: {compact({**head, 'choices': [], 'usage': _usage(leg)})}\n\n"
            data += "data: [DONE]\n\n" * is_done
            self.transport.write((f"{len(data):x}\r\n{data}\r\n" + "0\r\n\r\n" * is_done).encode())

        if is_streamed:
            self.transport.write(
                b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"
            )
        limit = body.get("max_completion_tokens") or body.get("max_tokens") or 16
        keeps_kv, salt = bool(kv.get("do_remote_decode")), body.get("cache_salt", "")
        is_test = "seam-trial-" in request_id and not is_chat and limit == 1 and not prompt.startswith(CHECK_PREFIX)
        self.leg = Leg(rank, prompt, limit, on_output, keeps_kv=keeps_kv, source=source, salt=salt, is_test=is_test)
        self.fleet.submit(self.leg)


def _usage(leg: Leg) -> Json:
    counts = {"prompt_tokens": leg.tokens, "total_tokens": leg.tokens + leg.made, "completion_tokens": leg.made}
    return {**counts, "prompt_tokens_details": {"cached_tokens": leg.tokens - leg.computed}}


def _offer(leg: Leg, position: int, workers: int) -> Json | None:
    if not leg.keeps_kv:
        return None
    return {
        "do_remote_prefill": True, "do_remote_decode": False, "remote_block_ids": [list(range(len(leg.blocks) + 1))],
        "remote_engine_id": leg.rank.name, "remote_request_id": str(position), "remote_num_tokens": leg.tokens,
        "remote_host": "127.0.0.1", "remote_port": 5600 + leg.rank.number, "tp_size": workers,
    }  # fmt: skip
