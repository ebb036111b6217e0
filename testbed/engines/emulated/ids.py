"""Measures what resuming costs an engine: streams chats with and without `return_token_ids`, and prints JSON."""

import argparse
import json
import os
import random
import statistics
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import fleet
from lib import client, sse
from lib.loopback import request
from model import MODEL, words

CONTEXT = 131072
OUTPUT_TOKENS = 16
WARM_UP_PAIRS = 2
TIMEOUT_S = 300


@dataclass(frozen=True)
class Sample:
    cpu_ms: float
    event_loop_ms: float
    first_event_bytes: int


def only_child(pid: int) -> int:
    (child,) = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return int(child)


def cpu_ms(pid: int) -> float:
    """Reads the clock that clock_getcpuclockid(3) returns, because /proc counts only in steps of 10 ms."""
    return time.clock_gettime(~pid << 3 | 2) * 1000


def event_loop_ms(pid: int) -> float:
    """The CPU time of the main thread, which serves all streams. The tokenizer runs on others."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e6


def measure(url: str, server: int, prompt: list[str], with_ids: bool) -> Sample:
    body = client.chat(MODEL, "".join(prompt), OUTPUT_TOKENS, return_token_ids=with_ids)
    cpu_before, loop_before = cpu_ms(server), event_loop_ms(server)
    with request(url + client.route(body), body, timeout_s=TIMEOUT_S) as response:
        first, _, rest = response.read().partition(b"\n\n")
    sample = Sample(cpu_ms(server) - cpu_before, event_loop_ms(server) - loop_before, len(first) + 2)
    ids = json.loads(sse.data(first) or first).get("prompt_token_ids") or []
    if (len(ids) >= len(prompt)) != with_ids or b'"finish_reason":"length"' not in rest:
        raise RuntimeError(f"the stream has {len(ids)} prompt ids, and ends in {rest[-200:]!r}")
    return sample


def quartiles(values: Iterable[float]) -> list[float]:
    return [round(value, 1) for value in statistics.quantiles(values)]


def summary(samples: list[Sample]) -> dict[str, object]:
    return {
        "first_event_bytes": statistics.median_low(sample.first_event_bytes for sample in samples),
        "cpu_ms_quartiles": quartiles(sample.cpu_ms for sample in samples),
        "event_loop_ms_quartiles": quartiles(sample.event_loop_ms for sample in samples),
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="ids", description=__doc__, allow_abbrev=False)
    parser.add_argument("--tokens", type=int, default=100_000, help="words of a prompt, one token each")
    parser.add_argument("--pairs", type=int, default=40, help="requests of each kind")
    parser.add_argument("--installed", type=Path, required=True, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not 1 <= args.tokens <= 130_000 or args.pairs < 2:
        parser.error("allowed are 1 to 130000 tokens, and 2 pairs or more")

    flags = ["--hf-overrides", json.dumps({"max_position_embeddings": CONTEXT})]
    with fleet.running(args.installed, 2 * CONTEXT, flags, ports=fleet.PORTS[:1]) as (state, (engine,)):
        engine.set_factor(0)
        # The launcher forks the API server, which forks the engine core.
        server = only_child(only_child(os.getpid()))
        vocabulary, draw = sorted(words(state / MODEL)), random.Random(0)
        samples: dict[bool, list[Sample]] = {False: [], True: []}
        for pair in range(WARM_UP_PAIRS + args.pairs):
            for with_ids in (False, True) if pair % 2 else (True, False):
                prompt = draw.choices(vocabulary, k=args.tokens)
                samples[with_ids].append(measure(engine.url, server, prompt, with_ids))
        plain, with_token_ids = (samples[kind][WARM_UP_PAIRS:] for kind in (False, True))
        result = {
            "vllm": engine.version(),
            "prompt_tokens": args.tokens,
            "load": round(os.getloadavg()[0], 1),
            "without_ids": summary(plain),
            "with_ids": summary(with_token_ids),
        }
        print(json.dumps(result))


if __name__ == "__main__":
    main()
