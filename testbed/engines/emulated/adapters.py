"""Streams chats for LoRA adapters through Seam to four engines with few slots, and prints JSON for each run."""

import argparse
import json
import os
import random
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import fleet
import gateway
from lib import client
from lib.arguments import within
from model import MODEL, words

PROMPT_TOKENS = 100
OUTPUT_TOKENS = 150
TIMEOUT_S = 300


def run(url: str, adapters: list[str], vocabulary: list[str], args: argparse.Namespace) -> dict[str, object]:
    draw, count, asked = random.Random(args.seed), args.rate * args.seconds, []
    with ThreadPoolExecutor(count) as clients:
        for adapter in draw.choices(adapters, k=count):
            body = client.chat(adapter, "".join(draw.choices(vocabulary, k=PROMPT_TOKENS)), OUTPUT_TOKENS)
            asked.append(clients.submit(client.complete, url, body, timeout_s=TIMEOUT_S))
            time.sleep(1 / args.rate)
    responses = [future.result() for future in asked]
    firsts = [it.first_s for it in responses if it.first_s]
    return {
        "requests": count,
        "first_token_mean_s": round(statistics.mean(firsts), 2),
        "first_token_p95_s": round(statistics.quantiles(firsts, n=20)[-1], 2),
        "first_token_max_s": round(max(firsts), 2),
        "answer_mean_s": round(statistics.mean(it.last_s for it in responses), 2),
        "load": round(os.getloadavg()[0], 1),
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="adapters", description=__doc__, allow_abbrev=False)
    parser.add_argument("--adapters", type=within(1, 64), nargs="+", default=[4, 8], help="in use, one run for each")
    parser.add_argument("--slots", type=within(1, 64), default=1, help="each engine's --max-loras")
    parser.add_argument("--rate", type=within(1, 16), default=4, help="requests a second")
    parser.add_argument("--seconds", type=within(1, 300), default=30, help="of each run")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--against", type=Path, help="a directory with another build of Seam, which gets the same runs")
    parser.add_argument("--installed", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--programs", type=Path, required=True, help=argparse.SUPPRESS)
    args = parser.parse_args()

    names = [f"adapter-{number}" for number in range(max(args.adapters))]
    builds = {"this": args.programs} | ({"other": args.against} if args.against else {})
    # Only a GPU's worker would read an adapter's files.
    with tempfile.TemporaryDirectory() as empty:
        flags = ["--enable-lora", "--max-loras", str(args.slots), "--lora-modules", *(f"{it}={empty}" for it in names)]
        with fleet.running(args.installed, 65536, flags) as (state, engines):
            vocabulary = sorted(words(state / MODEL))
            for count in args.adapters:
                for build, programs in builds.items():
                    for engine in engines:
                        engine.reset()
                    with gateway.serving(programs, [engine.url for engine in engines], state / "seam.log") as url:
                        result = run(url, names[:count], vocabulary, args)
                    setting = {"vllm": engines[0].version(), "build": build, "adapters": count, "slots": args.slots}
                    print(json.dumps(setting | {"seed": args.seed} | result), flush=True)


if __name__ == "__main__":
    main()
