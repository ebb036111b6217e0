"""Tests the one-command gateway with real engines that get both legs at once.

Process by `pairs`, in a network namespace. README.md lists the checks.
"""

import itertools
import json
import select
import sys
import time
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPResponse
from pathlib import Path
from threading import Event

import engines
import sglang_engines
import tools
from agents import Gateway
from checks import Expected, Fleet, check_table, compare
from client import TIMEOUT_S, ask, connect
from cluster import ROLES, Cluster, running
from engines import Engine
from figures import heading, row
from lib.processes import wait_until
from load import Load
from prompts import Request, conversations, requests
from reference import query_reference

# Each prompt is sent twice, streamed and plain.
REQUESTS = 16
AT_ONCE = 4
LIMIT_S = 300
# Far below the 300 s (SGLang) and 480 s (vLLM) after which engines free KV themselves.
IDLE_S = 90
LEAVING_CLIENTS = 3
# A CPU takes seconds for either.
LONG_PROMPT_TOKENS = 400
LONG_STREAM_TOKENS = 900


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


def stays_intact(stream: HTTPResponse, enough: Event) -> bool:
    """Reads a stream until its end, or until an event arrives after `enough` is set."""
    try:
        while line := stream.readline():
            if line.startswith(b"data: [DONE]"):
                return True
            if line.startswith(b"data: "):
                if "error" in json.loads(line.removeprefix(b"data: ")):
                    return False
                if enough.is_set():
                    return True
    except (HTTPException, ConnectionError):
        pass
    return False


def kill_decode_engine(setup: Setup, wanted: list[Request], expected: Expected) -> None:
    """Only the streams that the engine has begun break off."""
    prefill, survivor, victim = setup.served
    # Round robin gives each decode engine one of the two long streams.
    gateway = setup.start_gateway("--decode-policy", "round_robin")
    options = {"stream": True, "max_tokens": LONG_STREAM_TOKENS, "ignore_eos": True}
    with ExitStack() as stack:
        streams, enough = [], Event()
        for prompt, _ in conversations(2, 80, seed=2):
            client = send_completion(gateway, setup.model, prompt, **options)
            streams.append(stack.enter_context(closing(client)).getresponse())
            if not any(line.startswith(b"data: ") for line in streams[-1]):
                raise RuntimeError("a long stream ended before its first token")
        readers = Load(partial(stays_intact, enough=enough), streams, len(streams))
        send = partial(ask, connect(gateway.url), model=setup.model)
        load = Load(send, itertools.cycle(wanted), AT_ONCE)
        wait_until(lambda: victim.running() > 1, LIMIT_S, "the victim has requests")
        victim.process.kill()
        goal = len(load.results()) + 2 * AT_ONCE
        wait_until(lambda: len(load.results()) >= goal, LIMIT_S, "responses continue")
        load.stop()
        answers = load.wait(LIMIT_S)
        enough.set()
        broken = readers.wait(LIMIT_S).count(False)
    row("long streams that broke off, of one on each decode engine", broken)
    if broken != 1:
        raise RuntimeError(f"{broken} of the two long streams broke off, expected 1")
    lost = [
        answer
        for answer in answers
        if answer.error
        and answer.request.stream
        and answer.id
        and gateway.decode_engine(answer.request_id).endswith(f"-{victim.port}")
    ]
    row("other streams that it had begun, and that broke off", len(lost))
    row("other responses", len(answers) - len(lost))
    compare([answer for answer in answers if answer not in lost], expected)
    row("  retries", gateway.metric("seam_gateway_retries_total"))
    check_idle(gateway, [prefill, survivor])


def check(setup: Setup, lm_eval: Path) -> None:
    cluster = setup.cluster
    gateway = setup.start_gateway()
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
        tools.check_sglang_benchmark(model, gateway.url)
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
