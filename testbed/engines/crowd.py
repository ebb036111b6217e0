"""Streams through Seam to two prefill and two decode engines, all mocks.

overload  batch requests temporarily raise the load to four times engine capacity
gateways  conversations go through three gateways in turn, and one is killed
"""

import argparse
import asyncio
import itertools
import random
import re
import resource
import signal
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from cluster import MOCKS, Cluster, running
from engines import MOCK_SEQS, MOCK_TOKEN_S, MODEL
from lib.stats import quantile

TOKENS = 150
# Engine capacity, in requests per second.
CAPACITY = 2 * MOCK_SEQS / (TOKENS * MOCK_TOKEN_S)
# Each class's share of that capacity before and after an overload.
USUAL = 0.25
CALM_S = 15
SETTLES_S = 5
# Conversations started per second, and the turns of each, a second apart.
CONVERSATIONS = 6
TURNS = 4


@dataclass
class Outcome:
    sent_s: float
    status: int = 0
    """0 if the stream broke, or if a rejection had no Retry-After header."""
    first_s: float = 0
    hit: bool = False


class Clients:
    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session
        self._began = time.monotonic()

    async def ask(
        self, url: str, at_s: float, topic: float, workload: str, tokens: int
    ) -> Outcome:
        await asyncio.sleep(self._began + at_s - time.monotonic())
        prompt = f"{topic} " + "word " * 300
        body = {"model": MODEL, "prompt": prompt, "max_tokens": tokens, "stream": True}
        body["stream_options"] = {"include_usage": True}
        seen, sent = Outcome(at_s), time.monotonic()
        headers = {"x-seam-workload": workload}
        try:
            async with self._session.post(
                f"{url}/v1/completions", json=body, headers=headers
            ) as reply:
                # Seam sends empty lines as keep-alives while the first token is late.
                while (await reply.content.readline()).isspace():
                    pass
                seen.first_s = time.monotonic() - sent
                rest = await reply.read()
                if b"[DONE]" in rest or "retry-after" in reply.headers:
                    seen.status = reply.status
                    seen.hit = re.search(rb'"cached_tokens": ?[1-9]', rest) is not None
        except (aiohttp.ClientError, TimeoutError):
            seen.status = 0
        return seen


def arrivals(seed: int, rate: float, since_s: float, seconds: float) -> list[float]:
    draw = random.Random(seed)
    return [since_s + draw.uniform(0, seconds) for _ in range(round(rate * seconds))]


async def overload(cluster: Cluster, clients: Clients, seconds: int) -> bool:
    over_s = CALM_S + seconds
    end_s = over_s + SETTLES_S + CALM_S
    flood = arrivals(2, (4 - 2 * USUAL) * CAPACITY, CALM_S, seconds)
    classes = {
        "interactive": arrivals(0, USUAL * CAPACITY, 0, end_s),
        "batch": arrivals(1, USUAL * CAPACITY, 0, end_s) + flood,
    }
    asked = {
        name: asyncio.gather(
            *(clients.ask(cluster.gateway, at, at, name, TOKENS) for at in times)
        )
        for name, times in classes.items()
    }
    seen = {name: await answers for name, answers in asked.items()}
    spans = {
        "before": (0, CALM_S),
        "during": (CALM_S, over_s),
        f"from {SETTLES_S} s after": (over_s + SETTLES_S, end_s),
    }
    print("| class | sent | statuses | first token or refusal, p50 / p99 in s |")
    print("| --- | --- | --- | --- |")
    for name, (span, (since, until)) in itertools.product(seen, spans.items()):
        some = [one for one in seen[name] if since <= one.sent_s < until]
        times = [one.first_s for one in some]
        p50, p99 = quantile(times, 0.5), quantile(times, 0.99)
        statuses = dict(Counter(one.status for one in some))
        print(f"| {name} | {span} | {statuses} | {p50:.2f} / {p99:.2f} |")
    is_served = all(one.status == 200 for one in seen["interactive"])
    return is_served and all(one.status for one in seen["batch"])


async def gateways(cluster: Cluster, clients: Clients, seconds: int) -> bool:
    urls = [gateway.url for gateway in cluster.gateways]
    retries: list[Outcome] = []

    async def turn(begin_s: float, number: int) -> Outcome:
        at = random.Random(begin_s).randrange(len(urls)) + number
        what = begin_s + number, begin_s, "interactive", 10
        seen = await clients.ask(urls[at % len(urls)], *what)
        if seen.status != 200:
            seen = await clients.ask(urls[(at + 1) % len(urls)], *what)
            retries.append(seen)
        return seen

    turns = list(
        itertools.product(arrivals(0, CONVERSATIONS, 0, 2 * seconds), range(TURNS))
    )
    asked = asyncio.gather(*itertools.starmap(turn, turns))
    await asyncio.sleep(seconds)
    cluster.gateways[0].agent.process.send_signal(signal.SIGKILL)
    later = [one for one, (_, number) in zip(await asked, turns, strict=True) if number]
    for name, is_after in ("before", False), ("after", True):
        hits = [one.hit for one in later if (one.sent_s >= seconds) == is_after]
        print(f"{name}: {sum(hits)} of {len(hits)} later turns found their cache")
    served = sum(one.status == 200 for one in retries)
    print(f"{served} of {len(retries)} retries at the next gateway were answered")
    return 0 < served == len(retries)


async def play(cluster: Cluster, what: str, seconds: int) -> bool:
    async with aiohttp.ClientSession(
        timeout=aiohttp.ClientTimeout(total=90), connector=aiohttp.TCPConnector(limit=0)
    ) as session:
        scene = overload if what == "overload" else gateways
        return await scene(cluster, Clients(session), seconds)


def main() -> None:
    parser = argparse.ArgumentParser(
        "crowd", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("what", choices=["overload", "gateways"])
    add(
        "--seconds",
        type=int,
        default=60,
        help="of the overload, or until the kill (60)",
    )
    add("--installed", type=Path, help=argparse.SUPPRESS)
    add("--programs", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not 5 <= args.seconds <= 600:
        parser.error(f"--seconds: found {args.seconds}, allowed 5 to 600")
    # Thousands of requests queue, each on its own connection.
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with running(args.installed, args.programs, MOCKS) as cluster:
        cluster.more["decode"] = f"[decode]\nmax_sessions = {MOCK_SEQS}"
        cluster.start_engines()
        cluster.start_agents(gateways=3 if args.what == "gateways" else 1)
        if not asyncio.run(play(cluster, args.what, args.seconds)):
            raise RuntimeError("a required request got no response")


if __name__ == "__main__":
    main()
