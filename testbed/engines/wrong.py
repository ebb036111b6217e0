"""Tests the output check on real engines. It prints times, and fails only on a wrong verdict or answer.

engines   vLLM: a NaN, zeroed layers and noise, under traffic and after a pause; one rank of two; clients' garbage
examine   vLLM: `seamctl check --worker-urls` on three healthy engines, and then with noise in one and another slow
pairs     vLLM with NIXL, two prefill and two decode engines: one pair reads the wrong blocks
sglang    SGLang: noise
routers   vLLM: the wrong answers through Seam and through vllm-router, with noise in one engine of two
healthy   vLLM: many checks of healthy engines under load, in pools that mix float32 and bfloat16
"""

import argparse
import json
import subprocess
import time
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import engines
import sglang_engines
from agents import Gateway
from cluster import Cluster, running
from engines import MODEL, Engine, Role
from figures import heading, row
from lib.arguments import within
from lib.loopback import call, free_port, open_url, post
from lib.processes import stop_all, wait_until
from lib.routers import Router, Worker
from wrong_clients import TIMEOUT_S, Clients, Damage

Culprit = tuple[str, str, list[int], str | None]
"""A finding's part, engine, ranks and decode engine."""

ANSWERS_AFTER_VERDICT = 8
SLOWDOWN = 4
PAIRS: dict[str, Role] = {"prefill-0": "prefill", "prefill-1": "prefill", "decode-0": "decode", "decode-1": "decode"}
CHECKS = "seam_gateway_checks_total"


def excluded(gateway: Gateway) -> list[Culprit]:
    findings = (it for it in gateway.checks()["findings"] if not it["ended_ms"] and not it["not_excluded"])
    return [(it["part"], it["engine"], it["ranks"], it["decode"]) for it in findings]


def adopt(cluster: Cluster, started: list[Engine]) -> list[Engine]:
    cluster.engines |= {engine.name: engine for engine in started}
    cluster.processes += [engine.process for engine in started]
    for engine in started:
        cluster.wait_for(engine)
    return started


def start_pool(cluster: Cluster, ranks: list[int]) -> tuple[list[Engine], list[Damage]]:
    switches = [Damage(f"w{at}", cluster.state, count) for at, count in enumerate(ranks)]
    started = [
        engines.start_aggregated(f"w{at}", count, cluster.installed, cluster.state, (), switches[at].environment)
        for at, count in enumerate(ranks)
    ]
    return adopt(cluster, started), switches


def find(what: str, gateway: Gateway, clients: Clients, fault: Callable[[], None], culprit: Culprit) -> None:
    """Causes a fault under traffic. The culprit must be excluded, and all later answers must be right."""
    gateway.wait_for_checks(TIMEOUT_S)
    with clients.running(gateway.url) as load:
        fault()
        seconds = wait_until(lambda: excluded(gateway) == [culprit], TIMEOUT_S, f"{culprit} is excluded")
        found_at = time.monotonic()

        def later() -> list[bool]:
            return [answer.is_right for answer in load.results() if answer.sent_at > found_at]

        wait_until(lambda: len(later()) >= ANSWERS_AFTER_VERDICT, TIMEOUT_S, "answers continue")
    row(f"{what}: excluded after seconds", f"{seconds:.1f}")
    row("  received", json.dumps(gateway.checks()["findings"][0]["sample"]["received"]))
    gateway.wait_for_checks(TIMEOUT_S)
    if not all(later()) or any(it.status != 200 for it in load.results()) or excluded(gateway) != [culprit]:
        raise RuntimeError(f"{what}: found {excluded(gateway)}, with the answers {load.results()}")


def mend(gateway: Gateway, switch: Damage) -> None:
    switch.set()
    row("  back by itself after seconds", f"{wait_until(lambda: not excluded(gateway), TIMEOUT_S, 'it is back'):.1f}")


def during_pause(gateway: Gateway, engine: Engine, change: Callable[[], None]) -> None:
    def control(route: str) -> None:
        open_url(urllib.request.Request(engine.url + route, method="POST"), timeout=TIMEOUT_S).close()

    control("/pause?mode=keep")
    wait_until(lambda: gateway.engine(engine)["state"] == "asleep", TIMEOUT_S, "the gateway sees the pause")
    change()
    control("/resume")


