"""Runs one heat: a contender serves the load, and the fault lasts for its middle part."""

import asyncio
import re
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import blame
import clients
import contenders
import cpu
import load
import stages
import timed_engines
from events import Events
from faults import FAULTS
from lib.client import Response
from lib.loopback import get
from lib.processes import reached
from model import MODEL, words
from network import HOSTS
from observer import Observer
from shapes import SHAPES

# Time for Seam's paths to be proven, and for its first output checks.
SETTLE_S = 3
TIMEOUT_S = 60
# Before a pause of the load, the last requests get this long to end.
DRAIN_S = 3
# After the last answer, pulls may still hang, and a router may still be freeing KV caches.
WIND_DOWN_S = 10
EXPLAINED_REQUESTS = 12


@dataclass(frozen=True)
class Job:
    shape: str
    fault: str
    contender: contenders.Contender
    seed: int
    rate: float
    seconds: tuple[int, int, int]
    """Before, during and after the fault. With none before, the fault is there when the router starts."""
    idle_s: int
    """No request arrives for this long after the fault has begun, and none is in flight when it begins."""
    busy_loops: int
    """Processes that compete for the CPUs during the load."""

    def key(self) -> dict[str, Any]:
        """The fields that identify its result."""
        key = {"shape": self.shape, "fault": self.fault, "contender": self.contender.label, "seed": self.seed}
        idle = {"idle_s": self.idle_s} if self.idle_s else {}
        return key | idle | {"busy_loops": self.busy_loops, "rate": self.rate, "seconds": list(self.seconds)}


def run(job: Job, program: Path, state: Path, folder: Path) -> dict[str, Any]:
    """Returns what results.py reads. Its times count from the start of the fault, or of the load if that is later."""
    shape, fault, (before, during, after) = SHAPES[job.shape], FAULTS[job.fault], job.seconds
    requests = load.draw(shape, job.rate, job.seed, job.seconds, words(state / MODEL))
    if job.idle_s:
        requests = [it for it in requests if not -DRAIN_S <= it.at < job.idle_s]
    timed_engines.clean(state)
    observer, apis = Observer(), contenders.api_urls(shape) if job.contender.is_seam else []

    with ExitStack() as stack:
        repair = stack.enter_context(ExitStack())
        if not before:
            repair.enter_context(fault.injected(job.seed, state))
        if apis:
            agents = [host for host in HOSTS.values() if host.role == "prefill" and job.contender.has_agents]
            stack.enter_context(observer.watching(apis, agents))
        processes = stack.enter_context(contenders.serving(job.contender, shape, program, state, folder))
        time.sleep(SETTLE_S if apis else 0.5)
        zero = time.monotonic() + before
        earlier_cpu_s = [process.cpu_s() for process in processes]
        with _busy_loops(job.busy_loops), cpu.sampling() as samples:
            answers = asyncio.run(_play(job, requests, zero, state, repair))
        percent = 100 / (time.monotonic() - zero + before)
        shares = {it.name: round((it.cpu_s() - earlier) * percent, 1) for it, earlier in zip(processes, earlier_cpu_s)}
        events = _wind_down(state / "events")
        if exited := [process.name for process in processes if not process.is_running()]:
            raise RuntimeError(f"{', '.join(exited)} exited during the heat")
        if apis and not observer.polls:
            raise RuntimeError("the gateway never responded to GET /v1/mesh")
        router_cpu_s = round(sum(process.cpu_s() for process in processes), 1)
        counters = _counters(apis, folder)
        _explain(program, apis, answers, folder)
        stage_errors = stages.summarize(stages.compare(apis, requests, answers, events)) if apis else None
    shutil.copy(state / "events", folder / "events.jsonl")

    pulls, unsplit = events.pulls(zero), events.unsplit()
    rows = []
    for request, answer in zip(requests, answers):
        times = [time_s and round(time_s, 3) for time_s in (answer.first_s, answer.last_s)]
        served = [answer.error, int(request.tag in unsplit), pulls.get(request.tag, [])]
        rows.append([round(request.at, 2), request.workload, request.tokens, *times, *served])
    # While a gateway starts, it reports the engines that it has not polled yet.
    findings = [it for it in observer.findings(zero) if it[1] >= -before or blame.parts(it[2])]
    return job.key() | {
        "kind": job.contender.kind,
        "release": job.contender.release,
        "pairs": fault.pairs,
        "host": fault.host,
        "is_intermittent": fault.intermittent is not None,
        "output_tokens": shape.output_tokens,
        "cpu": cpu.mean_percent(samples),
        "router_cpu_s": router_cpu_s,
        "cpu_percent": shares,
        "counters": counters,
        "cached": round(events.cached_share(), 2),
        "untagged_s": events.untagged_s(zero - before, zero + during + after),
        "unfreed_blocks": [events.blocks(ids) for ids in events.unfreed()],
        "findings": findings if apis else None,
        "blamed": observer.blamed(zero),
        "gfs": observer.gfs(zero),
        "stage_errors_ms": stage_errors,
        "other_pulls": pulls.get((), []),
        "requests": rows,
    }


