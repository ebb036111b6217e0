"""Checks Seam's gateway against real vLLM, with agents and as one command.

Started by `run`. README.md lists the checks.
"""

import itertools
import sys
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import openai

import ranks
from agents import NO_CHECKS, Gateway
from checks import Expected, check_table, compare
from client import Answer, ask, connect
from cluster import Cluster, running
from engines import MODEL, Engine, crash_with_a_request
from figures import heading, row
from lib.processes import stop_all, wait_until
from load import Load
from prompts import Prompt, Request, requests
from reference import Reference, query_reference
from resumable import Baseline, Streams, check_streams, long_cases

AT_ONCE = 8
# Per gateway. A starting engine uses one of the two CPUs.
AT_ONCE_MEANWHILE = 3
# Per gateway, half of them chats. They are long enough to be in flight at the crash.
LONG_STREAMS, LONG_STREAM_TOKENS = 4, 48
# Shorter than the 30 s after which vLLM frees unfetched KV blocks by itself.
IDLE_S = 15
SPLIT_SHARE = 0.95
VICTIM = "decode-1"
REPORTING = "decode-0"


def limit_s(answers: int) -> float:
    """Returns the timeout for this many responses."""
    return 60 + 3 * answers


def ask_engines(cluster: Cluster, prompts: list[Prompt]) -> dict[Prompt, Reference]:
    """Gets the reference response for each prompt. Each decode engine is queried
    directly for its share, one prompt at a time."""

    def pair(client: openai.OpenAI, prompt: Prompt) -> tuple[Prompt, Reference]:
        return prompt, query_reference(client, prompt)

    loads = [
        Load(partial(pair, connect(engine.url)), prompts[n :: len(cluster.decode)], 1)
        for n, engine in enumerate(cluster.decode)
    ]
    return dict(
        itertools.chain.from_iterable(
            load.wait(limit_s(len(prompts))) for load in loads
        )
    )


def answer_all(
    cluster: Cluster, gateway: Gateway, wanted: list[Request], expected: Expected
) -> Answer:
    """Checks that all responses are right and almost all were split. Returns one."""
    before = sum(engine.pulls() for engine in cluster.decode)
    began = time.monotonic()
    load = Load(partial(ask, connect(gateway.url)), wanted, AT_ONCE)
    answers = load.wait(limit_s(len(wanted)))
    seconds = time.monotonic() - began
    row(f"responses, {AT_ONCE} requests at a time", len(answers))
    row("  per second", f"{len(answers) / seconds:.1f}")
    compare(answers, expected)
    split = sum(engine.pulls() for engine in cluster.decode) - before
    row("  decoded from the KV cache of a prefill engine", split)
    if split < SPLIT_SHARE * len(wanted):
        raise RuntimeError(f"only {split} of {len(wanted)} requests were split")
    return answers[-1]


def check_idle(cluster: Cluster, gateway: Gateway) -> None:
    """No request is left in the gateway or an engine, and no KV block leaked."""
    wait_until(gateway.is_idle, IDLE_S, "the gateway has no requests in flight")
    for engine in cluster.engines.values():
        what = f"{engine.name} has no requests and holds no KV blocks"
        wait_until(engine.is_idle_now, IDLE_S, what)
        if expired := engine.metric("vllm:nixl_num_kv_expired_reqs_total"):
            raise RuntimeError(f"{engine.name}: KV of {expired:.0f} requests expired")
    row("requests or KV blocks left behind", 0)


def check_gateway(
    cluster: Cluster, gateway: Gateway, wanted: list[Request], expected: Expected
) -> str:
    """Checks valid requests. Returns `seamctl explain` of one of them."""
    models = [model.id for model in connect(gateway.url).models.list()]
    if models != [MODEL]:
        raise RuntimeError(f"the gateway's models are {models}")
    answer = answer_all(cluster, gateway, wanted, expected)
    explained = gateway.explain(answer.request_id)
    check_idle(cluster, gateway)
    return explained


def served_by(engine: Engine, answers: list[Answer]) -> list[Answer]:
    log = engine.process.log.read_text()
    return [answer for answer in answers if answer.id and answer.id in log]


