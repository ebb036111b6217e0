"""Chats share a healthy fleet with long documents. How many of them meet their targets, through each router?"""

import argparse
import asyncio
import itertools
import json
import os
import random
import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import cpu
import flaky_proxy
import fleet
import gateway
import prometheus
import target_loads
from lib import jsonl, routers
from lib.arguments import within
from lib.loopback import HOST, get
from lib.processes import Process, wait_until
from model import MODEL, words
from target_loads import STRETCH, TPOT_TARGET_S, TTFT_TARGET_S

KV_TOKENS = 420_000
# The ports of an agent follow from its number, and those of lower numbers are the engines'.
FIRST_AGENT = 11
SEAM = ("seam", "seam-no-target", "seam-two", "seam-agents")
# The policy of each rival that spreads prompts by load.
RIVALS = {
    "smg": "--log-level error --policy least_load --load-monitor-interval 1",
    "vllm-router": "--log-level error --policy power_of_two",
}
# How many times slower `--slow` makes each part.
SLOWNESS = {"prefill": 4, "decode": 6, "link": 60}
# The estimate of the capacity should be within this share of the sustainable load.
TOLERANCE = 0.15
POLL_S = 2
TUNING = ("--scheduling-policy", "priority", "--long-prefill-token-threshold", "1024")
CLASSES = f"""
[[policy.workloads]]
name = "interactive"
ttft_target = "{round(1000 * STRETCH * TTFT_TARGET_S)}ms"
tpot_target = "{round(1000 * STRETCH * TPOT_TARGET_S)}ms"
"""


