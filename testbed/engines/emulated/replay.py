"""The clients of the shape `agents`. Each waits for its answer, and then for the recorded pause."""

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import aiohttp

from lib import async_client
from lib.client import WITH_USAGE, Response, chat
from model import MODEL
from recordings import Prompt


@dataclass
class Turn:
    """Times are since the start of the heat, and None for what had not happened by its end."""

    id: str
    agent: int
    conversation: str
    sent_s: float
    first_s: float | None = None
    ended_s: float | None = None
    prompt_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
    error: str = ""


class Replay:
    def __init__(self, url: str, headers: Mapping[str, str]) -> None:
        """The values of `headers` may have the fields `{agent}` and `{conversation}`."""
        self._url = url
        self._headers = headers
        self._start = time.monotonic()
        self._turns: list[Turn] = []

    async def run(self, agents: Sequence[Iterator[Prompt]], ramp_s: float, seconds: float) -> list[Turn]:
        connector = aiohttp.TCPConnector(limit=0, force_close=True)
        async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout()) as client:
            tasks = [
                asyncio.create_task(self._play(client, agent, prompts, ramp_s * agent / len(agents)))
                for agent, prompts in enumerate(agents)
            ]
            crashed, playing = await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_EXCEPTION)
            for task in playing:
                task.cancel()
            await asyncio.wait(tasks)
            for task in crashed:
                task.result()
        return self._turns

    async def _play(self, client: aiohttp.ClientSession, agent: int, prompts: Iterator[Prompt], start_s: float) -> None:
        await asyncio.sleep(start_s)
        for prompt in prompts:
            await asyncio.sleep(prompt.pause_s)
            turn = Turn(f"turn-{len(self._turns)}", agent, prompt.conversation, self._now_s())
            self._turns.append(turn)
            await self._send(client, prompt, turn)

    async def _send(self, client: aiohttp.ClientSession, prompt: Prompt, turn: Turn) -> None:
        body = chat(MODEL, prompt.messages, prompt.output_tokens, **WITH_USAGE)
        headers = {name: value.format_map(vars(turn)) for name, value in self._headers.items()}
        response = Response(start=self._start)
        try:
            await async_client.send(client, self._url, body, headers | {"x-request-id": turn.id}, response)
        finally:
            # A turn that the end of the heat cancels keeps its first token.
            turn.first_s = response.first_s and round(response.first_s, 3)
        turn.ended_s = self._now_s()
        turn.prompt_tokens = response.tokens("prompt")
        turn.cached_tokens = response.tokens("cached")
        turn.output_tokens = response.tokens("completion")
        turn.error = response.error or ("" if turn.output_tokens == prompt.output_tokens else "incomplete")

    def _now_s(self) -> float:
        return round(time.monotonic() - self._start, 3)