def lose_an_engine(
    cluster: Cluster,
    gateways: Mapping[str, Gateway],
    wanted: list[Request],
    expected: Expected,
) -> None:
    """A decode engine crashes under load from all gateways, and is restarted. No request fails."""
    victim = cluster.engines[VICTIM]
    each = LONG_STREAMS // 2 * len(gateways)
    baseline = Baseline(cluster.decode, MODEL, long_cases(each, each, LONG_STREAM_TOKENS))
    retries = "seam_gateway_retries_total"
    before = {name: gateway.metric(retries) for name, gateway in gateways.items()}
    # Each gateway has its own prompts, so that none finds the other's KV.
    prompts = list(expected)
    share = len(prompts) // len(gateways)
    loads = {}
    for n, (name, gateway) in enumerate(gateways.items()):
        own = prompts[n * share : (n + 1) * share]
        tasks = itertools.cycle([it for it in wanted if it.prompt in own])
        loads[name] = Load(partial(ask, connect(gateway.url)), tasks, AT_ONCE_MEANWHILE)
    try:
        wait_until(lambda: victim.running() > 1, 60, f"{VICTIM} has requests in flight")
        streams = {
            name: Streams(gateway.url, MODEL, baseline.cases[n :: len(gateways)], LONG_STREAMS)
            for n, (name, gateway) in enumerate(gateways.items())
        }
        wait_until(lambda: all(it.begun() == LONG_STREAMS for it in streams.values()), 60, "the long streams begin")
        crash_with_a_request(victim, cluster.engines["prefill-0"])
        wait_until(lambda: not victim.process.is_running(), 60, f"{VICTIM} exits")
        victim.process.kill()
        engine = cluster.start_engine(VICTIM)
        row("healthy again, after seconds", f"{cluster.wait_for(engine):.0f}")
        wait_until(
            lambda: (
                engine.pulls() >= 5
                and all(served_by(engine, load.results()) for load in loads.values())
            ),
            60,
            f"{VICTIM} gets requests from every gateway again",
        )
    finally:
        for load in loads.values():
            load.stop()
    for name, gateway in gateways.items():
        answers = loads[name].wait(limit_s(AT_ONCE_MEANWHILE))
        row(f"responses during the crash, {name}", len(answers))
        compare(answers, expected)
        row("  retries", gateway.metric(retries) - before[name])
        row("  served by the restarted engine", len(served_by(engine, answers)))
        row(f"long streams during the crash, {name}", LONG_STREAMS)
        check_streams(gateway, baseline, streams[name].wait())
        wait_until(gateway.is_idle, IDLE_S, f"no requests are in flight, {name}")
    if not any(("failure", "moved") in gateway.moves() for gateway in gateways.values()):
        raise RuntimeError("no stream was continued after the crash")


def check_disaggregated(cluster: Cluster, count: int) -> None:
    began = time.monotonic()
    cluster.reporting = REPORTING
    cluster.start_engines()
    row(
        f"{len(cluster.engines)} engines healthy, after seconds",
        f"{time.monotonic() - began:.0f}",
    )
    wanted = requests(count)
    prompts = list(dict.fromkeys(request.prompt for request in wanted))
    expected = ask_engines(cluster, prompts)
    row("reference responses from a single engine", len(expected))

    # Before any agent runs. The first half of the requests has every prompt once.
    heading("One command")
    direct = cluster.start_one_command(list(cluster.engines.values()), *NO_CHECKS)
    print(f"\n{check_gateway(cluster, direct, wanted[: len(prompts)], expected)}")

    heading("With agents")
    # As with NO_CHECKS, the engines' counters must show only this test's requests.
    meshed = cluster.start_agents(more='output_check = "off"\n')
    print(f"\n{check_gateway(cluster, meshed, wanted, expected)}")
    if "takes samples" not in cluster.engines[REPORTING].process.log.read_text():
        raise RuntimeError(f"the agent of {REPORTING} accepted no connector sample")

    # After the leak checks: if a decode engine rejects a body while parsing it, the
    # prefill engine holds the KV until it expires.
    heading("Kinds of requests answered as by a single engine")
    gateways = {"one command": direct, "with agents": meshed}
    for name, gateway in gateways.items():
        check_table(name, "vllm", cluster.decode[0], gateway, MODEL)

    heading(f"{VICTIM} crashes")
    lose_an_engine(cluster, gateways, wanted, expected)
    for engine in cluster.engines.values():
        if not engine.process.is_running():
            raise RuntimeError(f"{engine.name} exited unexpectedly")


def main() -> int:
    installed, programs, count = Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3])
    with running(installed, programs) as cluster:
        began = time.monotonic()
        check_disaggregated(cluster, count)
        # Frees the memory, and keeps these logs out of a later failure's output.
        stop_all(cluster.processes)
        cluster.processes.clear()
        ranks.check(cluster)
        print()
        row("total seconds", f"{time.monotonic() - began:.0f}")
    print("passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
