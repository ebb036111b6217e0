"""Sends long prompts through a gateway that computes them in small slices, and through one that does not.

Started by `slices`, in a network namespace.
"""

import json
import random
import sys
from pathlib import Path
from typing import Any

from agents import NO_CHECKS, Gateway
from cluster import running
from figures import row
from lib import client
from lib.loopback import request
from salts import start_engine

SENTENCE = "the contract ends in May and nobody has read its last page about rent keys or water"
CLASSES = '--set=policy.workloads=[{name = "release", ttft_target = "50ms"}]'
SMALL_SLICES = "--set=gateway.min_slice_tokens=96"
PROMPT_WORDS = 700


def text(seed: str, count: int) -> str:
    return " ".join(random.Random(seed).choices(SENTENCE.split(), k=count))


def body_for(model: str, prompt: str, is_chat: bool, stream: bool) -> dict[str, Any]:
    body: dict[str, Any] = {"model": model, "max_tokens": 16, "temperature": 0, "stream": stream}
    body |= {"messages": [{"role": "user", "content": prompt}]} if is_chat else {"prompt": prompt}
    return body | dict(client.WITH_USAGE) if stream else body


def ask(gateway: Gateway, key: str, workload: str, body: dict[str, Any]) -> tuple[str, Any]:
    """The text and the usage. Each key has a prefix cache of its own."""
    headers = {"authorization": f"Bearer {key}", "x-seam-workload": workload}
    answer = client.Response()
    with request(gateway.url + client.route(body), body, headers, timeout_s=300) as response:
        if body["stream"]:
            for line in response:
                answer.add_line(line)
        else:
            answer.add_json(response.read())
    answer.end()
    return answer.text, answer.usages[-1]


def slice_count(gateway: Gateway, result: str) -> int:
    return gateway.metric("seam_gateway_slices_total", f'result="{result}"')


def main() -> int:
    installed, programs = (Path(it).resolve() for it in sys.argv[2:4])
    with running(installed, programs) as cluster:
        engine, model = start_engine(cluster, sys.argv[1])
        whole = cluster.start_one_command([engine], *NO_CHECKS, "--set=gateway.slices=false")
        sliced = cluster.start_one_command([engine], *NO_CHECKS, CLASSES, SMALL_SLICES)
        # The gateway needs the engine's pace, and urgent requests to expect.
        for number in range(4):
            ask(sliced, "warm-up", "batch", body_for(model, text(f"warm-up {number}", 400), False, True))
        ask(sliced, "warm-up", "release", body_for(model, "Hi", False, True))
        for is_chat, stream in (False, False), (False, True), (True, False), (True, True):
            name = f"{'chat' if is_chat else 'completion'}{', streamed' if stream else ''}"
            cold = text(name, PROMPT_WORDS // 2)
            for case, prompt in (name, cold), (f"{name}, half cached", f"{cold} {text(cold, PROMPT_WORDS // 2)}"):
                body = body_for(model, prompt, is_chat, stream)
                before = slice_count(sliced, "computed")
                expected, found = ask(whole, "whole", "batch", body), ask(sliced, "sliced", "batch", body)
                count = slice_count(sliced, "computed") - before
                row(case, f"{count} slices, usage {json.dumps(found[1].get('prompt_tokens_details'))}")
                if found != expected or not count or slice_count(sliced, "failed"):
                    raise RuntimeError(f"{case}: found {found} after {count} slices, expected {expected}")
    print("passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
