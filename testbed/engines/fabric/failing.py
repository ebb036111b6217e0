"""KV fetches fail at once on real vLLM. Every gateway must name the faulty part, and go on splitting prompts."""

import argparse
import asyncio
import itertools
import json
import re
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import blame
import clients
import contenders
import failures
import fleet
import load
import network
import timed_engines
from events import Events
from faults import FAULTS, Fault
from heat import SETTLE_S, TIMEOUT_S
from lib import jsonl
from lib.arguments import within
from lib.client import Response
from lib.loopback import get, metric
from model import MODEL, words
from observer import with_host_names
from shapes import Shape

# Of the race's faults with these names, only the affected pairs and the host to blame are used.
FAULT_NAMES = ("prefill-nic", "pair", "decode-nic")
# Requests a second. One prefill engine computes even the longest prompt before the next arrives.
RATE = 2
# Each decode engine then has several streams for a prompt to stall, so a healthy prefill engine is the better choice.
OUTPUT_TOKENS = 200
POLL_S = 0.25
MAX_NAMED_S = 10
MAX_FAILED_FETCHES = 40
MIN_SPLIT_SHARE = 0.9
# On a busy machine the healthy prefill engine has a real queue, which some prompts rightly avoid.
MIN_SPLIT_SHARE_IF_BUSY = 0.7


@dataclass(frozen=True)
class Job:
    gateways: int
    has_agents: bool
    fault: str
    seed: int
    seconds: tuple[int, int]
    """Before the fault, and during it."""
    has_engine_times: bool

    @property
    def label(self) -> str:
        agents = "agents" if self.has_agents else "alone"
        return f"{self.fault}-{self.gateways}-{agents}-{self.seed}"


@dataclass(frozen=True)
class Poll:
    at: float
    gateway: int | None
    """The gateway whose own findings these are, or None for those of the whole mesh."""
    findings: list[str]
    """Only those that blame a part for KV transfers."""


@dataclass(frozen=True)
class Result:
    named_s: float | None
    """From the first failed fetch until the last gateway named the faulty part, or None if one never did."""
    named_s_by_gateway: list[float | None]
    failed_fetches_until_named: int | None
    failed_fetches: int
    failed_fetches_in_metrics: int
    partial_findings: dict[str, float]
    """Those about one of a faulty host's pairs, and when each was first seen, counted from the start of the fault."""
    wrong_findings: dict[str, float]
    """Those that blame a healthy part, with the same times."""
    split: tuple[int, int]
    """How many of the prompts that arrived during the fault were split, and how many arrived."""
    split_in_second_half: tuple[int, int]
    requests: int
    errors: list[str]


def headline(finding: str) -> str:
    """A finding without its start, evidence and advice, whose figures change."""
    return re.split(r" since | \(|: ", finding)[0]


def says_failing(finding: str) -> bool:
    return " are failing" in finding


def faulty_part(fault: Fault) -> str:
    return fault.host or fault.pairs[0]


def blames_healthy_part(finding: str, fault: Fault) -> bool:
    return not blame.parts(finding) <= {faulty_part(fault), *fault.pairs}


def names_exactly(findings: Sequence[str], fault: Fault) -> bool:
    failing = [it for it in findings if says_failing(it)]
    if any(blames_healthy_part(it, fault) for it in failing):
        return False
    return any(faulty_part(fault) in blame.parts(it) for it in failing)


def read_findings(apis: Sequence[str]) -> Iterator[Poll]:
    """`/v1/mesh` merges the findings of all members, so only `/v1/status` shows what one gateway has concluded."""

    def poll(gateway: int | None, texts: list[str]) -> Poll:
        findings = [with_host_names(text) for text in texts]
        return Poll(time.monotonic(), gateway, [it for it in findings if blame.parts(it)])

    for number, api in enumerate(apis):
        if body := get(f"{api}/v1/status"):
            yield poll(number, json.loads(body).get("notes", []))
    if body := get(f"{apis[0]}/v1/mesh"):
        yield poll(None, [it["text"] for it in json.loads(body)["findings"]])


@contextmanager
def watching(apis: Sequence[str]) -> Iterator[list[Poll]]:
    polls: list[Poll] = []
    ended = threading.Event()

    def watch() -> None:
        while not ended.wait(POLL_S):
            polls.extend(read_findings(apis))

    with ThreadPoolExecutor(1) as thread:
        watcher = thread.submit(watch)
        try:
            yield polls
        finally:
            ended.set()
            watcher.result()


