"""Puts the one command in front of one prefill and two decode engines, throttles a KV link, and repairs it."""

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import agents
import network
import real_engines
from lib.arguments import within
from lib.figures import table
from lib.loopback import get
from lib.processes import Process, wait_until
from network import HEAD, Host
from observer import API, Observer
from real_load import Request, send

URL = f"http://{HEAD}:7985"
HOSTS = P0, D0, D1 = [network.HOSTS[name] for name in ("p0", "d0", "d1")]
HEALTHY_MBIT = 2000
PHASES = "healthy", "throttled", "repaired"
# Their KV caches have 15 and 9 MB.
PROMPT_TOKENS = {"vllm": 400, "sglang": 200}
MIN_GAP_S = 1
WARM_UP_REQUESTS = 4


@dataclass
class Phase:
    name: str
    at: float
    host: str = ""
    """The host whose link was throttled or repaired."""
    received_mb: dict[str, int] = field(default_factory=dict)
    load_average: float = 0
    """The machine's, over the last minute of the phase."""


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="real", description=__doc__, allow_abbrev=False)
    add = parser.add_argument
    add("out", type=Path, metavar="OUT", help="gets ENGINE.json, and a folder of logs")
    add("--engine", choices=PROMPT_TOKENS, default="vllm", help="vllm with NIXL (default), or sglang with Mooncake")
    names = "BEFORE", "DURING", "AFTER"
    add("--seconds", nargs=3, type=within(5, 600), default=[30, 40, 30], metavar=names, help="default: 30 40 30")
    add("--mbit", type=within(1, HEALTHY_MBIT), default=25, help=f"the throttled rate, of {HEALTHY_MBIT}; default: 25")
    add("--clients", type=within(1, 16), default=1, help="the most requests in flight at a time; default: 1")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of the gateway")
    add("--agents", type=within(0, 16), metavar="PORTS", help="add agents, which see this many idle RDMA ports")
    add("--shared-memory", action="store_true", help="let NIXL use shared memory instead of TCP")
    for hidden in "--installed", "--programs":
        add(hidden, type=lambda text: Path(text).resolve(), required=True, help=argparse.SUPPRESS)
    return parser.parse_args()


def start(args: argparse.Namespace, logs: Path, stack: ExitStack) -> None:
    state = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="seam-fabric-")))
    stack.enter_context(network.built(HOSTS, HEALTHY_MBIT))
    processes = []
    for host in HOSTS:
        processes.append(real_engines.start(args.engine, host, args.installed, state, logs, args.shared_memory))
        stack.callback(processes[-1].kill)
    wait_until(lambda: all(real_engines.is_ready(args.engine, it) for it in HOSTS), 600, "the engines serve", processes)

    if args.agents is None:
        command = [args.programs / "seam-agent", "--host", HEAD, "--prefill", P0.url]
        command += [str(real_engines.BOOTSTRAP_PORT)] if args.engine == "sglang" else []
        command += ["--decode", D0.url, "--decode", D1.url, *(f"--set={setting}" for setting in args.set)]
        processes.append(Process("the gateway", command, logs / "gateway.log", cwd=state))
        stack.callback(processes[-1].kill)
    else:
        flags = [agents.with_idle_rdma_ports(state / "sys", args.agents)]
        processes += agents.start(args.programs, HOSTS, flags, logs, stack)
    wait_until(lambda: get(f"{URL}/readiness") is not None, 120, "the gateway is ready", processes)
    for number in range(WARM_UP_REQUESTS):
        send(URL, real_engines.MODELS[args.engine], PROMPT_TOKENS[args.engine], Request(f"warm-{number}", "", 0))


def received_mb(host: Host) -> float:
    [line] = [it for it in Path(f"/proc/{host.pid}/net/dev").read_text().splitlines() if "kv0:" in it]
    return int(line.partition(":")[2].split()[0]) / 1e6


def run_client(args: argparse.Namespace, number: int, phase: Phase, zero: float, seconds: int) -> list[Request]:
    """The clients take turns, and each waits for its answer. A slow CPU thus builds no queue that would hide the link."""
    requests: list[Request] = []
    time.sleep(number * MIN_GAP_S)
    while (at := time.monotonic() - zero) < phase.at + seconds:
        requests.append(Request(f"{phase.name}-{number:02}-{len(requests):03}", phase.name, round(at, 1)))
        send(URL, real_engines.MODELS[args.engine], PROMPT_TOKENS[args.engine], requests[-1])
        next_at = min(at + args.clients * MIN_GAP_S, phase.at + seconds)
        time.sleep(max(0, zero + next_at - time.monotonic()))
    return requests


