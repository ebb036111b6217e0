"""Turns recordings of coding agents into prompts. They depend only on the seed, so every router gets the same ones."""

import gzip
import json
import random
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from model import words

TRACE = "weka_coding_agents.jsonl.gz"
BLOCK_TOKENS = 64
# All words have this length, with their space, so that text can be cut at a block without tokenizing it.
WORD_CHARS = 4
BLOCK_CHARS = BLOCK_TOKENS * WORD_CHARS
# Tools and system prompt, as far as all agents share them.
SHARED_BLOCKS = 160
MAX_PAUSE_S = 60


class Recorded(NamedTuple):
    pause_s: float
    kept_blocks: int
    added_blocks: int
    output_tokens: int
    calls_tool: bool


class Prompt(NamedTuple):
    conversation: str
    pause_s: float
    messages: list[dict[str, str]]
    output_tokens: int


class Recordings:
    def __init__(self, trace: Path, tokenizer: Path) -> None:
        with gzip.open(trace, "rt") as file:
            self._conversations = [[Recorded(*turn) for turn in json.loads(line)["turns"]] for line in file]
        self._words = [word for word in words(tokenizer) if len(word) == WORD_CHARS]
        self._system = {"role": "system", "content": self._text(random.Random(0), SHARED_BLOCKS)}

    def prompts(self, seed: int, agent: int) -> Iterator[Prompt]:
        """Starts at a random one of all recorded turns, and goes on with random conversations for ever."""
        rng = random.Random(f"{seed} {agent}")
        [turns] = rng.choices(self._conversations, [len(it) for it in self._conversations])
        yield from self._conversation(rng, turns[rng.randrange(len(turns)) :])
        while True:
            yield from self._conversation(rng, rng.choice(self._conversations))

    def _conversation(self, rng: random.Random, turns: list[Recorded]) -> Iterator[Prompt]:
        name = f"{rng.getrandbits(64):x}"
        texts: list[str] = []
        for turn in turns:
            pause_s = min(turn.pause_s, MAX_PAUSE_S) if texts else 0
            texts = list(_prefix(texts, (turn.kept_blocks - SHARED_BLOCKS) * BLOCK_CHARS))
            held_blocks = SHARED_BLOCKS + sum(map(len, texts)) // BLOCK_CHARS
            texts.append(self._text(rng, max(1, turn.kept_blocks + turn.added_blocks - held_blocks)))
            messages = [self._system, *({"role": "user", "content": text} for text in texts)]
            yield Prompt(name, pause_s, messages, max(1, turn.output_tokens))

    def _text(self, rng: random.Random, blocks: int) -> str:
        return "".join(rng.choices(self._words, k=blocks * BLOCK_TOKENS))


def _prefix(texts: list[str], chars: int) -> Iterator[str]:
    for text in texts:
        if chars <= 0:
            return
        yield text[:chars]
        chars -= len(text)
