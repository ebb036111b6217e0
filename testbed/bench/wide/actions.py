"""What a case repeats while it is measured. Each action raises `RuntimeError` if it fails."""

import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import bodies
from lib import client
from lib.loopback import call
from rig import MODEL, TIMEOUT_S, Rig, fetch

Action = Callable[[Rig, int], None]

FINISHED = '"finish_reason":"length"'


def post(route: str, make_body: Callable[[int], client.Json], expected: str = FINISHED) -> Action:
    def action(rig: Rig, size: int) -> None:
        fetch(rig.url + route, make_body(size), expected=expected)

    return action


def get(route: str) -> Action:
    def action(rig: Rig, _size: int) -> None:
        fetch(rig.url + route)

    return action


def get_api(route: str) -> Action:
    def action(rig: Rig, _size: int) -> None:
        fetch(rig.api + route)

    return action


def seamctl(*lines: str) -> Action:
    """Runs each line as a command, in which `{engine}` is the URL of the last engine."""

    def action(rig: Rig, _size: int) -> None:
        for line in lines:
            rig.seamctl(*line.format(engine=rig.engines[-1] if rig.engines else "").split())

    return action


def send_chat(rig: Rig, workload: str, length: int = bodies.PROMPT_BYTES, request_id: str = "chat") -> None:
    headers = {"x-seam-workload": workload, "x-request-id": request_id}
    client.complete(rig.url, client.chat(MODEL, bodies.text(length), 4), headers, TIMEOUT_S)


def chat(rig: Rig, _size: int) -> None:
    client.complete(rig.url, bodies.long_text(bodies.PROMPT_BYTES), timeout_s=TIMEOUT_S)


def chat_of_last_class(rig: Rig, classes: int) -> None:
    send_chat(rig, f"class-{classes - 1}")


def burst(rig: Rig, requests: int) -> None:
    with ThreadPoolExecutor(requests) as pool:
        sent = [pool.submit(send_chat, rig, "batch" if number % 2 else "interactive") for number in range(requests)]
    for each in sent:
        each.result()


def sliced_prompt(rig: Rig, tokens: int) -> None:
    """A long prompt is sliced only while a more urgent class has traffic."""
    send_chat(rig, "interactive", 100)
    before = engine_requests(rig)
    send_chat(rig, "batch", 4 * tokens)
    if engine_requests(rig) < before + 2:
        raise RuntimeError("the gateway did not slice the prompt")


def engine_requests(rig: Rig) -> int:
    return sum(rank["requests"] for rank in call(f"{rig.engines[0]}/mock/stats")["ranks"])


def flush_cache(rig: Rig, _size: int) -> None:
    fetch(f"{rig.url}/flush_cache", {})


def idle(_rig: Rig, _size: int) -> None:
    time.sleep(1)


def start_gateway(rig: Rig, _size: int) -> None:
    """Runs a new gateway until it has served one request."""
    with ExitStack() as stack:
        other = Rig(rig.programs, rig.folder, stack)
        other.engine_flags = rig.engine_flags
        other.start_gateway()
        send_chat(other, "interactive")
        rig.child_peak_kb = other.peak_kb()


def route_and_release(rig: Rig, _size: int) -> None:
    decision = json.loads(fetch(f"{rig.api}/v1/route", {"workload": "batch", "kv_bytes": 4096}))
    if not decision["lease"]:
        raise RuntimeError(f"a route got no lease: {decision['outcome']}")
    call(f"{rig.api}/v1/leases/{decision['lease']['id']}", method="DELETE")