def check_engines(cluster: Cluster, _: argparse.Namespace) -> None:
    (single, double), (switch, ranks) = start_pool(cluster, [1, 2])
    clients, gateway = Clients(single, MODEL), cluster.start_one_command([single, double])
    whole: Culprit = ("engine", gateway.engine(single)["name"], [], None)

    heading("A client asks for garbage")
    gateway.wait_for_checks(TIMEOUT_S)
    for token in 0, 4210, 0:
        body = {"model": MODEL, "prompt": "Hi", "max_tokens": 100, "logit_bias": {str(token): 100}}
        row("  received", json.dumps(post(f"{gateway.url}/v1/completions", body)[1]["choices"][0]["text"][:8]))
    gateway.wait_for_checks(TIMEOUT_S)
    if gateway.checks()["findings"]:
        raise RuntimeError(f"a client has caused {gateway.checks()['findings']}")

    heading("Faults under traffic")
    for weights in "zero", "noise":
        find(weights, gateway, clients, lambda: switch.set(weights=weights), whole)  # noqa: B023 (called at once)
        mend(gateway, switch)
    one_rank: Culprit = ("engine", gateway.engine(double)["name"], [1], None)
    find("noise in one rank of two", gateway, clients, lambda: ranks.set(weights="noise", rank=1), one_rank)
    mend(gateway, ranks)

    heading("An engine wakes with a fault")
    find("noise", gateway, clients, lambda: during_pause(gateway, single, lambda: switch.set(weights="noise")), whole)
    mend(gateway, switch)

    # This comes last, because NaNs stay in the KV cache when the weights are mended.
    heading("A NaN under traffic")
    find("nan", gateway, clients, lambda: switch.set(weights="nan"), whole)

    heading("A gateway starts while an engine has a fault")
    stop_all([gateway.agent.process])
    gateway = cluster.start_one_command([single, double])
    row("excluded after seconds", f"{wait_until(lambda: excluded(gateway) == [whole], TIMEOUT_S, 'it is found'):.1f}")


def examine(cluster: Cluster, args: argparse.Namespace) -> None:
    started, (_, damaged, slow) = start_pool(cluster, [1, 1, 1])

    def expect(status: int, marks: list[list[str]]) -> None:
        words = ["check", "--worker-urls", *(engine.url for engine in started)]
        print("$ seamctl", *words, flush=True)
        command = [args.programs / "seamctl", *words]
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
        print(f"{done.stdout}exit status {done.returncode}", flush=True)
        rows = [line for line in done.stdout.splitlines() if line.startswith(" 127.0.0.1-")]
        found = [[mark for mark in ("WRONG", "SLOW") if mark in line] for line in rows]
        if (done.returncode, found) != (status, marks):
            raise RuntimeError(f"expected the status {status} and the marks {marks}, found {found}")

    heading("Three healthy engines")
    expect(0, [[], [], []])
    heading(f"The second has noise in its weights, and each step of the third takes {SLOWDOWN} times as long")
    damaged.set(weights="noise")
    slow.set(slow=SLOWDOWN)
    expect(1, [[], ["WRONG"], ["SLOW"]])


def check_pairs(cluster: Cluster, _: argparse.Namespace) -> None:
    switch = Damage("decode-1", cluster.state)
    environments = {"decode-1": switch.environment}
    started = [
        engines.start(name, role, free_port(), cluster.installed, cluster.state, None, environments.get(name))
        for name, role in PAIRS.items()
    ]
    clients = Clients(adopt(cluster, started)[0], MODEL)
    gateway = cluster.start_one_command(started, local_below_tokens=1)
    prefill, decode = (gateway.engine(cluster.engines[name])["name"] for name in ("prefill-0", "decode-1"))
    pair: Culprit = ("pair", prefill, [], decode)
    heading("One pair of four reads the wrong blocks")
    find("under traffic", gateway, clients, lambda: switch.set(transfers_from="prefill-0"), pair)
    print(gateway.seamctl("engines"))
    stop_all([gateway.agent.process])
    gateway = cluster.start_one_command(started, local_below_tokens=1)
    seconds = wait_until(lambda: excluded(gateway) == [pair], TIMEOUT_S, "it is found")
    row("from the start of a gateway: excluded after seconds", f"{seconds:.1f}")
    mend(gateway, switch)


def check_sglang(cluster: Cluster, _: argparse.Namespace) -> None:
    switch = Damage("w0", cluster.state)
    started = [
        sglang_engines.start(name, "both", cluster.installed, cluster.state, environment)
        for name, environment in (("w0", switch.environment), ("w1", None))
    ]
    clients = Clients(adopt(cluster, started)[1], sglang_engines.MODEL)
    gateway = cluster.start_one_command(started)
    heading("A fault under traffic")
    find("noise", gateway, clients, lambda: switch.set(weights="noise"), ("engine", gateway.engine(started[0])["name"], [], None))