def draw_requests(job: Job, state: Path) -> list[load.Request]:
    """They arrive at an even pace. In a burst, a gateway may prefer an idle decode engine to a prefill queue."""
    before, during = job.seconds
    count = (before + during) * RATE
    # At one request a second, this draws many more than are needed.
    drawn = load.draw(Shape(rate=1), 1, job.seed, (0, 4 * count, 0), words(state / MODEL))
    return [replace(drawn[number], at=number / RATE - before) for number in range(count)]


async def play(job: Job, shape: Shape, requests: list[load.Request], zero: float, state: Path) -> list[Response]:
    """The fault begins at `zero`, and lasts until the last request has been answered."""
    answers = asyncio.create_task(clients.play(contenders.urls(shape), shape, requests, zero, TIMEOUT_S))
    await asyncio.sleep(zero - time.monotonic())
    with failures.ordered(failures.file_of(state), FAULTS[job.fault].pairs):
        return await answers


def failed_fetches_in_metrics() -> int:
    return round(sum(metric(host.url, "vllm:nixl_num_failed_transfers_total") for host in network.HOSTS.values()))


def first_seen(polls: Sequence[Poll], fault: Fault, zero: float) -> tuple[dict[str, float], dict[str, float]]:
    """Returns the partial findings and the wrong ones. Before the fault, every part is healthy."""
    partial: dict[str, float] = {}
    wrong: dict[str, float] = {}
    for poll in polls:
        at = round(poll.at - zero, 1)
        for finding in poll.findings:
            if poll.at < zero or blames_healthy_part(finding, fault):
                wrong.setdefault(headline(finding), at)
            elif faulty_part(fault) not in blame.parts(finding):
                partial.setdefault(headline(finding), at)
    return partial, wrong


def seconds_until_named(polls: Sequence[Poll], gateway: int, fault: Fault, failed_at: Sequence[float]) -> float | None:
    if not failed_at:
        return None
    for poll in polls:
        if poll.gateway == gateway and poll.at >= failed_at[0] and names_exactly(poll.findings, fault):
            return round(poll.at - failed_at[0], 2)
    return None


def split_since(start_s: float, requests: Sequence[load.Request], events: Events) -> tuple[int, int]:
    split = events.split()
    tags = [it.tag for it in requests if it.at >= start_s]
    return sum(tag in split for tag in tags), len(tags)


def run_heat(job: Job, programs: Path, state: Path, folder: Path) -> Result:
    shape, fault = Shape(output_tokens=OUTPUT_TOKENS, gateways=job.gateways), FAULTS[job.fault]
    contender = contenders.Contender.parse("agents" if job.has_agents else "gateway")
    before, during = job.seconds
    requests = draw_requests(job, state)
    timed_engines.clean(state)
    counted_earlier = failed_fetches_in_metrics()
    with contenders.serving(contender, shape, programs / "seam-agent", state, folder) as processes:
        time.sleep(SETTLE_S)
        zero = time.monotonic() + before
        with watching(contenders.api_urls(shape)) as polls:
            answers = asyncio.run(play(job, shape, requests, zero, state))
        if exited := [process.name for process in processes if not process.is_running()]:
            raise RuntimeError(f"{', '.join(exited)} exited during the heat")
    shutil.copy(state / "events", folder / "events.jsonl")
    for poll in polls:
        jsonl.append(folder / "findings.jsonl", asdict(poll) | {"at": round(poll.at - zero, 2)})

    events = Events(folder / "events.jsonl")
    failed_at = events.failed_pulls()
    by_gateway = [seconds_until_named(polls, number, fault, failed_at) for number in range(job.gateways)]
    named_s, until_named = None, None
    if None not in by_gateway:
        named_s = max(it for it in by_gateway if it is not None)
        until_named = sum(at <= failed_at[0] + named_s for at in failed_at)
    partial, wrong = first_seen(polls, fault, zero)
    return Result(
        named_s=named_s,
        named_s_by_gateway=by_gateway,
        failed_fetches_until_named=until_named,
        failed_fetches=len(failed_at),
        failed_fetches_in_metrics=failed_fetches_in_metrics() - counted_earlier,
        partial_findings=partial,
        wrong_findings=wrong,
        split=split_since(0, requests, events),
        split_in_second_half=split_since(during / 2, requests, events),
        requests=len(requests),
        errors=[it.error for it in answers if it.error],
    )