def heat(text: str) -> tuple[float, str]:
    load, _, router = text.partition(" ")
    if router.partition(" ")[0] not in (*SEAM, *RIVALS):
        raise argparse.ArgumentTypeError(f"found '{text}', allowed a load and one of {', '.join((*SEAM, *RIVALS))}")
    return within(0.01, 10.0)(load), router


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="targets", description=__doc__)
    add = parser.add_argument
    add("results", type=Path, help="gets a line of JSON for each heat; the routers' logs go beside it")
    add("--heats", nargs="+", type=heat, required=True, metavar="'LOAD ROUTER [FLAG...]'", help="such as '0.8 seam'")
    add("--seeds", nargs="+", type=int, default=[1], metavar="SEED")
    add("--seconds", type=within(10, 3600), default=120, help="default: 120")
    add("--chat-share", type=within(0.01, 1.0), default=0.4, help="the chats' share of the load (default: 0.4)")
    add("--output-tokens", type=within(2, 1000), default=33, help="default: 33")
    add("--prefills", type=within(1, 3), default=2, help="the prefill engines among the four (default: 2)")
    add("--pool", action="store_true", help="four aggregated engines, in place of prefill and decode engines")
    add("--tuned", action="store_true", help="the engines schedule by priority, and split long prompts")
    add("--one-class", action="store_true", help="clients name no class")
    add("--endless", action="store_true", help="the documents that are left when the last chat ends are given up")
    add("--kv-tokens", type=within(40_000, 10**6), default=KV_TOKENS, help=f"of each engine (default: {KV_TOKENS})")
    add("--slow", choices=SLOWNESS, help="makes the prefill engines, the decode engines or the links slow")
    add("--retries", action="store_true", help="a proxy in front of each prefill engine loses some requests")
    add("--prometheus", action="store_true", help="Prometheus scrapes Seam, and the alerts that fire are recorded")
    add("--check-capacity", action="store_true", help="adds a heat on either side of the load that Seam predicts")
    add("--max-missed", type=within(0.0, 1.0), help="fail if a heat has a larger share of misses, or a failed request")
    add("--installed", type=Path, help=argparse.SUPPRESS)
    add("--programs", type=Path, help=argparse.SUPPRESS)
    add("--install-only", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    args.traces = Path(os.environ.get("SEAM_TRACE_DIR", ""))
    for name in target_loads.CHAT_TRACE, target_loads.DOCUMENT_TRACE:
        if not (args.traces / name).is_file():
            parser.error(f"SEAM_TRACE_DIR: found no {name} in '{args.traces}'")
    if args.prometheus and not shutil.which("prometheus"):
        parser.error("--prometheus: found no program prometheus on the PATH")
    return args


def start_agents(args: argparse.Namespace, workers: Sequence[routers.Worker], state: Path, stack: ExitStack) -> None:
    for number, worker in enumerate(workers, start=FIRST_AGENT):
        command: list[str | Path] = [args.programs / "seam-agent", routers.secret_flag(args.programs, state)]
        command += ["--role", worker.role, "--engine", worker.url, "--seed", HOST, f"--set=node.name=host-{number}"]
        command += [f"--set=mesh.bind={HOST}:{7981 + 10 * number}", f"--set=api.bind={routers.api_address(number)}"]
        log = args.results.with_suffix(f".host-{number}.log")
        stack.enter_context(Process(f"agent {number}", command, log, own_session=False))


@contextmanager
def reachable(
    args: argparse.Namespace, engines: Sequence[fleet.Engine], roles: Sequence[str], seed: int
) -> Iterator[list[routers.Worker]]:
    """Yields the engines as the router is given them. A lost request is held for as long as its target allows."""
    with ExitStack() as stack:
        workers = []
        for engine, role in zip(engines, roles):
            url = engine.url
            if args.retries and role != "decode":
                url = stack.enter_context(flaky_proxy.serving(url, STRETCH * TTFT_TARGET_S, seed))
            workers.append(routers.Worker(url, role))
        yield workers


@contextmanager
def serving(
    args: argparse.Namespace, router: str, workers: Sequence[routers.Worker], state: Path
) -> Iterator[list[str]]:
    """Yields the URLs for clients."""
    name, *flags = router.split()
    if name in RIVALS:
        flags = flags or RIVALS[name].split()
    elif name != "seam-no-target":
        (state / "classes.toml").write_text(CLASSES)
        flags += ["--config", str(state / "classes.toml")]
    program = routers.find_program(name, args.programs)
    with ExitStack() as stack:
        urls = []
        for number in range(2 if name == "seam-two" else 1):
            in_mesh = [routers.secret_flag(args.programs, state), *routers.mesh_flags(number)]
            own_flags = [*flags, *in_mesh] if name in ("seam-two", "seam-agents") else flags
            front = routers.Router(program, [] if name == "seam-agents" else workers, own_flags)
            process = stack.enter_context(front.start(args.results.with_suffix(f".{name}-{number}.log"), state))
            if name == "seam-agents":
                start_agents(args, workers, state, stack)
            if name in SEAM:
                wait_until(lambda: count_up() == len(workers), gateway.START_TIMEOUT_S, "all engines are up", [process])
            front.wait_until_ready(MODEL, [process])
            urls.append(front.url)
        if args.prometheus and name in SEAM:
            members = [(f"gateway-{number}", "gateway", routers.api_address(number)) for number in range(len(urls))]
            for number, worker in enumerate(workers if name == "seam-agents" else [], start=FIRST_AGENT):
                members.append((f"host-{number}", worker.role, routers.api_address(number)))
            stack.enter_context(prometheus.scraping(members, args.results.with_suffix(".prometheus.log")))
        yield urls
        if name in SEAM:
            args.results.with_suffix(f".{name}.metrics").write_text(get(f"{gateway.API}/metrics") or "")


def count_up() -> int:
    return sum(engine["state"] == "up" for engine in gateway.engines())


def computed_tokens(engines: Sequence[fleet.Engine]) -> float:
    return sum(it.metric("prefix_cache_queries_total") - it.metric("prefix_cache_hits_total") for it in engines)


def busy_s(tokens: float, requests: Sequence[target_loads.Request]) -> float:
    """The time that these tokens need in prompts like the answered ones, without what slices add to it."""
    answered = [it.tokens for it in requests if not it.is_cut_off]
    return STRETCH * sum(map(target_loads.prompt_s, answered)) * tokens / sum(answered)


def overview() -> dict[str, Any]:
    """What `seamctl status` shows; empty for another router."""
    return dict(json.loads(get(f"{gateway.API}/v1/mesh") or "{}"))


async def send_and_watch(
    args: argparse.Namespace, requests: Sequence[target_loads.Request], urls: Sequence[str]
) -> tuple[list[Any], list[str]]:
    """Returns Seam's estimate of the capacity as of the last arrival, and its last warning on each topic until then."""
    sending = target_loads.send(requests, urls, args.output_tokens, not args.one_class, args.endless, args.tuned)
    task = asyncio.create_task(sending)
    end = time.monotonic() + args.seconds
    mesh: dict[str, Any] = {}
    warnings = {}
    while time.monotonic() < end and not task.done():
        await asyncio.wait([task], timeout=POLL_S)
        mesh = await asyncio.to_thread(overview)
        for finding, diagnosis in zip(mesh.get("findings", []), mesh.get("diagnoses", [])):
            if finding["level"] != "notice":
                warnings[diagnosis["topic"]] = finding["text"]
    await task
    return list(mesh.get("capacity", [])), list(warnings.values())


def run_heat(
    args: argparse.Namespace, engines: Sequence[fleet.Engine], state: Path, load: float, router: str, seed: int
) -> dict[str, Any]:
    roles = ["both"] * 4 if args.pool else ["prefill"] * args.prefills + ["decode"] * (4 - args.prefills)
    computing = [engine for engine, role in zip(engines, roles) if role != "decode"]
    for engine, role in zip(engines, roles):
        engine.reset()
        engine.set_factor(STRETCH * SLOWNESS[role] if role == args.slow else STRETCH)
    dice, vocabulary = random.Random(f"{seed} {load}"), list(words(args.installed / "model/distilgpt2"))
    requests = []
    for workload, lengths in target_loads.read_lengths(args.traces).items():
        share = args.chat_share if workload == "interactive" else 1 - args.chat_share
        requests += target_loads.draw(dice, workload, lengths, vocabulary, args.seconds, len(computing) * load * share)
    with (
        reachable(args, engines, roles, seed) as workers,
        serving(args, router, workers, state) as urls,
        cpu.sampling() as samples,
    ):
        began, earlier_tokens = time.monotonic(), computed_tokens(computing)
        capacity, warnings = asyncio.run(send_and_watch(args, requests, urls))
        busy = busy_s(computed_tokens(computing) - earlier_tokens, requests) / (time.monotonic() - began)
        attainment = overview().get("attainment", [])
        monitoring = prometheus.figures() if args.prometheus and router.split()[0] in SEAM else {}
    result: dict[str, Any] = {"load": load, "router": router, "seed": seed, "seconds": args.seconds}
    result |= {"pool": args.pool, "one_class": args.one_class, "endless": args.endless, "chat_share": args.chat_share}
    result |= {"prefills": len(computing), "tuned": args.tuned, "output_tokens": args.output_tokens}
    result |= {"kv_tokens": args.kv_tokens, "slow_part": args.slow, "retries": args.retries}
    result |= {"seams_warnings": warnings, **monitoring}
    result |= target_loads.figures(requests)
    if attainment and attainment[0]["goal"]:
        result["seams_misses"] = attainment[0]["hour"]["misses"]
    if capacity:
        result["seams_capacity"] = capacity[0]["roles"]
    return result | {"busy_pct": round(100 * busy / len(computing)), "cpu_pct": cpu.mean_percent(samples)}


def loads_around_prediction(result: dict[str, Any]) -> list[float]:
    """If the prediction is within its tolerance, the first of these loads is sustainable and the second is not."""
    growths = [role["growth"] for role in result.get("seams_capacity", []) if role["growth"]]
    if not growths:
        return []
    return [round(result["load"] * min(growths) / factor, 3) for factor in (1 + TOLERANCE, 1 - TOLERANCE)]


def main() -> int:
    args = parse_arguments()
    for _, router in args.heats:
        routers.find_program(router.split()[0], args.programs)
    if args.install_only:
        return 0
    # The output check gets its answers without a model, which would take the CPUs from the engines.
    os.environ["TIMED_GPU_COPIES"] = "1"
    if args.slow == "link":
        os.environ["TIMED_LINK_FACTOR"] = str(SLOWNESS["link"])
    args.results.parent.mkdir(parents=True, exist_ok=True)
    has_failed = False
    flags = TUNING if args.tuned else ()
    with fleet.running(args.installed, args.kv_tokens, flags, "" if args.pool else "nixl") as (state, engines):

        def run(load: float, router: str, seed: int) -> dict[str, Any]:
            result = run_heat(args, engines, state, load, router, seed)
            print(json.dumps(result), flush=True)
            jsonl.append(args.results, result)
            return result

        for (load, router), seed in itertools.product(args.heats, args.seeds):
            result = run(load, router, seed)
            if args.max_missed is not None:
                has_failed |= result["failed"] > 0 or result["missed"] > args.max_missed * result["chats"]
            for other_load in loads_around_prediction(result) if args.check_capacity else []:
                run(other_load, router, seed)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
