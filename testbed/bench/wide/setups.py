"""Fleets and recordings of a given size. Their own cost is not measured."""

from concurrent.futures import ThreadPoolExecutor

from actions import route_and_release, send_chat
from lib.agents import start_agent, write_config
from lib.loopback import HOST, call, free_port
from lib.processes import wait_until
from rig import TIMEOUT_S, Rig, port_of, wait_for

ALWAYS_SPLIT = "--set=gateway.local=false"
CLIENTS = 4


def target(name: str, first_token: str = "450ms") -> str:
    return f'[[policy.workloads]]\nname = "{name}"\nttft_target = "{first_token}"\ntpot_target = "40ms"\n'


def pair(rig: Rig, _size: int) -> None:
    rig.start_engines("prefill")
    rig.start_engines("decode")
    rig.start_gateway(ALWAYS_SPLIT)


def sglang_pair(rig: Rig, _size: int) -> None:
    rig.start_engines("prefill", "--kind=sglang")
    rig.start_engines("decode", "--kind=sglang")
    rig.start_gateway(ALWAYS_SPLIT)


def aggregated(rig: Rig, _size: int) -> None:
    rig.start_engines("both")
    rig.start_gateway()


def few_sessions(rig: Rig, _size: int) -> None:
    """The engine is slower than the clients, so that a burst waits in the gateway's queue."""
    rig.start_engines("both", "--prefill-ms=2", "--token-ms=5", time_scale=1)
    rig.start_gateway("--set=decode.max_sessions=8", config=target("interactive"))


def tight_target(rig: Rig, _size: int) -> None:
    rig.start_engines("both", "--prefill-ms=10", "--token-ms=1", time_scale=1)
    rig.start_gateway(config=target("interactive", "50ms"))
    # The gateway slices prompts only once it has measured the engine's prefill rate.
    for _ in range(8):
        send_chat(rig, "batch", 8000)


def classes(rig: Rig, count: int) -> None:
    rig.start_engines("both")
    rig.start_gateway(config="".join(target(f"class-{number}") for number in range(count)))
    for number in range(count):
        send_chat(rig, f"class-{number}")


def rules(rig: Rig, count: int) -> None:
    """Each rule names a model of its own, so a request is compared with all of them."""
    models = [f"model-{number}" for number in range(count)]
    config = f"[gateway]\nmodels = {models}\n"
    for model in models:
        config += f'[[gateway.classes]]\nmodel = "{model}"\nworkload = "batch"\n'
    rig.start_engines("both")
    rig.start_gateway(config=config)


def adapters(rig: Rig, count: int) -> None:
    rig.start_engines("both", *(f"--adapter=adapter-{number}" for number in range(count)), count=4)
    rig.start_gateway("--journal=journal")


def engines(rig: Rig, count: int) -> None:
    rig.start_engines("prefill", count=count // 2)
    rig.start_engines("decode", count=count // 2)


def fleet(rig: Rig, count: int) -> None:
    engines(rig, count)
    rig.start_gateway(config=target("interactive"))
    wait_until(lambda: count_healthy(rig) == count, TIMEOUT_S, "all engines are up")
    send_chats(rig, count)


def count_healthy(rig: Rig) -> int:
    return sum(worker["is_healthy"] for worker in call(f"{rig.url}/workers")["workers"])


def send_chats(rig: Rig, count: int) -> None:
    with ThreadPoolExecutor(CLIENTS) as pool:
        sent = [pool.submit(send_chat, rig, "interactive", request_id=f"chat-{number}") for number in range(count)]
        try:
            for each in sent:
                each.result()
        finally:
            pool.shutdown(cancel_futures=True)


def history(rig: Rig, requests: int) -> None:
    """A gateway that has served requests with a target, beside a gray path."""
    rig.start_engines("prefill")
    rig.start_engines("decode")
    rig.start_engines("decode")
    rig.start_gateway(ALWAYS_SPLIT, "--journal=journal", config=target("interactive"))
    send_chats(rig, 40)
    call(f"{rig.engines[-1]}/mock/faults", {"transfers": {"delay_ms": 400}}, "PUT")

    def is_gray() -> bool:
        send_chats(rig, CLIENTS)
        return any("fault" in each for each in call(f"{rig.api}/v1/mesh/pairs")["pairs"])

    wait_until(is_gray, TIMEOUT_S, "the gateway finds the gray path")
    send_chats(rig, requests)
    send_chat(rig, "interactive", request_id="last")


def routing_log(rig: Rig, requests: int) -> None:
    history(rig, requests)
    rig.stop_server()


def mesh(rig: Rig, hosts: int) -> None:
    """Agents with one rail. The server is the only prefill host."""
    seed = port_of(rig.api)
    for number in range(hosts):
        name = f"d{number}" if number else "p0"
        more = f'[arena]\npath = "{rig.folder / name}.arena"\nsize = "16MiB"\n'
        more += f'[[rails]]\nname = "r0"\nbackend = "mock"\nbind = "{HOST}:0"\nbandwidth_gbps = 1.0\n'
        if number:
            role, port = "decode", free_port()
            more += '[decode]\npool = "pool"\nmax_sessions = 1024\nkv_bytes = "16MiB"\n'
        else:
            role, port = "prefill", seed
            more += f'[journal]\ndir = "{rig.folder / "journal"}"\n'
        config = write_config(rig.folder, name, role, more, mesh=port, api=port, seeds=[seed], size="lan")
        agent = rig.stack.enter_context(start_agent(rig.programs, config))
        if not number:
            rig.server = agent
            wait_for(f"{rig.api}/readyz", agent)
    wait_until(lambda: call(f"{rig.api}/v1/status")["members_alive"] == hosts, TIMEOUT_S, "all hosts have joined")
    wait_until(lambda: has_route(rig), TIMEOUT_S, "a path is measured")


def has_route(rig: Rig) -> bool:
    decision = call(f"{rig.api}/v1/route", {"workload": "batch", "kv_bytes": 4096, "dry_run": True})
    return any(candidate["admissible"] for candidate in decision["candidates"])


def agent_journal(rig: Rig, routes: int) -> None:
    mesh(rig, 2)
    for _ in range(routes):
        route_and_release(rig, routes)
    rig.stop_server()


def nothing(_rig: Rig, _size: int) -> None:
    pass
