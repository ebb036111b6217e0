"""Compares Seam and vllm-router on conversations, with two aggregated vLLM engines.

All conversations share a system prompt and have several turns. Cache hits come from the
engines' own counters. Each gateway gets conversations of the same lengths but with
different words, so that none hits cache entries left by another.
"""

import argparse
import random
import time
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import fmean

import openai
from openai.types.chat import ChatCompletionMessageParam

import gateways
from client import connect
from cluster import Cluster, running
from engines import MODEL, start_aggregated
from lib.processes import stop_all, wait_until
from load import Load
from prompts import MAX_TOKENS, WORDS
from ranks import HITS, QUERIES

# Three experiments: "seam-sticky" values cached prefixes more, "seam-spread" values
# small batches more, and "seam-one" is given only one of the engines.
SEAM_FLAGS = {
    "seam": [],
    "seam-sticky": ["--set", "gateway.cost.cache=100"],
    "seam-spread": ["--set", "gateway.cost.batch=500ms"],
    "seam-one": [],
}
GATEWAYS = [*SEAM_FLAGS, "cache_aware", "round_robin"]
CONVERSATIONS, AT_ONCE, TURNS = 12, 3, 4
# In tokens. The model's context has 1,024.
SYSTEM, OPENING, FOLLOW_UP = 192, (64, 384), (16, 64)
ROUND_LIMIT_S = 600


@dataclass
class Tally:
    queried: float = 0
    hit: float = 0
    queried_on_busiest: float = 0
    first_s: list[float] = field(default_factory=list)
    whole_s: list[float] = field(default_factory=list)


def words(seed: str, count: int) -> str:
    return " ".join(random.Random(seed).choices(WORDS.split(), k=count))


def converse(
    client: openai.OpenAI, tally: Tally, salt: str, round_: int, number: int
) -> None:
    lengths = random.Random(f"{round_} {number}")
    messages: list[ChatCompletionMessageParam] = [
        {"role": "system", "content": words(f"{salt} {round_}", SYSTEM)}
    ]
    for turn in range(TURNS):
        count = lengths.randint(*(FOLLOW_UP if turn else OPENING))
        message = words(f"{salt} {round_} {number} {turn}", count)
        messages.append({"role": "user", "content": message})
        began, times, text = time.monotonic(), [], ""
        with client.chat.completions.create(
            model=MODEL,
            messages=messages,
            max_tokens=MAX_TOKENS,
            temperature=0,
            stream=True,
        ) as stream:
            for event in stream:
                times.append(time.monotonic() - began)
                text += "".join(choice.delta.content or "" for choice in event.choices)
        tally.first_s.append(times[0])
        tally.whole_s.append(times[-1])
        messages.append({"role": "assistant", "content": text})


def play(cluster: Cluster, url: str, tally: Tally, salt: str, round_: int) -> None:
    pool = list(cluster.engines.values())

    def count(name: str) -> float:
        return sum(engine.metric(name) for engine in pool)

    queried, hit = count(QUERIES), count(HITS)
    before = [engine.metric(QUERIES) for engine in pool]
    talk = partial(converse, connect(url), tally, salt, round_)
    Load(talk, range(CONVERSATIONS), AT_ONCE).wait(ROUND_LIMIT_S)
    wait_until(lambda: all(it.is_idle() for it in pool), 10, "the engines are idle")
    tally.queried += count(QUERIES) - queried
    tally.hit += count(HITS) - hit
    gained = [engine.metric(QUERIES) - old for engine, old in zip(pool, before)]
    tally.queried_on_busiest += max(gained)


def main() -> None:
    parser = argparse.ArgumentParser(prog="pool", description=__doc__)
    add = parser.add_argument
    add("--rounds", type=int, choices=range(1, 11), default=3, metavar="N", help="(3)")
    add("--installed", type=Path, help=argparse.SUPPRESS)
    add("--programs", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    tallies = {name: Tally() for name in GATEWAYS}
    with running(args.installed, args.programs) as cluster:
        for name in "engine-0", "engine-1":
            engine = start_aggregated(name, 1, cluster.installed, cluster.state)
            cluster.engines[name] = engine
            cluster.processes.append(engine.process)
        for engine in cluster.engines.values():
            cluster.wait_for(engine)
            # An engine's first prompts are slow.
            converse(connect(engine.url), Tally(), "warm-up", 0, 0)
        for round_ in range(args.rounds):
            for name, tally in tallies.items():
                if name in SEAM_FLAGS:
                    pool = list(cluster.engines.values())[: 1 if name == "seam-one" else 2]
                    seam = cluster.start_one_command(pool, *SEAM_FLAGS[name])
                    # The engines' counters would include the prompts of the first output checks.
                    seam.wait_for_checks(ROUND_LIMIT_S)
                    play(cluster, seam.url, tally, name, round_)
                    stop_all([seam.agent.process])
                else:
                    with gateways.router(cluster, name) as url:
                        play(cluster, url, tally, name, round_)
    print("| gateway | on the busier engine | cache hits | mean first token | mean whole answer |")
    print("| --- | --- | --- | --- | --- |")
    for name, it in tallies.items():
        times = " | ".join(f"{fmean(s) * 1000:.0f} ms" for s in (it.first_s, it.whole_s))
        share = it.queried_on_busiest / it.queried
        print(f"| {name} | {share:.0%} | {it.hit / it.queried:.1%} | {times} |")


if __name__ == "__main__":
    main()
