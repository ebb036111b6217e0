"""Chats beside long documents: draws their requests, sends them, and counts the chats that meet their targets."""

import asyncio
import csv
import gzip
import json
import math
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path

import aiohttp  # type: ignore[import-not-found, unused-ignore]

from lib import async_client
from lib.client import Response
from lib.stats import quantile
from model import MODEL

# All times are stretched by this factor, so that two CPUs keep up. Results are given as an H100's.
STRETCH = 2.5
TTFT_TARGET_S, TPOT_TARGET_S = 0.45, 0.04
MAX_CHAT_TOKENS, MAX_DOCUMENT_TOKENS = 4_200, 30_000
# Chats that arrive earlier are not counted, because the routers have yet to measure the engines.
WARM_UP_S = 6
# The time that requests may take after the last has arrived.
TIMEOUT_S = 240
CHAT_TRACE, DOCUMENT_TRACE = "azure_conv_2023.csv.gz", "mooncake_conversation.jsonl.gz"


@dataclass
class Request:
    at_s: float
    workload: str
    tokens: int
    text: str
    first_s: float = math.inf
    token_s: float = math.inf
    error: str = ""
    is_cut_off: bool = False


def prompt_s(tokens: int) -> float:
    """The time of a prompt on an idle engine, as timed_gpu.py has it."""
    return 7e-3 + tokens * 38e-6 + tokens**2 / 2 * 1.2e-9


def read_lengths(traces: Path) -> dict[str, list[int]]:
    """The sorted prompt lengths of each class."""
    with gzip.open(traces / CHAT_TRACE, "rt") as rows:
        chats = [int(row["ContextTokens"]) for row in csv.DictReader(rows)]
    with gzip.open(traces / DOCUMENT_TRACE) as lines:
        documents = [json.loads(line)["input_length"] for line in lines]
    return {
        "interactive": sorted(tokens for tokens in chats if tokens <= MAX_CHAT_TOKENS),
        "batch": sorted(min(tokens, MAX_DOCUMENT_TOKENS) for tokens in documents),
    }


def draw(
    dice: random.Random, workload: str, lengths: Sequence[int], words: Sequence[str], seconds: int, engines: float
) -> list[Request]:
    """Poisson arrivals that keep this many engines busy. The lengths are even quantiles, so all seeds have one load."""
    mean_s = STRETCH * sum(map(prompt_s, lengths)) / len(lengths)
    count = round(seconds * engines / mean_s)
    requests = []
    for number in range(count):
        tokens = lengths[int((number + 0.5) / count * len(lengths))]
        text = "".join(dice.choices(words, k=tokens))
        requests.append(Request(dice.uniform(0, seconds), workload, tokens, text))
    return requests


async def send(
    requests: Sequence[Request],
    urls: Sequence[str],
    output_tokens: int,
    names_class: bool,
    cuts_batch: bool,
    has_priorities: bool,
) -> None:
    """Sends the requests to the URLs in turn. With `cuts_batch`, the documents end with the last chat."""

    async def send_one(request: Request, url: str) -> None:
        body = {"model": MODEL, "stream": True, "max_tokens": output_tokens}
        body["messages"] = [{"role": "user", "content": request.text}]
        if has_priorities:
            body["priority"] = 0 if request.workload == "interactive" else 1
        await asyncio.sleep(began + request.at_s - time.monotonic())
        headers = {"x-seam-workload": request.workload} if names_class else {}
        response = await async_client.send(session, url, body, headers, Response())
        request.error = response.error
        if response.first_s is not None and not response.error:
            request.first_s = response.first_s / STRETCH
            request.token_s = (response.last_s - response.first_s) / (output_tokens - 1) / STRETCH

    timeout = aiohttp.ClientTimeout(total=max(request.at_s for request in requests) + TIMEOUT_S)
    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    async with aiohttp.ClientSession(connector=connector, timeout=timeout, read_bufsize=2**22) as session:
        began = time.monotonic() + 0.5
        tasks = [(it, asyncio.create_task(send_one(it, url))) for it, url in zip(requests, cycle(urls))]
        await asyncio.gather(*(task for it, task in tasks if it.workload == "interactive" or not cuts_batch))
        for request, task in tasks:
            request.is_cut_off = task.cancel()
        await asyncio.wait([task for _, task in tasks])


def has_missed(chat: Request) -> bool:
    return chat.first_s > TTFT_TARGET_S or chat.token_s > TPOT_TARGET_S


def figures(requests: Sequence[Request]) -> dict[str, float]:
    chats = [it for it in requests if it.workload == "interactive" and it.at_s > WARM_UP_S]
    documents = [it for it in requests if it.workload == "batch" and not it.is_cut_off]
    longest = [it for it in documents if it.tokens > MAX_DOCUMENT_TOKENS / 1.5]
    all_figures = {
        "chats": len(chats),
        "all_missed": sum(has_missed(it) for it in requests if it.workload == "interactive"),
        "late": sum(it.first_s > TTFT_TARGET_S for it in chats),
        "slow": sum(it.token_s > TPOT_TARGET_S for it in chats),
        "missed": sum(map(has_missed, chats)),
        "chat_p50_s": round(quantile((it.first_s for it in chats), 0.5), 3),
        "chat_p99_s": round(quantile((it.first_s for it in chats), 0.99), 3),
        "batch_p95_s": round(quantile((it.first_s for it in documents), 0.95), 2),
        "longest_p95_s": round(quantile((it.first_s for it in longest), 0.95), 2),
        "failed": sum(bool(it.error) for it in requests),
    }
    # JSON has no NaN, which is the quantile of a class without requests.
    return {name: value for name, value in all_figures.items() if not math.isnan(value)}