def play(args: argparse.Namespace, zero: float, logs: Path) -> tuple[list[Request], list[Phase]]:
    requests: list[Request] = []
    phases: list[Phase] = []
    for name, seconds in zip(PHASES, args.seconds):
        phase = Phase(name, round(time.monotonic() - zero, 1))
        if phases:
            phase.host = phases[-1].host or busier_decode_host(requests, logs)
            network.set_rate(network.HOSTS[phase.host], args.mbit if name == "throttled" else HEALTHY_MBIT)
        earlier = {host.name: received_mb(host) for host in (D0, D1)}
        with ThreadPoolExecutor(args.clients) as pool:
            clients = [pool.submit(run_client, args, number, phase, zero, seconds) for number in range(args.clients)]
        requests += sorted((it for client in clients for it in client.result()), key=lambda it: it.at)
        phase.load_average = round(os.getloadavg()[0], 1)
        phase.received_mb = {host.name: round(received_mb(host) - earlier[host.name]) for host in (D0, D1)}
        phases.append(phase)
    return requests, phases


def busier_decode_host(requests: list[Request], logs: Path) -> str:
    """Its link is throttled, so that a gateway which happens to prefer one engine still meets the fault."""
    add_routes(requests, logs)
    return max(D0.name, D1.name, key=lambda name: sum(name in it.route for it in requests))


def add_routes(requests: list[Request], logs: Path) -> None:
    """A route names the engines that logged the request: `p0>d1` was split, `p0>d0+d1` copied, and `d1` unsplit."""
    seen = {host.name: (logs / f"{host.name}.log").read_text(errors="replace") for host in HOSTS}
    for it in requests:
        sides = ("+".join(host.name for host in side if it.id in seen[host.name]) for side in ([P0], [D0, D1]))
        it.route = ">".join(filter(None, sides))


def run(args: argparse.Namespace, logs: Path) -> dict[str, Any]:
    observer = Observer()
    with ExitStack() as stack:
        start(args, logs, stack)
        zero = time.monotonic()
        with observer.watching([API], []):
            requests, phases = play(args, zero, logs)
        kv_network = agents.overview()["kv_network"]
        (logs / "metrics.txt").write_text(get(f"{API}/metrics") or "")
        with (logs / "explain.txt").open("w") as out:
            for it in requests:
                command = [args.programs / "seamctl", "explain", "-v", it.id]
                subprocess.run(command, stdout=out, stderr=out, check=False)
    add_routes(requests, logs)
    return {
        "engine": args.engine,
        "mbit": [HEALTHY_MBIT, args.mbit],
        "clients": args.clients,
        "settings": args.set,
        "phases": [asdict(it) for it in phases],
        "findings": observer.findings(zero),
        "kv_network": kv_network,
        "gfs": observer.gfs(zero),
        "requests": [asdict(it) for it in requests],
    }


def show(result: dict[str, Any]) -> None:
    rows = []
    for phase in PHASES:
        requests = [it for it in result["requests"] if it["phase"] == phase]
        for route in sorted({it["route"] for it in requests}):
            own = [it for it in requests if it["route"] == route]
            times = [it["first_s"] for it in own if it["first_s"]]
            first = f"{statistics.median(times):.2f} / {max(times):.2f}" if times else ""
            sent = f"{own[0]['at']:.0f} to {own[-1]['at']:.0f}"
            rows.append([phase, route, str(len(own)), str(sum(bool(it["error"]) for it in own)), first, sent])
    print(table(["phase", "route", "requests", "failed", "first token p50 / max, s", "sent, s"], rows))
    for it in result["phases"]:
        received = " and ".join(f"{host} received {mb} MB" for host, mb in it["received_mb"].items())
        print(f"From {it['at']} s, {it['host'] or 'each link'} was {it['name']}: {received}.")
        print(f"  The load average was {it['load_average']}.")
    for host, line in result["kv_network"].items():
        print(f"{host}: {line}")
    print("\nFindings of seamctl status --all:")
    print("\n".join(f"{first} to {last} s: {text}" for first, last, text in result["findings"]) or "none")


def main() -> None:
    args = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    args.out.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix=f"{args.engine}-", dir=args.out.resolve()))
    try:
        result = run(args, logs)
    except KeyboardInterrupt:
        sys.exit(130)
    except RuntimeError as error:
        sys.exit(f"FAILED: {error}; the logs are in {logs}")
    (args.out / f"{args.engine}.json").write_text(json.dumps(result, separators=(",", ":")) + "\n")
    show(result)
    if errors := [it["error"] for it in result["requests"] if it["error"]]:
        sys.exit(f"FAILED: {len(errors)} requests failed, the first with: {errors[0]}")


if __name__ == "__main__":
    main()
