"""Measures the throughput of a full fleet with and without the output check, and prints a line of JSON a minute.

Two gateways run at the same time, each with two engines and the same requests. Then they swap their engines.
"""

import argparse
import json
import os
import random
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import chat
import fleet
from fleet import Engine
from gateway import START_TIMEOUT_S
from lib.arguments import within
from lib.loopback import HOST, free_ports, get
from lib.processes import Process, wait_until
from side import WORDS

SEQUENCES = 32
# More than two engines run at once, so that a check always takes the place of a client.
CLIENTS = 2 * SEQUENCES + 8
KV_TOKENS = 65536
FLAGS = {"on": [], "off": ["--set=gateway.output_check=off"]}
# The most that a check generates. Those tokens are in the engines' counters, and are no client's.
CHECK_TOKENS = 9


def run_client(url: str, number: int, stop: threading.Event) -> None:
    draw = random.Random(number)
    while not stop.is_set():
        request = chat.Request(" ".join(draw.choices(WORDS, k=500)), draw.randint(200, 600), stream=False)
        if (error := chat.send(url, request, f"client-{number}").error) and not stop.is_set():
            raise RuntimeError(f"a request failed: {error}")


@contextmanager
def loaded_gateway(programs: Path, mode: str, engines: Sequence[Engine], state: Path) -> Iterator[str]:
    """Yields the URL of its API."""
    port, api_port = free_ports(2)
    url, stop = f"http://{HOST}:{port}", threading.Event()
    flags = [f"--port={port}", f"--set=api.bind={HOST}:{api_port}", "--worker-urls", *(it.url for it in engines)]
    seam = Process("Seam", [programs / "seam-agent", *FLAGS[mode], *flags], state / f"{mode}.log", own_session=False)
    with ThreadPoolExecutor(CLIENTS) as pool:
        try:
            wait_until(lambda: get(f"{url}/readiness") is not None, START_TIMEOUT_S, "Seam is ready", [seam])
            clients = [pool.submit(run_client, url, number, stop) for number in range(CLIENTS)]
            yield f"http://{HOST}:{api_port}"
        finally:
            stop.set()
            seam.kill()
    for client in clients:
        client.result()


def read_counters(api: str, engines: Sequence[Engine]) -> dict[str, float]:
    lines = [it for it in (get(f"{api}/metrics") or "").splitlines() if it.startswith("seam_gateway_checks_total")]
    checks = sum(float(line.split()[-1]) for line in lines)
    return {
        "checks": checks,
        "passed": sum(float(line.split()[-1]) for line in lines if 'result="right"' in line),
        "tokens": sum(engine.metric("generation_tokens_total") for engine in engines) - CHECK_TOKENS * checks,
        "seconds": time.monotonic(),
    }


def measure(args: argparse.Namespace, engines: Sequence[Engine], state: Path) -> Iterator[dict[str, dict[str, float]]]:
    """Yields the growth of each side's counters in each minute."""
    sides = {"on": engines[:2], "off": engines[2:]}
    for engine in engines:
        engine.reset()
    with ExitStack() as stack:
        apis, before = {}, {}
        for mode, own in sides.items():
            apis[mode] = stack.enter_context(loaded_gateway(args.programs, mode, own, state))
            before[mode] = read_counters(apis[mode], own)
        for _ in range(args.minutes):
            time.sleep(60)
            now = {mode: read_counters(apis[mode], own) for mode, own in sides.items()}
            yield {mode: {key: round(now[mode][key] - old, 3) for key, old in before[mode].items()} for mode in sides}
            before = now


def main() -> None:
    parser = argparse.ArgumentParser(prog="check-cost", description=__doc__)
    parser.add_argument("--minutes", type=within(1, 60), default=3, help="before and after the swap (default: 3)")
    parser.add_argument("--installed", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--programs", type=Path, required=True, help=argparse.SUPPRESS)
    args = parser.parse_args()
    os.environ["TIMED_GPU_COPIES"] = "1"
    minutes = []
    with fleet.running(args.installed, KV_TOKENS, ["--max-num-seqs", str(SEQUENCES)]) as (state, engines):
        for order in engines, engines[::-1]:
            for number, minute in enumerate(measure(args, order, state), 1):
                print(json.dumps({"minute": number, **minute, "load": round(os.getloadavg()[0], 1)}), flush=True)
                minutes.append(minute)
    on, off = (sum(it[mode]["tokens"] for it in minutes) / sum(it[mode]["seconds"] for it in minutes) for mode in FLAGS)
    print(json.dumps({"tokens_per_s": {"on": round(on, 1), "off": round(off, 1)}, "ratio": round(on / off, 4)}))


if __name__ == "__main__":
    main()
