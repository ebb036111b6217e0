"""Clients whose right answers are known, and engines that can be damaged."""

import itertools
import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import damage
from engines import HERE, Engine
from lib.loopback import post
from lib.processes import wait_until
from load import Load

TIMEOUT_S = 300
# With its answer, each is shorter than a block of the KV cache, so that no answer comes from before a fault.
PROMPTS = [
    f"{who} {what}"
    for who in ("The old sailor", "My neighbour", "A young doctor", "The president")
    for what in ("opened the door and", "said on Monday that", "walked along the river to", "was asked why the")
]
OUTPUT_TOKENS = 10
THINK_S = 0.25


@dataclass
class Answer:
    sent_at: float
    status: int
    is_right: bool


class Clients:
    def __init__(self, healthy: Engine, model: str) -> None:
        self._model = model
        self._expected = {prompt: self._ask(healthy.url, prompt)[1] for prompt in PROMPTS}

    def _ask(self, url: str, prompt: str) -> tuple[int, str | None]:
        body = {"model": self._model, "prompt": prompt, "max_tokens": OUTPUT_TOKENS, "temperature": 0}
        status, response = post(f"{url}/v1/completions", body, TIMEOUT_S)
        return status, response["choices"][0]["text"] if status == 200 else None

    @contextmanager
    def running(self, url: str, count: int = 2) -> Iterator[Load[str, Answer]]:
        def ask(prompt: str) -> Answer:
            time.sleep(THINK_S)
            sent_at = time.monotonic()
            status, text = self._ask(url, prompt)
            return Answer(sent_at, status, text == self._expected[prompt])

        load = Load(ask, itertools.cycle(PROMPTS), count)
        try:
            yield load
        finally:
            load.stop()
            load.wait(TIMEOUT_S)


class Damage:
    """The switch for the faults of one engine; see damage.py."""

    def __init__(self, name: str, state: Path, ranks: int = 1) -> None:
        self._file, self._ranks = state / f"{name}.damage", ranks
        self._file.write_text("{}")
        self.environment = {damage.VARIABLE: str(self._file), "PYTHONPATH": str(HERE), "VLLM_SERVER_DEV_MODE": "1"}

    def set(self, **fault: str | int) -> None:
        """Returns once the engine has this fault and no other."""
        text, draft = json.dumps(fault), self._file.with_suffix(".new")
        draft.write_text(text)
        draft.replace(self._file)
        receipts = [self._file.with_suffix(f".{rank}") for rank in range(self._ranks)]
        wait_until(lambda: all(it.exists() and it.read_text() == text for it in receipts), TIMEOUT_S, "a fault is set")
