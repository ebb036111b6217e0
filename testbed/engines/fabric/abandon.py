"""Abandons decode legs while their KV caches cross a slow link, and checks that the decode engine survives.

LMCache reports a closed request as saved, so vLLM forgets it, and fails an assertion when NIXL's read ends.
"""

import argparse
import json
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import network
import real_engines
from lib.loopback import get, metric, post
from lib.processes import Process, reached, wait_until
from network import HEAD
from observer import API
from real import D0, D1, HEALTHY_MBIT, HOSTS, P0, URL, received_mb
from real_load import TIMEOUT_S, Request, message, send

SCENARIOS = {
    "client": "a client leaves in mid-transfer",
    "copy": "a copy wins",
    "stop": "the gateway gets SIGTERM while an abandoned leg is open",
}
MODEL = real_engines.MODELS["vllm"]
# This KV cache needs a minute on the slow link, so its transfer ends only when the link is repaired.
PROMPT_TOKENS, KV_MB, SLOW_MBIT = 200, 7.3, 1
# No other traffic on the KV link comes close to this.
BEGUN_MB = 0.2
# A pair gets copies after three good transfers and a handshake.
WARM_UP_REQUESTS = 4
# The time that a gateway gets to close the leg, and the engine to notice that.
HOLD_S = 4
SETTINGS = "output_check=off", "local_below_tokens=0", "notice=0s", f"drain={TIMEOUT_S}s"


def require(condition: bool, failure: str) -> None:
    if not condition:
        raise RuntimeError(failure)


def step_engine() -> bool:
    """Whether d0 generates a token. An idle engine notices the end of a transfer only in its next step."""
    with suppress(OSError, HTTPException, ValueError):
        return post(f"{D0.url}/v1/completions", {"model": MODEL, "prompt": "Hello", "max_tokens": 1})[0] == 200
    return False


def engine_log(logs: Path) -> str:
    return (logs / f"{D0.name}.log").read_text(errors="replace")


def transfers() -> float:
    return metric(D0.url, "vllm:nixl_bytes_transferred_count")


def await_transfers(count: float) -> None:
    """Waits until d0 has died, or has finished that many transfers and holds no KV blocks."""

    def is_settled() -> bool:
        return transfers() >= count and metric(D0.url, "vllm:kv_cache_usage_perc") == 0

    wait_until(lambda: reached(is_settled, 1) or not step_engine(), TIMEOUT_S, "d0 ends its transfers and frees its KV")


def abandoned_legs(result: str) -> float:
    return metric(API, "seam_gateway_abandoned_legs_total", f'result="{result}"')


def engine_states() -> list[str]:
    return [engine["state"] for engine in json.loads(get(f"{API}/v1/engines") or "[]")]


def control_d1(programs: Path, verb: str) -> None:
    command: list[str | Path] = [programs / "seamctl", verb, D1.url, "--agent", API]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True, timeout=TIMEOUT_S)


@contextmanager
def serving(programs: Path, scenario: str, logs: Path) -> Iterator[Process]:
    """Yields a new gateway that has timed the healthy link, and sends every decode leg to d0."""
    command: list[str | Path] = [programs / "seam-agent", "--host", HEAD, "--prefill", P0.url, "--decode", D0.url]
    command += ["--decode", D1.url] if scenario == "copy" else []
    command += [f"--set=gateway.{setting}" for setting in SETTINGS]
    gateway = Process("the gateway", command, logs / f"gateway-{scenario}.log")
    try:
        all_up = ["up"] * (1 + command.count("--decode"))
        wait_until(lambda: engine_states() == all_up, TIMEOUT_S, "the engines are up", [gateway])
        if scenario == "copy":
            control_d1(programs, "drain")
        earlier = transfers()
        for number in range(WARM_UP_REQUESTS):
            request = Request(f"warm-{scenario}-{number}", "", 0)
            send(URL, MODEL, PROMPT_TOKENS, request)
            require(not request.error, f"a request failed on healthy links: {request.error}")
        await_transfers(earlier + WARM_UP_REQUESTS)
        yield gateway
    finally:
        gateway.kill()


