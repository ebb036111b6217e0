"""Tests the one-command gateway with real engines that get both legs at once.

Started by `pairs`, in a network namespace. README.md describes it.
"""

import itertools
import json
import select
import sys
import time
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection
from importlib.metadata import version
from pathlib import Path

import engines
import sglang_engines
import tools
from agents import NO_CHECKS, Gateway
from checks import Expected, Fleet, check_table, compare
from client import TIMEOUT_S, ask, connect
from cluster import ROLES, Cluster, running
from engines import Engine
from figures import heading, row
from lib.processes import stop_all, wait_until
from load import Load
from prompts import Request, conversations, requests
from reference import query_reference
from resumable import Baseline, Case, Streams, check_streams, long_cases

# Each prompt is sent twice, streamed and plain.
REQUESTS = 16
AT_ONCE = 4
LIMIT_S = 300
# Far below SGLang's 300 s and vLLM's `MOONCAKE_EXPIRY_S`, after which engines free KV themselves.
IDLE_S = 90
LEAVING_CLIENTS = 3
# A CPU takes seconds for either.
LONG_PROMPT_TOKENS = 400
LONG_STREAM_TOKENS = {"sglang": 48, "vllm": 96}
SMOLLM2_SPECIAL_TOKENS = range(17)
CHECK_RESULTS = ("right", "wrong", "timeout", "failed")
SGLANG_BENCHMARK: list[str | Path] = [
    "-m", "sglang.benchmark.serving", "--backend", "sglang",
    "--dataset-name", "random-ids", "--random-range-ratio", "1",
    "--output-file", "result.json",
]  # fmt: skip


@dataclass
class Setup:
    cluster: Cluster
    fleet: Fleet
    model: str
    reference: Engine
    """An engine that serves aggregated requests."""

    @property
    def served(self) -> list[Engine]:
        """The gateway's engines."""
        return [self.cluster.engines[name] for name in ROLES]

    def start_gateway(self, *flags: str) -> Gateway:
        # vLLM does not report its connector.
        connector = ["--kv-connector", "mooncake"] if self.fleet == "vllm" else []
        return self.cluster.start_one_command(self.served, *connector, *flags)


def start_engines(cluster: Cluster, fleet: Fleet) -> Setup:
    is_sglang = fleet == "sglang"
    start = sglang_engines.start if is_sglang else engines.start_mooncake
    # A vLLM decode engine also serves aggregated requests; an SGLang one does not.
    roles = dict(ROLES)
    if is_sglang:
        row("SGLang", version("sglang"))
        roles["reference"] = "both"
    for name, role in roles.items():
        cluster.engines[name] = start(name, role, cluster.installed, cluster.state)
        cluster.processes.append(cluster.engines[name].process)
    seconds = sum(map(cluster.wait_for, cluster.engines.values()))
    row(f"{len(roles)} engines healthy, after seconds", f"{seconds:.0f}")
    if is_sglang:
        return Setup(cluster, fleet, sglang_engines.MODEL, cluster.engines["reference"])
    return Setup(cluster, fleet, engines.MODEL, cluster.decode[0])


def ask_reference(setup: Setup, wanted: list[Request]) -> Expected:
    client = connect(setup.reference.url)
    prompts = dict.fromkeys(request.prompt for request in wanted)
    load = Load(lambda it: (it, query_reference(client, it, setup.model)), prompts, AT_ONCE)
    return dict(load.wait(LIMIT_S))


def check_answers(
    setup: Setup, gateway: Gateway, wanted: list[Request], expected: Expected
) -> None:
    """Every request gets the reference's text, from KV that was transferred."""
    send = partial(ask, connect(gateway.url), model=setup.model)
    answers = Load(send, wanted, AT_ONCE).wait(LIMIT_S)
    row("responses", len(answers))
    compare(answers, expected)
    # A decode engine of SGLang cannot compute a prompt.
    if setup.fleet == "vllm":
        hits = "vllm:external_prefix_cache_hits_total"
        tokens = int(sum(engine.metric(hits) for engine in setup.cluster.decode))
        row("  prompt tokens that decode engines received as KV", tokens)
        if tokens < engines.BLOCK_TOKENS * len(wanted):
            raise RuntimeError(f"only {tokens} prompt tokens were transferred")


def check_idle(gateway: Gateway, served: list[Engine]) -> None:
    """Every engine still runs, and no request or KV is left anywhere."""
    alive = [engine.process for engine in served]
    wait_until(gateway.is_idle, IDLE_S, "the gateway has no requests in flight", alive)
    for engine in served:
        what = f"{engine.name} has no requests and holds no KV"
        wait_until(engine.is_idle_now, IDLE_S, what, alive)
    row("  requests or KV left behind", 0)


def check_output(setup: Setup) -> None:
    """Healthy engines pass the checks of a new gateway, which leave nothing behind."""
    gateway = setup.start_gateway()
    gateway.wait_for_checks(LIMIT_S)
    counts = {it: gateway.metric("seam_gateway_checks_total", f'result="{it}"') for it in CHECK_RESULTS}
    for result, count in counts.items():
        row(f"prompts: {result}", count)
    if counts["failed"] or not counts["right"] or gateway.checks()["findings"]:
        raise RuntimeError(f"healthy engines did not pass: {gateway.checks()}")
    check_idle(gateway, setup.served)
    stop_all([gateway.agent.process])


def send_completion(
    gateway: Gateway, model: str, prompt: str, **more: object
) -> HTTPConnection:
    """Sends a request without waiting for its response."""
    connection = HTTPConnection(gateway.url.removeprefix("http://"), timeout=TIMEOUT_S)
    body = json.dumps({"model": model, "prompt": prompt, "temperature": 0} | more)
    headers = {"content-type": "application/json"}
    connection.request("POST", "/v1/completions", body, headers)
    return connection


