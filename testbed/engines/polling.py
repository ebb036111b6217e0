"""Measures what polls cost an engine that has no requests. Run it with `polling`.

The cost is the CPU time of all the engine's processes while gateways watch it, less that without a gateway. Each
window is printed as a line of JSON.
"""

import argparse
import json
import os
import re
import signal
import socket
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import mean
from typing import Any

import sglang_engines
from engines import HERE, Engine
from lib.agents import Mesh
from lib.loopback import HOST, call, free_port, post
from lib.processes import Process, reached, wait_until

MESH_SIZES = (1, 3)
# Time for gateways to find their pace, and to subscribe to each other's polls.
SETTLE_S = 12
START_TIMEOUT_S = 900
LEAVE_TIMEOUT_S = 20
ACCESS_LINE = re.compile(r'"GET (/[\w/]*)')


def start_engine(args: argparse.Namespace, state: Path) -> Engine:
    if args.kind == "sglang":
        return sglang_engines.start("engine", "both", args.installed, state)
    port = free_port()
    command = [str(it) for it in (sys.executable, "-P", HERE / "polling_vllm.py", args.installed, state, port, args.ranks)]
    return Engine("engine", "both", port, Process("engine", command, state / "engine.log"))


def warm_up(engine: Engine, ranks: int) -> None:
    """Some series of metrics appear only with the first requests."""
    model = call(f"{engine.url}/v1/models")["data"][0]["id"]
    for number in range(4 * ranks):
        body = {"model": model, "prompt": f"{number} is a number", "max_tokens": 4}
        status, response = post(f"{engine.url}/v1/completions", body, timeout=300)
        if status != 200:
            raise RuntimeError(f"the engine returned {status}: {response}")


def cpu_by_process(session: int) -> dict[str, float]:
    """The user and system seconds of each process in a session."""
    seconds = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            name, _, rest = path.read_text().rpartition(")")
        except OSError:
            continue
        fields = rest.split()
        if int(fields[3]) == session:
            seconds[f"{name})"] = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return seconds


def window(engine: Engine, seconds: float, **labels: object) -> dict[str, Any]:
    logged, before, began = engine.process.log.stat().st_size, cpu_by_process(engine.process.pid), time.monotonic()
    time.sleep(seconds)
    after, took = cpu_by_process(engine.process.pid), time.monotonic() - began
    shares = {name: 100 * (used - before.get(name, 0)) / took for name, used in after.items()}
    result = labels | {
        "seconds": round(took, 1),
        "cpu_percent": round(sum(shares.values()), 2),
        "by_process": {name: round(share, 2) for name, share in shares.items() if share},
        "requests": Counter(ACCESS_LINE.findall(engine.process.log.read_bytes()[logged:].decode(errors="replace"))),
        "load_average": round(os.getloadavg()[0], 1),
    }
    print(json.dumps(result), flush=True)
    return result


def is_up(mesh: Mesh, name: str) -> bool:
    return any(engine["state"] == "up" for engine in mesh.call(name, "GET", "engines"))


@contextmanager
def gateways(programs: Path, count: int, engine: Engine) -> Iterator[Mesh]:
    """A mesh whose gateways all list the engine. The output check is off, because its requests are no polls."""
    with Mesh(f"g{number}" for number in range(count)) as mesh:
        for name in mesh.api:
            tables = f'[gateway]\nbind = "{HOST}:0"\noutput_check = "off"\n[[engines]]\nurl = "{engine.url}"'
            mesh.configure(name, "gateway", tables)
            mesh.start(programs, name)
        if not reached(lambda: all(is_up(mesh, it) and len(mesh.call(it, "GET", "members")) == count for it in mesh.api)):
            raise RuntimeError("the gateways did not find the engine and each other")
        yield mesh


def refuses(engine: Engine) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, engine.port)) != 0


def kill(engine: Engine, programs: Path) -> None:
    """Kills the engine under all sizes of mesh at once, and prints when each gateway stops calling it up."""
    with ExitStack() as stack:
        meshes = {count: stack.enter_context(gateways(programs, count, engine)) for count in MESH_SIZES}
        time.sleep(SETTLE_S)
        watching = {f"{name} of {count}": (mesh, name) for count, mesh in meshes.items() for name in mesh.api}
        if not all(is_up(*gateway) for gateway in watching.values()):
            raise RuntimeError("a gateway has left the engine before it was killed")
        left: dict[str, float] = {}
        refused_s, began = None, time.monotonic()
        engine.process.send_signal(signal.SIGKILL)
        while len(left) < len(watching):
            if time.monotonic() - began > LEAVE_TIMEOUT_S:
                raise RuntimeError(f"only these gateways have left the killed engine: {left}")
            if refused_s is None and refuses(engine):
                refused_s = round(time.monotonic() - began, 2)
            for label, gateway in watching.items():
                if label not in left and not is_up(*gateway):
                    left[label] = round(time.monotonic() - began, 2)
            time.sleep(0.05)
        print(json.dumps({"port_refused_after_s": refused_s, "left_after_s": dict(sorted(left.items()))}))


def measure(args: argparse.Namespace, engine: Engine) -> None:
    wait_until(engine.healthy, START_TIMEOUT_S, "the engine is healthy", [engine.process])
    warm_up(engine, args.ranks)
    time.sleep(SETTLE_S)
    builds = ({"before": args.before} if args.before else {}) | {"after": args.programs}
    print(json.dumps({"engine": args.kind, "ranks": args.ranks, "cpus": os.cpu_count()}))
    idle, watched = [window(engine, args.seconds, gateways=0)], []
    for build, programs in builds.items():
        for count in MESH_SIZES:
            with gateways(programs, count, engine):
                time.sleep(SETTLE_S)
                watched.append(window(engine, args.seconds, build=build, gateways=count))
    time.sleep(2)
    idle.append(window(engine, args.seconds, gateways=0))
    baseline = mean(result["cpu_percent"] for result in idle)
    costs = {f"{it['build']}, {it['gateways']}": round(it["cpu_percent"] - baseline, 1) for it in watched}
    print(json.dumps({"cost_percent": costs}), flush=True)
    kill(engine, args.programs)


def main() -> None:
    parser = argparse.ArgumentParser(prog="polling", description=__doc__)
    parser.add_argument("kind", choices=["vllm", "sglang"])
    parser.add_argument("--ranks", type=int, default=1, help="vLLM's data-parallel ranks")
    parser.add_argument("--before", type=Path, metavar="DIR", help="the programs of a build to compare with")
    parser.add_argument("--seconds", type=float, default=30, help="the length of a window")
    parser.add_argument("--installed", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--programs", type=Path, required=True, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.ranks < 1 or args.kind == "sglang" and args.ranks > 1:
        parser.error("--ranks must be at least 1, and SGLang runs with only one here")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="seam-polling-") as state:
        engine = start_engine(args, Path(state))
        try:
            measure(args, engine)
        except (RuntimeError, OSError) as error:
            sys.exit(f"{engine.process.tail(60)}\nFAILED: {error}")
        finally:
            engine.process.kill()


if __name__ == "__main__":
    main()