def abandon_leg(programs: Path, scenario: str, gateway: Process, logs: Path) -> None:
    """Returns with d0 still reading a KV cache that no client has wanted for `HOLD_S`."""
    request_id, earlier_mb = f"abandoned-{scenario}", received_mb(D0)
    with closing(HTTPConnection(URL.removeprefix("http://"), timeout=TIMEOUT_S)) as client:
        fields, headers = message(MODEL, PROMPT_TOKENS, request_id)
        client.request("POST", "/v1/completions", json.dumps(fields).encode(), headers)
        wait_until(lambda: request_id in engine_log(logs), TIMEOUT_S, "d0 gets the decode leg", [gateway])
        wait_until(lambda: received_mb(D0) > earlier_mb + BEGUN_MB, TIMEOUT_S, "the transfer begins", [gateway])
        if scenario == "copy":
            control_d1(programs, "undrain")
            body = client.getresponse().read().decode()
            require(bool(re.search('"finish_reason": ?"(length|stop)"', body)), f"the client got {body!r}")
    if scenario == "stop":
        gateway.send_signal(signal.SIGTERM)
    for _ in range(HOLD_S):
        time.sleep(1)
        step_engine()
    arrived_mb = received_mb(D0) - earlier_mb
    require(arrived_mb < KV_MB, "no leg was abandoned, because the KV cache arrived first")
    print(f"{scenario}: the leg is abandoned, and {arrived_mb:.1f} of {KV_MB} MB have arrived", flush=True)


def check(programs: Path, scenario: str, logs: Path) -> None:
    with serving(programs, scenario, logs) as gateway:
        network.set_rate(D0, SLOW_MBIT)
        try:
            abandon_leg(programs, scenario, gateway, logs)
            earlier, has_waited = transfers(), gateway.is_running()
        finally:
            network.set_rate(D0, HEALTHY_MBIT)
        await_transfers(earlier + 1)
        if not step_engine():
            assertions = re.findall(r"assert .*", engine_log(logs))
            raise RuntimeError(": ".join(["the decode engine died", *assertions[-1:]]))
        require(has_waited, "the gateway exited while the KV cache was in flight")
        if scenario != "stop":
            require(reached(lambda: abandoned_legs("finished"), 10), "the gateway counted no abandoned leg as finished")
            require(not abandoned_legs("timeout") + abandoned_legs("overflow"), "the gateway closed an abandoned leg")
            gateway.send_signal(signal.SIGTERM)
        wait_until(lambda: not gateway.is_running(), TIMEOUT_S / 2, "the gateway exits")
        require(gateway.wait() == 0, f"the gateway exited with status {gateway.wait()}")
        require(step_engine(), "the decode engine died when the gateway stopped")


def run(args: argparse.Namespace, logs: Path) -> bool:
    """Whether all scenarios pass. After a failure, the next one gets a new d0."""
    hosts = HOSTS if "copy" in args.scenarios else [P0, D0]
    has_passed = True
    with ExitStack() as stack:
        state = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="seam-fabric-")))
        stack.enter_context(network.built(hosts, HEALTHY_MBIT))
        others = [real_engines.start("vllm", it, args.installed, state, logs, False) for it in hosts if it is not D0]
        d0: list[Process] = []
        stack.callback(lambda: kill(others + d0))
        for scenario in dict.fromkeys(args.scenarios):
            d0 = d0 or real_engines.start_with_lmcache(D0, args.installed, state, logs)
            wait_until(lambda: all(real_engines.is_ready("vllm", it) for it in hosts), 900, "all serve", others + d0)
            try:
                check(args.programs, scenario, logs)
                print(f"ok: the decode engine survives when {SCENARIOS[scenario]}", flush=True)
            except (RuntimeError, OSError, HTTPException) as error:
                print(f"FAILED: {SCENARIOS[scenario]}: {error}", flush=True)
                has_passed = False
                kill(d0)
    return has_passed


def kill(processes: list[Process]) -> None:
    while processes:
        processes.pop().kill()


def main() -> None:
    parser = argparse.ArgumentParser(prog="abandon", description=__doc__, allow_abbrev=False)
    add = parser.add_argument
    add("out", type=Path, metavar="OUT", help="gets a folder of logs")
    add("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS), help="default: all")
    for hidden in "--installed", "--programs":
        add(hidden, type=lambda text: Path(text).resolve(), required=True, help=argparse.SUPPRESS)
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    args.out.mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix="abandon-", dir=args.out.resolve()))
    try:
        require(run(args, logs), "not every scenario has passed")
    except KeyboardInterrupt:
        sys.exit(130)
    except RuntimeError as error:
        sys.exit(f"FAILED: {error}; the logs are in {logs}")


if __name__ == "__main__":
    main()