def leave_during_prefill(setup: Setup, gateway: Gateway) -> None:
    """Clients disconnect when a decode engine has reserved KV for their prompts."""
    prompts = conversations(LEAVING_CLIENTS, LONG_PROMPT_TOKENS, seed=1)
    clients = [
        send_completion(gateway, setup.model, prompt, max_tokens=4, stream=n % 2 == 0)
        for n, (prompt, _) in enumerate(prompts)
    ]
    wait_until(
        lambda: any(engine.holds_kv() for engine in setup.cluster.decode),
        LIMIT_S,
        "a decode engine reserves KV",
    )
    answered, _, _ = select.select([client.sock for client in clients], [], [], 0)
    for client in clients:
        client.close()
    row("clients that left before their first token", len(clients) - len(answered))
    if len(answered) == len(clients):
        raise RuntimeError("every request was answered before its client could leave")


def kill_decode_engine(setup: Setup, wanted: list[Request], expected: Expected) -> None:
    """No request fails."""
    prefill, survivor, victim = setup.served
    tokens = LONG_STREAM_TOKENS[setup.fleet]
    # A chat on SGLang moves by its text, which would lack the special tokens that follow an ignored end.
    only_text = {"logit_bias": dict.fromkeys(map(str, SMOLLM2_SPECIAL_TOKENS), -100)} if setup.fleet == "sglang" else {}
    cases = [Case(case.prompt, {**case.options, **only_text}) for case in long_cases(2, 2, tokens)]
    baseline = Baseline([setup.reference], setup.model, cases, moves_by_text=setup.fleet == "sglang")
    # Round robin gives each decode engine one long chat and one long completion, since they begin in turn.
    gateway = setup.start_gateway(*NO_CHECKS, "--decode-policy", "round_robin")
    readers = []
    for case in baseline.cases:
        readers.append(Streams(gateway.url, setup.model, [case], 1))
        wait_until(lambda: readers[-1].begun() == 1, LIMIT_S, "a long stream begins")
    send = partial(ask, connect(gateway.url), model=setup.model)
    load = Load(send, itertools.cycle(wanted), AT_ONCE)
    try:
        wait_until(
            lambda: victim.running() > 2 or any(reader.events() > tokens // 2 for reader in readers),
            LIMIT_S,
            "the victim has more requests, or a long stream is half over",
        )
        victim.process.kill()
        goal = len(load.results()) + 2 * AT_ONCE
        wait_until(lambda: len(load.results()) >= goal, LIMIT_S, "responses continue")
    finally:
        load.stop()
    answers = load.wait(LIMIT_S)
    streams = [stream for reader in readers for stream in reader.wait(LIMIT_S)]

    row("long streams", len(streams))
    if not check_streams(gateway, baseline, streams):
        raise RuntimeError("no long stream was continued on another engine")
    row("other responses", len(answers))
    compare(answers, expected)
    row("  retries", gateway.metric("seam_gateway_retries_total"))
    for (cause, result), count in gateway.moves().items():
        row(f"moves for {cause}: {result}", count)
    if setup.fleet == "vllm":
        check_idle(gateway, [survivor])
        check_expired(gateway, prefill)
    else:
        check_idle(gateway, [prefill, survivor])


def check_expired(gateway: Gateway, prefill: Engine) -> None:
    """A leg that broke may have fetched its KV cache, and a second fetch would hang. So only such a cache may expire."""
    wait_until(prefill.is_idle_now, engines.MOONCAKE_EXPIRY_S + IDLE_S, f"{prefill.name} is idle", [prefill.process])
    expired = prefill.process.log.read_text(errors="replace").count("seconds without being sent")
    broken = gateway.metric("seam_gateway_retries_total", 'reason="broken"')
    row("  KV caches that expired", expired)
    if expired > broken:
        raise RuntimeError(f"{expired} KV caches expired, but only {broken} decode legs broke")


def check(setup: Setup, lm_eval: Path) -> None:
    cluster = setup.cluster
    heading("Output checks")
    check_output(setup)

    gateway = setup.start_gateway(*NO_CHECKS)
    wanted = requests(REQUESTS)
    expected = ask_reference(setup, wanted)

    heading("Same responses as a single engine")
    check_answers(setup, gateway, wanted[: len(expected)], expected)
    check_idle(gateway, setup.served)

    heading("Clients that leave")
    leave_during_prefill(setup, gateway)
    check_idle(gateway, setup.served)

    heading("Clients and benchmarks")
    model = tools.Model(setup.model, cluster.installed / "model" / setup.model)
    tools.check_anthropic(model, setup.reference.url, gateway.url)
    tools.check_lm_eval(model, setup.reference.url, gateway.url, lm_eval)
    if setup.fleet == "sglang":
        tools.check_benchmark("sglang.benchmark.serving", SGLANG_BENCHMARK, model, gateway.url)
    else:
        tools.check_vllm_benchmark(model, gateway.url)
    check_idle(gateway, setup.served)

    heading("Kinds of requests")
    name = "answered as by one engine"
    check_table(name, setup.fleet, setup.reference, gateway, setup.model)
    check_idle(gateway, setup.served)

    heading("A decode engine is killed")
    kill_decode_engine(setup, wanted, expected)


def main() -> int:
    fleet: Fleet = "sglang" if sys.argv[1] == "sglang" else "vllm"
    installed, programs, lm_eval = (Path(it).resolve() for it in sys.argv[2:5])
    with running(installed, programs) as cluster:
        began = time.monotonic()
        check(start_engines(cluster, fleet), lm_eval)
        print()
        row("total seconds", f"{time.monotonic() - began:.0f}")
    print("passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
