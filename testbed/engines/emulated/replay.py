"""The clients of the shape `agents`. Each waits for its answer, and then for the recorded pause."""

import asyncio
import json
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import aiohttp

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
        self._url = f"{url}/v1/chat/completions"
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
            try:
                await self._send(client, prompt, turn)
            except aiohttp.ClientError as error:
                turn.error = f"{type(error).__name__}: {error}"
            turn.ended_s = self._now_s()

    async def _send(self, client: aiohttp.ClientSession, prompt: Prompt, turn: Turn) -> None:
        body = {
            "model": MODEL,
            "messages": prompt.messages,
            "max_tokens": prompt.output_tokens,
            "stream": True,
            "stream_options": {"include_usage": True},
        }
        headers = {name: value.format_map(vars(turn)) for name, value in self._headers.items()}
        async with client.post(self._url, json=body, headers=headers | {"x-request-id": turn.id}) as response:
            if not response.ok:
                turn.error = f"{response.status}: {await response.text(errors='replace'):.300}"
                return
            async for line in response.content:
                if not line.startswith(b"data: {"):
                    continue
                turn.first_s = turn.first_s or self._now_s()
                if b'"prompt_tokens"' in line and (usage := json.loads(line.removeprefix(b"data:")).get("usage")):
                    turn.prompt_tokens = usage["prompt_tokens"]
                    turn.cached_tokens = (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)
                    turn.output_tokens = usage["completion_tokens"]
        if turn.output_tokens != prompt.output_tokens:
            turn.error = "incomplete"

    def _now_s(self) -> float:
        return round(time.monotonic() - self._start, 3)
