"""Compares Seam and vllm-router on the same requests, with a slowdown from half way.

engine   real vLLM, one prefill and two decode engines: one runs a fifth of the time
path     mock engines, two of each: KV takes twenty times as long between one pair
nothing  real vLLM, and nothing becomes slow
"""

import argparse
import asyncio
import json
import signal
import sys
from collections import Counter
from dataclasses import asdict
from pathlib import Path

import gateways
import report
import stream
from cluster import MOCKS, Cluster, running
from engines import MOCK_FETCH_MS, Engine
from lib.loopback import call

SLOW = "decode-1"
# The best case for any gateway: Seam, configured without the slow engine.
WITHOUT = "without"
# Seam with `gateway.resume = "failures"`, which leaves streams on a slow engine.
FAILURES = "failures"
# Seam in a round in which nothing becomes slow.
NO_FAULT = "no_fault"


async def throttle(engine: Engine) -> None:
    """Lets the engine run only a fifth of the time, until cancelled."""
    try:
        while True:
            engine.process.send_signal(signal.SIGSTOP)
            await asyncio.sleep(0.08)
            engine.process.send_signal(signal.SIGCONT)
            await asyncio.sleep(0.02)
    finally:
        engine.process.send_signal(signal.SIGCONT)


async def slow_path(engine: Engine) -> None:
    """Slows the engine's path from one prefill engine, until cancelled.

    The prefill engine is the one with the same index: round robin uses no other pairs.
    """
    faults = f"{engine.url}/mock/faults"
    try:
        call(faults, {"slow_fetch_ms": {"prefill-1": 19 * MOCK_FETCH_MS}}, "PUT")
        await asyncio.Future()
    finally:
        call(faults, {}, "PUT")


def play(
    cluster: Cluster, name: str, seed: int, args: argparse.Namespace
) -> list[stream.Answer]:
    """Starts one gateway and runs one round through it."""

    async def fault() -> None:
        if args.slow != "nothing" and name != NO_FAULT:
            await (slow_path if args.slow == "path" else throttle)(cluster.engines[SLOW])

    if name in gateways.POLICIES:
        gateway = gateways.router(cluster, name)
    else:
        more = 'resume = "failures"' if name == FAILURES else ""
        gateway = gateways.seam(cluster, SLOW if name == WITHOUT else None, more)
    with gateway as url:
        answers = asyncio.run(stream.play(url, seed, args.rate, args.seconds, args.tokens, fault))
        if name not in gateways.POLICIES:
            moves = [f"{count} {result} ({cause})" for (cause, result), count in cluster.gateways[0].moves().items()]
            print(f"round {seed + 1}, {name}, moves: {', '.join(moves) or 'none'}", file=sys.stderr)
        if args.out and name == "seam":
            lines = (json.dumps(record) + "\n" for record in cluster.decisions())
            (args.out / f"decisions-{seed + 1}.jsonl").write_text("".join(lines))
        return answers


def compare(cluster: Cluster, args: argparse.Namespace) -> None:
    cluster.start_engines()
    rounds: report.Rounds = {name: [] for name in args.gateways}
    for seed in range(args.rounds):
        # Rotate the order each round, so that machine drift affects all gateways.
        first = seed % len(rounds)
        for name in args.gateways[first:] + args.gateways[:first]:
            rounds[name].append(play(cluster, name, seed, args))
            line = report.row(name, rounds[name][-1:], args.seconds)
            print(f"round {seed + 1} {line}", file=sys.stderr)
    print(report.table("Whole answers", rounds, args.seconds))
    print(report.table("First tokens", report.first_tokens(rounds), args.seconds))
    if args.slow == "path":
        for name, played in rounds.items():
            pairs = Counter(one.way for one in report.after(played, args.seconds))
            slow = f"prefill-1>{SLOW}"
            lasts = [
                max((one.sent_s for one in answers if one.way == slow), default=0)
                for answers in played
            ]
            since = [round(last - args.seconds / 2, 1) for last in lasts]
            print(f"{name}: {dict(sorted(pairs.items()))}, last slow after {since} s")
    if args.out:
        file = args.out / f"gray-{args.slow}"
        file.with_suffix(".json").write_text(json.dumps(rounds, default=asdict))
        report.draw(rounds, args.seconds, args.slow, file.with_suffix(".svg"))
    own = [answers for name, played in rounds.items() if name not in gateways.POLICIES for answers in played]
    errors = [one.error for answers in own for one in answers if one.error]
    if errors:
        raise RuntimeError(f"Seam failed {len(errors)} requests, first: {errors[0]}")


def arguments() -> argparse.Namespace:
    names = ["seam", *gateways.POLICIES]
    parser = argparse.ArgumentParser(
        "gray", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("slow", nargs="?", default="engine", choices=list(report.TITLES))
    add(
        "--gateways",
        nargs="+",
        choices=[*names, FAILURES, NO_FAULT, WITHOUT],
        metavar="NAME",
        help=f"seam; vllm-router's {', '.join(gateways.POLICIES)};\n"
        f'{FAILURES}: Seam with gateway.resume = "failures";\n'
        f"{NO_FAULT}: Seam, and nothing becomes slow;\n"
        f"{WITHOUT}: Seam without the slow engine (all that apply)",
    )
    add("--rounds", type=int, default=1, help="through each gateway (1)")
    add("--seconds", type=int, default=70, help="of one round (70)")
    add("--rate", type=float, help="requests a second (0.5; path: 10)")
    add("--tokens", type=int, default=24, help="of each response (24)")
    add("--out", type=Path, help="a folder for the chart, all times and decisions")
    add("--installed", type=Path, help=argparse.SUPPRESS)
    add("--programs", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.slow == "engine":
        names += [FAILURES, NO_FAULT, WITHOUT]
    args.gateways = list(dict.fromkeys(args.gateways or names))
    if args.rate is None:
        args.rate = 10 if args.slow == "path" else 0.5
    for key, least, most in ("rounds", 1, 10), ("seconds", 20, 600), ("rate", 0.2, 50), ("tokens", 8, 512):
        if not least <= (found := getattr(args, key)) <= most:
            parser.error(f"--{key}: found {found}, allowed {least} to {most}")
    return args


def main() -> None:
    args = arguments()
    if args.out:
        args.out.mkdir(parents=True, exist_ok=True)
    mocks = MOCKS if args.slow == "path" else None
    with running(args.installed, args.programs, mocks) as cluster:
        compare(cluster, args)


if __name__ == "__main__":
    main()