def check_naming(result: Result, part: str, by_counts: bool) -> tuple[str, bool]:
    if result.named_s is None or result.failed_fetches_until_named is None:
        gateways = len(result.named_s_by_gateway)
        return f"{result.named_s_by_gateway.count(None)} of {gateways} gateways never named exactly {part}", False
    fetches = result.failed_fetches_until_named
    what = f"every gateway named {part} after {result.named_s:.1f} s and {fetches} failed fetches"
    if by_counts:
        return f"{what}, and must before {MAX_FAILED_FETCHES} fetches", fetches < MAX_FAILED_FETCHES
    return f"{what}, and may take {MAX_NAMED_S} s", result.named_s <= MAX_NAMED_S


def checks(job: Job, result: Result, by_counts: bool) -> Iterator[tuple[str, bool]]:
    counted = result.failed_fetches_in_metrics
    yield f"{result.failed_fetches} fetches failed, and vLLM counted {counted}", counted > 0
    yield check_naming(result, faulty_part(FAULTS[job.fault]), by_counts)

    wrong = [f"at {at} s: {text}" for text, at in result.wrong_findings.items()]
    what = f"{len(wrong)} findings blamed a healthy part {wrong or ''}"
    if by_counts:
        # Busy CPUs can make a healthy path slow, but they cannot make its fetches fail.
        yield what, not any(says_failing(it) for it in wrong)
    else:
        yield what, not wrong

    split, arrived = result.split_in_second_half
    what = f"{result.split[0]} of {result.split[1]} prompts were split during the fault"
    least_share = MIN_SPLIT_SHARE_IF_BUSY if by_counts else MIN_SPLIT_SHARE
    what += f", and {split} of {arrived} in its second half, where {least_share:.0%} must be"
    yield what, split >= least_share * arrived
    errors = result.errors
    yield f"{len(errors)} of {result.requests} requests failed {sorted(set(errors)) or ''}", not errors


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="failing", description=__doc__, allow_abbrev=False)
    add = parser.add_argument
    add("out", type=Path, metavar="OUT", help="gets results.jsonl, and a folder of logs for each heat")
    add("--gateways", nargs="+", type=within(1, 8), default=[1, 2, 4], metavar="N", help="default: 1 2 4")
    add("--agents", nargs="+", choices=["no", "yes"], default=["no", "yes"], help="default: both")
    add("--faults", nargs="+", choices=FAULT_NAMES, default=FAULT_NAMES, help="default: all")
    add("--seeds", nargs="+", type=int, default=[1], metavar="N", help="default: 1")
    add("--seconds", nargs=2, type=within(5, 600), default=[8, 15], metavar=("BEFORE", "DURING"), help="default: 8 15")
    add("--engine-times", action="store_true", help="start the decode engines with --enable-per-request-metrics")
    add("--by-counts", action="store_true", help="judge by counts and not by times, as on a busy machine")
    for hidden in "--installed", "--programs":
        add(hidden, type=lambda text: Path(text).resolve(), required=True, help=argparse.SUPPRESS)
    return parser.parse_args()


def jobs_of(args: argparse.Namespace) -> Iterator[Job]:
    for fault, gateways, agents, seed in itertools.product(args.faults, args.gateways, args.agents, args.seeds):
        yield Job(gateways, agents == "yes", fault, seed, tuple(args.seconds), args.engine_times)


def main() -> None:
    args = parse_arguments()
    out = args.out.resolve()
    logs = out / "engines"
    logs.mkdir(parents=True, exist_ok=True)
    hosts = list(network.HOSTS.values())
    decode_flags = [timed_engines.ENGINE_TIMES] if args.engine_times else []
    failed = []
    with ExitStack() as stack:
        launcher = stack.enter_context(fleet.launching(args.installed, ["--preload"]))
        temporary = tempfile.TemporaryDirectory(prefix="seam-fabric-", ignore_cleanup_errors=True)
        state = Path(stack.enter_context(temporary))
        stack.enter_context(network.built(hosts))
        stack.enter_context(timed_engines.running(hosts, args.installed, launcher, state, logs, None, decode_flags))
        for job in jobs_of(args):
            folder = Path(tempfile.mkdtemp(prefix=f"{job.label}-", dir=out))
            print(folder, flush=True)
            result = run_heat(job, args.programs, state, folder)
            verdicts = list(checks(job, result, args.by_counts))
            for what, ok in verdicts:
                print(f"  {'ok' if ok else 'FAILED'}: {what}".rstrip(), flush=True)
            passed = all(ok for _, ok in verdicts)
            jsonl.append(out / "results.jsonl", asdict(job) | asdict(result) | {"passed": passed})
            if not passed:
                failed.append(job.label)
    if failed:
        sys.exit(f"FAILED: {', '.join(failed)}")


if __name__ == "__main__":
    main()
