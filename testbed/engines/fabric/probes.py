"""Gives the KV network of five idle hosts one fault after another, and then keeps its links busy without a fault."""

import argparse
import json
import queue
import random
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any, TypeVar

import agents
import blame
import network
import wire
from faults import FAULTS
from lib import namespaces
from lib.arguments import within
from lib.processes import Process, wait_until
from network import HOSTS, MBIT, Host

T = TypeVar("T")
CAUSES = {
    "loss-5": "% of its packets",
    "loss-1": "% of its packets",
    "jumbo": "MTU black hole",
    "ecmp": "ECMP member",
    "dead": "drops all packets",
}
TIMEOUT_S = 120
BUSY_SHARE = 0.6
PULL_BYTES = 4 << 20
# Two transfers at once overflow this queue.
SHALLOW_BUFFER = "100kb"


def alarms() -> list[str]:
    return [it["text"] for it in agents.overview()["findings"] if blame.parts(it["text"]) or "resends" in it["text"]]


def is_measured() -> bool:
    lines = agents.overview()["kv_network"]
    return all(lines.get(name, "").startswith("probes 3 of 3 links from kv0") for name in ("p0", "p1"))


def try_fault(name: str, processes: list[Process]) -> dict[str, Any]:
    fault = FAULTS[name]
    with fault.cause():
        named_s = wait_until(lambda: any(CAUSES[name] in it for it in alarms()), TIMEOUT_S, f"{name} is named", processes)
        found = alarms()
    cleared_s = wait_until(lambda: not alarms(), TIMEOUT_S, f"{name} is cleared", processes)
    wrong = [it for it in found if blame.parts(it) - {*fault.pairs, fault.host}]
    times = {"named_s": round(named_s, 1), "cleared_s": round(cleared_s, 1)}
    return {"fault": name, **times, "findings": found, "false_alarms": wrong}


def on_host(host: Host, action: Callable[..., T], *args: Any) -> T:
    """The threads that `action` starts stay in the host's network."""
    with ThreadPoolExecutor(1, initializer=namespaces.enter_that_of, initargs=(host.pid,)) as thread:
        return thread.submit(action, *args).result()


def keep_busy(seconds: int) -> dict[str, Any]:
    """Both prefill hosts send to d0 and d1. The switch's port to d1 drops what it cannot queue."""
    done: queue.SimpleQueue[wire.Pull] = queue.SimpleQueue()
    senders, receivers = ([HOSTS[name] for name in names] for names in (("p0", "p1"), ("d0", "d1")))
    network.run(network.shaper("change", "kv-d1", MBIT).replace(network.BUFFER, SHALLOW_BUFFER))
    for host in senders:
        on_host(host, wire.background, wire.serve, host.kv)
    pullers = [on_host(host, wire.Puller, sender.kv, done) for host in receivers for sender in senders]
    full_rate = len(senders) * MBIT * 1e6 / 8 / PULL_BYTES
    dice, seen = random.Random(1), set()
    began = due = checked = time.monotonic()
    while (due := due + dice.expovariate(BUSY_SHARE * full_rate)) < began + seconds:
        time.sleep(max(0, due - time.monotonic()))
        dice.choice(pullers).posted.put(wire.Pull(PULL_BYTES, None, time.monotonic()))
        if time.monotonic() >= checked + 1:
            seen.update(alarms())
            checked = time.monotonic()
    share = sum(done.get().ok for _ in range(done.qsize())) / (full_rate * seconds)
    lines = agents.overview()["kv_network"]
    return {"busy_s": seconds, "busy_share": round(share, 2), "kv_network": lines, "false_alarms": sorted(seen)}


def main() -> None:
    parser = argparse.ArgumentParser(prog="probes", description=__doc__)
    add = parser.add_argument
    add("out", type=Path, metavar="OUT", help="gets probes.jsonl and the logs")
    add("--rounds", type=within(0, 100), default=3, help="how often each fault is tried; default: 3")
    add("--busy", type=within(0, 7200), default=60, metavar="SECONDS", help="default: 60")
    add("--programs", type=lambda text: Path(text).resolve(), required=True, help=argparse.SUPPRESS)
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    args.out.mkdir(parents=True, exist_ok=True)
    hosts, results = list(HOSTS.values()), []

    def record(result: dict[str, Any]) -> None:
        results.append(result)
        print(json.dumps(result), flush=True)
        with (args.out / "probes.jsonl").open("a") as out:
            print(json.dumps(result), file=out)

    with network.built(hosts), ExitStack() as stack:
        for host in hosts:
            engine = [args.programs / "seamctl", "mock-engine", "--host", "0.0.0.0", "--port", "8000"]
            log = args.out / f"{host.name}.log"
            stack.callback(Process(host.name, [*host.enter, *engine, "--role", host.role], log).kill)
        # Mock engines move no bytes that would show the network.
        processes = agents.start(args.programs, hosts, ["--kv-interface", "kv0"], args.out, stack)
        wait_until(lambda: is_measured() and not alarms(), TIMEOUT_S, "all links are measured", processes)
        for name in list(CAUSES) * args.rounds:
            record(try_fault(name, processes))
        if args.busy:
            record(keep_busy(args.busy))
    if any(result["false_alarms"] for result in results):
        sys.exit("FAILED: a healthy part was blamed")


if __name__ == "__main__":
    main()