def compare_routers(cluster: Cluster, args: argparse.Namespace) -> None:
    started, (switch, _) = start_pool(cluster, [1, 1])
    clients = Clients(started[0], MODEL)

    def play(name: str, url: str, before_fault: Callable[[], None] = lambda: None) -> None:
        with clients.running(url, 4) as load:
            wait_until(lambda: len(load.results()) >= 20, TIMEOUT_S, "traffic flows")
            before_fault()
            switch.set(weights="noise")
            began = time.monotonic()
            time.sleep(args.seconds)
        switch.set()
        answers = [it for it in load.results() if it.sent_at > began]
        wrong = [it.sent_at - began for it in answers if not it.is_right]
        heading(f"{name}, in the {args.seconds} s after the fault")
        row("answers", len(answers))
        row("  wrong", len(wrong))
        row("  errors", sum(it.status != 200 for it in answers))
        row("  the last wrong one was asked for after seconds", f"{max(wrong, default=0):.0f}")

    def check_and_wait(gateway: Gateway, delay_s: int) -> None:
        """A check that was asked for restarts the period."""
        call(f"{gateway.agent.url}/v1/checks", {"is_quick": True})
        gateway.wait_for_checks(TIMEOUT_S)
        time.sleep(delay_s)

    # The number of wrong answers depends on when in the check's period the fault begins.
    for delay_s in args.delays:
        gateway = cluster.start_one_command(started)
        gateway.wait_for_checks(TIMEOUT_S)
        play(f"Seam, with the fault {delay_s} s after a check", gateway.url, partial(check_and_wait, gateway, delay_s))
        stop_all([gateway.agent.process])
    flags = ["--policy", "cache_aware", "--log-level", "warning"]
    router = Router(cluster.installed.resolve() / "bin/vllm-router", [Worker(it.url) for it in started], flags)
    cluster.processes.append(process := router.start(cluster.state / "vllm-router.log", cluster.state))
    router.wait_until_ready(MODEL, [process])
    play("vllm-router", router.url)


def check_healthy(cluster: Cluster, args: argparse.Namespace) -> None:
    """Several gateways, which do not know each other, check the same engines over and over."""
    flags = ["--model", str(cluster.installed / "model" / args.model)]
    started = [
        engines.start_aggregated(dtype, 1, cluster.installed, cluster.state, [*flags, "--dtype", dtype])
        for dtype in ("float32", "bfloat16")
    ]
    clients, fronts = Clients(adopt(cluster, started)[0], MODEL), []
    for _ in range(args.gateways):
        # As plain servers, because so many gateways would keep the engines busy with rendering their metrics.
        fronts.append(cluster.start_one_command(started, "--set", "engine.kind=openai"))

    def total(label: str = "") -> int:
        return sum(gateway.metric(CHECKS, label) for gateway in fronts)

    deadline = time.monotonic() + 60 * args.minutes
    with clients.running(fronts[0].url, 1) as load:
        while total('result="right"') + total('result="wrong"') < args.checks and time.monotonic() < deadline:
            for gateway in fronts * 10:
                # A starved gateway is asked again in the next round.
                with suppress(OSError):
                    if not gateway.checks()["is_pending"]:
                        call(f"{gateway.agent.url}/v1/checks", {"is_quick": True})
                time.sleep(0.5 / len(fronts))
    findings = [finding for gateway in fronts for finding in gateway.checks()["findings"]]
    heading(f"{args.model} in float32 and bfloat16, with {len(load.results())} requests of clients")
    for result in "right", "wrong", "timeout", "failed":
        row(f"prompts: {result}", total(f'result="{result}"'))
    row("verdicts", len(findings))
    if findings:
        raise RuntimeError(f"healthy engines got the verdicts {findings}")


PARTS = {
    "engines": check_engines,
    "examine": examine,
    "pairs": check_pairs,
    "sglang": check_sglang,
    "routers": compare_routers,
    "healthy": check_healthy,
}


def main() -> None:
    parser = argparse.ArgumentParser("wrong", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("part", choices=list(PARTS))
    add("--seconds", type=within(1, 600), default=90, help="routers: of traffic after the fault (90)")
    add("--delays", type=within(0, 600), nargs="+", default=[0], help="routers: seconds from a check to the fault (0)")
    add("--checks", type=within(1, 100_000), default=1000, help="healthy: the number of prompts (1000)")
    add("--minutes", type=within(1, 600), default=60, help="healthy: the time after which it stops anyway (60)")
    add("--gateways", type=within(1, 32), default=8, help="healthy: the gateways that check at once (8)")
    add("--model", choices=[MODEL, "smollm2"], default=MODEL, help=f"healthy: the model ({MODEL})")
    add("--installed", type=Path, help=argparse.SUPPRESS)
    add("--programs", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    with running(args.installed, args.programs) as cluster:
        PARTS[args.part](cluster, args)
    print("passed")


if __name__ == "__main__":
    main()
