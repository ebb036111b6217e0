"""Overload, and the death of a gateway, in a mesh with agents beside two prefill and two decode mock engines."""

import itertools
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import TypeVar

from lib.agents import Mesh, programs_dir
from lib.client import WITH_USAGE, Response, send
from lib.loopback import HOST, free_port, get, metric
from lib.processes import wait_until
from lib.stats import quantile
from report import Report

Task = TypeVar("Task")

ROLES = {f"{role}-{number}": role for role in ("prefill", "decode") for number in range(2)}
SESSIONS, TOKEN_MS, TOKENS = 32, 20, 150
ENGINE = f"--model tiny --max-seqs {SESSIONS} --token-ms {TOKEN_MS} --batch-ms 0 --fetch-latency-ms 40 --fetch-ms 0"
CAPACITY_PER_S = 2 * SESSIONS * 1000 / (TOKENS * TOKEN_MS)
# Shares of that capacity: each class's usual load, and the whole load during an overload.
USUAL, PEAK = 0.25, 4
CALM_S, SETTLE_S, TIMEOUT_S = 15, 5, 90
CONVERSATIONS_PER_S, TURNS = 6, 4
# By default a request may wait for 30 minutes, so the backlog would outlast its clients, and none would be rejected.
BATCH_CLASS = '[[policy.workloads]]\nname = "batch"\nwait = "30s"'


def overload(report: Report, seconds: int) -> None:
    over_s = CALM_S + seconds
    end_s = over_s + SETTLE_S + CALM_S
    requests = [(at, "interactive") for at in _arrivals(0, USUAL * CAPACITY_PER_S, end_s)]
    requests += [(at, "batch") for at in _arrivals(1, USUAL * CAPACITY_PER_S, end_s)]
    requests += [(CALM_S + at, "batch") for at in _arrivals(2, (PEAK - 2 * USUAL) * CAPACITY_PER_S, seconds)]
    with _serving(gateways=1) as (_, [url]):
        played = _play(requests, lambda at, workload: _send(url, at, workload, TOKENS))
    phases = {"before": (0, CALM_S), "during": (CALM_S, over_s), "after": (over_s + SETTLE_S, end_s)}
    for name, (phase, (since, until)) in itertools.product(("interactive", "batch"), phases.items()):
        own = [it for at, workload, it in played if workload == name and since <= at < until]
        waits = [it.first_s or it.last_s for it in own]
        statuses = Counter(it.status for it in own)
        report.record(f"{name}, {phase}", statuses=statuses, p50_s=quantile(waits, 0.5), p99_s=quantile(waits, 0.99))
    lost = Counter(it.error for _, workload, it in played if it.error and not (workload == "batch" and it.retry_after))
    report.require(not lost, f"requests failed: {lost.most_common(3)}")


def failover(report: Report, seconds: int) -> None:
    """A conversation's turns are a second apart, and go to the gateways in turn. One gateway dies after `seconds`."""
    starts = _arrivals(0, CONVERSATIONS_PER_S, 2 * seconds)
    turns = [(start + turn, (topic, turn)) for topic, start in enumerate(starts) for turn in range(TURNS)]
    retries: list[Response] = []
    with _serving(gateways=3) as (mesh, urls):

        def converse(at: float, task: tuple[int, int]) -> Response:
            if at >= seconds:
                mesh.agents["gateway-0"].send_signal(signal.SIGKILL)
            topic, turn = task
            response = _send(urls[(topic + turn) % len(urls)], topic, "interactive", 10)
            if response.error:
                response = _send(urls[(topic + turn + 1) % len(urls)], topic, "interactive", 10)
                retries.append(response)
            return response

        played = _play(turns, converse)
    for phase, is_after in ("before", False), ("after", True):
        hits = [it.tokens("cached") > 0 for at, (_, turn), it in played if turn and (at >= seconds) == is_after]
        report.record(phase, later_turns=len(hits), cache_hits=sum(hits))
    errors = [it.error for it in retries if it.error]
    report.record("retries", sent=len(retries), failed=len(errors))
    report.require(retries and not errors, f"the next gateway must get retries, and serve them all: {errors[:3]}")


@contextmanager
def _serving(gateways: int) -> Iterator[tuple[Mesh, list[str]]]:
    binds = {f"gateway-{number}": f"{HOST}:{free_port()}" for number in range(gateways)}
    with Mesh([*ROLES, *binds]) as mesh:
        for name, role in ROLES.items():
            url = mesh.start_engine(role, time_scale=1, more=[f"--name={name}", *ENGINE.split()])
            limit = f"[decode]\nmax_sessions = {SESSIONS}" if role == "decode" else ""
            mesh.configure(name, role, f'[engine]\nurl = "{url}"\npriority = true\n{limit}')
        for name, bind in binds.items():
            mesh.configure(name, "router", f'[gateway]\nbind = "{bind}"\nlocal_below_tokens = 64\n{BATCH_CLASS}')
        for name in mesh.api:
            mesh.start(programs_dir(), name)

        def is_ready() -> bool:
            up = {metric(mesh.api[name], "seam_gateway_engines", 'state="up"') for name in binds}
            return up == {len(ROLES)} and all(get(f"{api}/readyz") is not None for api in mesh.api.values())

        wait_until(is_ready, 30, "the gateways know every engine", list(mesh.agents.values()))
        yield mesh, [f"http://{bind}" for bind in binds.values()]


def _arrivals(seed: int, rate: float, seconds: float) -> list[float]:
    dice = random.Random(seed)
    return [dice.uniform(0, seconds) for _ in range(round(rate * seconds))]


def _play(
    tasks: Iterable[tuple[float, Task]], run: Callable[[float, Task], Response]
) -> list[tuple[float, Task, Response]]:
    """Starts each task at its time, however many are still in flight."""
    due, start, futures = sorted(tasks), time.monotonic(), []
    clients = ThreadPoolExecutor(len(due))
    for at, task in due:
        time.sleep(max(0, start + at - time.monotonic()))
        futures.append((at, task, clients.submit(run, at, task)))
    # A hung request ends only with its gateway, so the pool is not joined here.
    return [(at, task, future.result(TIMEOUT_S)) for at, task, future in futures]


def _send(url: str, topic: float, workload: str, tokens: int) -> Response:
    body = {"model": "tiny", "prompt": f"{topic} " + "word " * 300, "max_tokens": tokens, "stream": True, **WITH_USAGE}
    response = send(url, body, {"x-seam-workload": workload})
    if response.last_s > TIMEOUT_S:
        return Response(error=f"the response took over {TIMEOUT_S} s")
    if not response.error and not response.ends_with_done:
        response.error = "the stream ended without [DONE]"
    return response
