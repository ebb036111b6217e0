"""The requests of a heat: a part of Mooncake's conversation trace, or generated agent traffic."""

import functools
import gzip
import hashlib
import itertools
import json
import math
import random
import zlib
from dataclasses import dataclass
from pathlib import Path

from shapes import BLOCK_TOKENS, MODEL, TOKEN_BYTES

TRACE_NAME = "mooncake_conversation.jsonl.gz"
REQUESTS_PER_S = 15
PARTS = 3

# Prompts are this many times shorter than in the trace, and shorter ones than the minimum are padded.
SHRINK = 2
MIN_TOKENS = 1_100
TRACE_BLOCK_TOKENS = 512 // SHRINK

AGENTS = 60
SYSTEM_TOKENS = 8_000
TURNS = (4, 20)
TURN_GAP_S = (2.5, 5.5)
# Log-normal lengths, as (median, sigma, limit).
TOOL_RESULT_TOKENS = (800, 1.0, 8_000)
REPLY_TOKENS = (100, 0.7, 600)

Message = tuple[str, str]


@dataclass(frozen=True)
class Request:
    at_s: float
    # Roles and texts. The texts need no escaping in JSON.
    messages: tuple[Message, ...]
    output_tokens: int

    def body(self) -> bytes:
        messages = ",".join(f'{{"role":"{role}","content":"{text}"}}' for role, text in self.messages)
        return f'{{"model":"{MODEL}","stream":true,"max_tokens":{self.output_tokens},"messages":[{messages}]}}'.encode()

    def rendered(self) -> str:
        """The prompt after the mock engine's chat template."""
        return "".join(f"<|{role}|>{text}<|end|>" for role, text in self.messages) + "<|assistant|>"

    @functools.cached_property
    def prompt_tokens(self) -> int:
        return math.ceil(len(self.rendered()) / TOKEN_BYTES)


def words(seed: str, tokens: int) -> str:
    return hashlib.shake_128(seed.encode()).hexdigest(tokens * TOKEN_BYTES // 2).replace("0", " ")


def from_trace(path: Path, part: int, seconds: int) -> list[Request]:
    """The first requests of one third of the conversations, compressed into `seconds`.

    A conversation is identified by its first two blocks, because all may share the first. The trace's timestamps
    are coarse, so the requests of one timestamp are spread up to the next.
    """
    count = REQUESTS_PER_S * seconds
    with gzip.open(path, "rt") if path.suffix == ".gz" else path.open() as lines:
        kept = (row for row in map(json.loads, lines) if zlib.crc32(str(row["hash_ids"][:2]).encode()) % PARTS == part)
        rows = list(itertools.islice(kept, count))
    if len(rows) < count:
        raise SystemExit(f"part {part} of the trace has {len(rows)} requests, and --seconds {seconds} needs {count}")
    ticks = sorted({row["timestamp"] for row in rows})
    following, draw = dict(zip(ticks, [*ticks[1:], ticks[-1] + 1], strict=True)), random.Random(1)
    times = sorted(draw.uniform(row["timestamp"], following[row["timestamp"]]) - ticks[0] for row in rows)
    requests = []
    for number, (at, row) in enumerate(zip(times, rows, strict=True)):
        tokens = row["input_length"] // SHRINK
        shared = "".join(words(str(block), TRACE_BLOCK_TOKENS) for block in row["hash_ids"])
        text = shared[: tokens * TOKEN_BYTES] + words(f"own {number}", max(0, MIN_TOKENS - tokens))
        requests.append(Request(at * seconds / times[-1], (("user", text),), row["output_length"] or 1))
    return requests


def from_agents(seed: int, seconds: int) -> list[Request]:
    """Agents that share a system prompt. Each runs one task after another, and every turn resends its history."""
    system = ("system", words("system", SYSTEM_TOKENS))

    def length(draw: random.Random, median: int, sigma: float, limit: int) -> int:
        return min(limit, math.ceil(draw.lognormvariate(math.log(median), sigma)))

    requests = []
    for agent in range(AGENTS):
        draw = random.Random(f"{seed} {agent}")
        at, turns_left = draw.uniform(0, sum(TURN_GAP_S) / 2), 0
        history: tuple[Message, ...] = ()
        while at < seconds:
            if not turns_left:
                history, turns_left = (system,), draw.randint(*TURNS)
            history += (("user", words(f"result {agent} {at}", length(draw, *TOOL_RESULT_TOKENS))),)
            output_tokens = length(draw, *REPLY_TOKENS)
            requests.append(Request(at, history, output_tokens))
            history += (("assistant", words(f"reply {agent} {at}", output_tokens)),)
            at, turns_left = at + draw.uniform(*TURN_GAP_S), turns_left - 1
    return sorted(requests, key=lambda request: request.at_s)


def cacheable_tokens(requests: list[Request]) -> int:
    """The prompt tokens that one unbounded prefix cache would have had."""
    size, cached = BLOCK_TOKENS * TOKEN_BYTES, 0
    seen: set[int] = set()
    for request in requests:
        text, block = request.rendered(), 0
        for at in range(0, len(text) - size + 1, size):
            block = hash((block, text[at : at + size]))
            cached += BLOCK_TOKENS * (block in seen)
            seen.add(block)
    return cached
