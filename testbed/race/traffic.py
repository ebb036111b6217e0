"""The requests of a round: generated conversations, or a stretch of a trace in Mooncake's format."""

import gzip
import json
import math
import random
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import conversations

MAX_REQUESTS = 1_000_000
MAX_TOKENS = 1 << 24
BLOCK_TOKENS = 512
# With a space before it, each is one token in common tokenizers.
WORDS = ("air", "art", "bag", "bed", "box", "car", "cat", "cup", "day", "dog", "end", "eye", "ice", "job", "key", "law")


@dataclass(frozen=True)
class Turn:
    blocks: list[tuple[str, int]]
    """The name and the tokens of each part of the new message. Parts with the same name have the same text."""
    output_tokens: int
    pause_s: float = 0

    def text(self, salt: str) -> str:
        """Another salt gives other words with the same lengths and shared prefixes, which no cache has seen."""
        parts = (random.Random(f"{salt} {name}").choices(WORDS, k=tokens) for name, tokens in self.blocks)
        return " ".join(word for part in parts for word in part)


@dataclass(frozen=True)
class Session:
    start_s: float
    turns: list[Turn]


def generate(seed: int, rate: float, seconds: float, document_tokens: int) -> list[Session]:
    """The conversations of the race on emulated engines."""
    chat = replace(conversations.CHAT, requests_per_s=rate, seconds=seconds, document_tokens=document_tokens)
    sessions = []
    for number, conversation in enumerate(conversations.generate(chat, seed)):
        turns = [
            Turn([(f"{number}.{at}", turn.new_tokens)], turn.output_tokens, turn.pause_s)
            for at, turn in enumerate(conversation.turns)
        ]
        turns[0].blocks.insert(0, ("system", chat.system_tokens))
        sessions.append(Session(conversation.start_s, turns))
    return sessions


def read_trace(path: Path, rounds: int, seconds: float, speedup: float) -> list[list[Session]]:
    """Gives each round the next stretch of the trace. Raises `ValueError` if that is invalid or too short."""
    stretches: list[list[Session]] = []
    start_ms = previous_ms = -math.inf
    with gzip.open(path, "rt") if path.suffix == ".gz" else path.open() as lines:
        for number, line in enumerate(lines, 1):
            if not line.strip():
                continue
            try:
                row = json.loads(line)
                at_ms = previous_ms = _number(row, "timestamp", max(0, previous_ms), 1 << 53)
                turn = _turn(row, number)
            except ValueError as error:
                raise ValueError(f"line {number}: {error}") from error
            if at_ms - start_ms >= seconds * speedup * 1000:
                if len(stretches) == rounds:
                    break
                start_ms = at_ms
                stretches.append([])
            if number > MAX_REQUESTS:
                raise ValueError(f"the rounds have more than {MAX_REQUESTS:,} requests; lower --rounds or --seconds")
            stretches[-1].append(Session((at_ms - start_ms) / speedup / 1000, [turn]))
    if len(stretches) < rounds:
        raise ValueError(f"it lasts for {len(stretches)} of {rounds} rounds; lower --rounds, --seconds or --speedup")
    return stretches


def _turn(row: Any, line: int) -> Turn:
    tokens = max(1, int(_number(row, "input_length", 0, MAX_TOKENS)))
    output_tokens = max(1, int(_number(row, "output_length", 0, MAX_TOKENS)))
    match row.get("hash_ids", []):
        case list(ids):
            blocks = [(str(it), min(BLOCK_TOKENS, tokens - at)) for it, at in zip(ids, range(0, tokens, BLOCK_TOKENS))]
            return Turn([*blocks, (f"line {line}", tokens - sum(size for _, size in blocks))], output_tokens)
        case other:
            raise ValueError(f"hash_ids: found {other!r}, allowed a list")


def _number(row: Any, field: str, least: float, most: float) -> float:
    value = row.get(field) if isinstance(row, dict) else None
    if isinstance(value, (int, float)) and least <= value <= most:
        return value
    raise ValueError(f"{field}: found {value!r}, allowed {least} to {most}")