@contextmanager
def _busy_loops(count: int) -> Iterator[None]:
    command = ["setpriv", "--pdeathsig=KILL", "sh", "-c", "while :; do :; done"]
    with ExitStack() as stack:
        for _ in range(count):
            stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        yield


async def _play(job: Job, requests: list[load.Request], zero: float, state: Path, repair: ExitStack) -> list[Response]:
    shape, (before, during, _) = SHAPES[job.shape], job.seconds

    async def inject() -> None:
        if before:
            await asyncio.sleep(zero - time.monotonic())
            await asyncio.to_thread(lambda: repair.enter_context(FAULTS[job.fault].injected(job.seed, state)))
        await asyncio.sleep(zero + during - time.monotonic())
        await asyncio.to_thread(repair.close)

    # In overload, a request may have to wait for all others.
    timeout_s = TIMEOUT_S + (sum(job.seconds) * job.rate if job.rate > 1 else 0)
    answers, _ = await asyncio.gather(clients.play(contenders.urls(shape), shape, requests, zero, timeout_s), inject())
    return answers


def _wind_down(log: Path) -> Events:
    """Waits until no pull is in flight and no abandoned KV cache is held, and returns the events as of that moment.

    The gateway may start a test transfer at any time, so a later reading could show its KV cache as abandoned.
    """
    events = Events(log)

    def has_wound_down() -> bool:
        nonlocal events
        events = Events(log)
        abandoned, _ = events.unfreed()
        return not events.has_pulls_in_flight() and not any(id in abandoned for _, id in events.held())

    reached(has_wound_down, WIND_DOWN_S)
    return events


def _counters(apis: Sequence[str], folder: Path) -> dict[str, int]:
    """The gateways' counts of copies and of test transfers. All their metrics go into the heat's folder."""
    counters: Counter[str] = Counter()
    for number, api in enumerate(apis):
        text = get(f"{api}/metrics") or ""
        (folder / f"metrics-{number}.txt").write_text(text)
        for name, value in re.findall(r"^seam_gateway_(hedges|transfer_tests)_total\b.* (\S+)$", text, re.MULTILINE):
            counters[name] += round(float(value))
    return dict(counters)


def _explain(program: Path, apis: Sequence[str], answers: list[Response], folder: Path) -> None:
    """Keeps the explanations of the failed and the slowest requests."""
    if not apis:
        return
    worst = sorted(range(len(answers)), key=lambda at: (not answers[at].error, -(answers[at].first_s or 0)))
    with (folder / "explain.txt").open("w") as out:
        for number in worst[:EXPLAINED_REQUESTS]:
            command = [str(program.with_name("seamctl")), "explain", "-v", "--agent", apis[number % len(apis)]]
            subprocess.run([*command, f"fabric-{number}"], stdout=out, stderr=out, timeout=30, check=False)
