"""Real vLLM with two data-parallel ranks behind `seam-agent --worker-urls`.

First turns go several at a time, so that load spreads them. Second turns go one at a
time, so the engine's per-rank counters show each one's rank and cached tokens. No two
conversations share a prefix: only the rank of the first turn can have it cached.
"""

import random
from dataclasses import dataclass
from functools import partial

import openai

from agents import NO_CHECKS
from client import Answer, ask, connect
from cluster import Cluster
from engines import BLOCK_TOKENS, Engine, start_aggregated
from figures import heading, row
from lib.processes import stop_all, wait_until
from load import Load
from prompts import Prompt, Request, conversations

RANKS = 2
CONVERSATIONS = 12
AT_ONCE = 4
OPENING_TOKENS = 7 * BLOCK_TOKENS
# For each rank. Less than half, since a faster rank gets more.
MIN_FIRST_TURNS = 2
QUERIES = "vllm:prefix_cache_queries_total"
HITS = "vllm:prefix_cache_hits_total"


@dataclass
class Turn:
    request_id: str
    rank: int
    prompt_tokens: int
    cached_tokens: int

    def is_hit(self) -> bool:
        return self.cached_tokens >= OPENING_TOKENS


def per_rank(engine: Engine, name: str) -> list[int]:
    return [int(engine.metric(name, rank)) for rank in range(RANKS)]


def chat(client: openai.OpenAI, *messages: str) -> Answer:
    answer = ask(client, Request(Prompt(True, messages), stream=len(messages) > 1))
    if answer.error:
        raise RuntimeError(f"{answer.request_id} failed: {answer.error}")
    return answer


def measure(client: openai.OpenAI, engine: Engine, *messages: str) -> Turn:
    queries, hits = per_rank(engine, QUERIES), per_rank(engine, HITS)
    answer = chat(client, *messages)

    def ranks_reached() -> list[int]:
        # A rank that seems slow also gets test prompts, which are much shorter.
        now = per_rank(engine, QUERIES)
        return [it for it in range(RANKS) if now[it] - queries[it] >= OPENING_TOKENS]

    wait_until(lambda: bool(ranks_reached()), 10, "vLLM counts the request")
    used, after = ranks_reached(), per_rank(engine, QUERIES)
    if len(used) != 1:
        raise RuntimeError(f"{answer.request_id} reached the ranks {used}")
    [rank] = used
    cached = int(engine.metric(HITS, rank)) - hits[rank]
    return Turn(answer.request_id, rank, after[rank] - queries[rank], cached)


def converse(url: str, engine: Engine, seed: int) -> tuple[list[int], list[Turn]]:
    """Sends all first turns, then all second turns in another order.

    Returns the number of first turns on each rank, and the second turns.
    """
    client = connect(url)
    follow_ups = dict(conversations(CONVERSATIONS, OPENING_TOKENS, seed))
    before = per_rank(engine, QUERIES)
    firsts = Load(partial(chat, client), follow_ups, AT_ONCE).wait(120)
    wait_until(engine.is_idle, 10, "vLLM counts the first turns")
    tokens = [b - a for a, b in zip(before, per_rank(engine, QUERIES), strict=True)]
    # All openings have the same length.
    spread = [round(CONVERSATIONS * count / max(1, sum(tokens))) for count in tokens]

    random.Random(0).shuffle(firsts)
    seconds = []
    for first in firsts:
        [opening] = first.request.prompt.messages
        turn = measure(client, engine, opening, first.text, follow_ups[opening])
        seconds.append(turn)
    return spread, seconds


def check_affinity(cluster: Cluster, engine: Engine) -> None:
    gateway = cluster.start_one_command([engine], *NO_CHECKS)
    [reported] = gateway.engines()
    states = [rank["state"] for rank in reported["ranks"]]
    row("ranks that seamctl engines reports as up", states.count("up"))
    if states != ["up"] * RANKS:
        raise RuntimeError(f"expected {RANKS} ranks that are up: {reported}")

    spread, turns = converse(gateway.url, engine, seed=1)
    hits = sum(turn.is_hit() for turn in turns)
    row("first turns, by rank", " + ".join(map(str, spread)))
    row("second turns that hit the cache of their rank", f"{hits} of {len(turns)}")
    row("  cached tokens, by rank", " + ".join(map(str, per_rank(engine, HITS))))
    row("  prompt tokens", sum(turn.prompt_tokens for turn in turns))
    if min(spread) < MIN_FIRST_TURNS:
        raise RuntimeError(f"first turns are not spread over the ranks: {spread}")
    if hits < len(turns):
        missed = [
            f"{turn}\n{gateway.explain(turn.request_id)}"
            for turn in turns
            if not turn.is_hit()
        ]
        raise RuntimeError("\n".join(["second turns missed the cache:", *missed]))
    stop_all([gateway.agent.process])


def check_baseline(cluster: Cluster, engine: Engine) -> None:
    """Round robin must miss, or the hits are not due to Seam's choice of rank."""
    gateway = cluster.start_one_command([engine], *NO_CHECKS, "--policy", "round_robin")
    _, turns = converse(gateway.url, engine, seed=2)
    hits = sum(turn.is_hit() for turn in turns)
    row("second turns that hit with --policy round_robin", f"{hits} of {len(turns)}")
    if hits == len(turns):
        raise RuntimeError("round robin hit the cache in every second turn")


def check(cluster: Cluster) -> None:
    heading(f"--data-parallel-size {RANKS}")
    engine = start_aggregated("data-parallel", RANKS, cluster.installed, cluster.state)
    cluster.processes.append(engine.process)
    row("healthy, after seconds", f"{cluster.wait_for(engine):.0f}")
    check_affinity(cluster, engine)
    check_baseline(cluster, engine)
