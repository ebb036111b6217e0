"""Checks that a decode engine with NixlPushConnector gets the KV cache of every prompt from the prefill engine."""

import argparse
import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import product
from pathlib import Path

import fleet
import gateway
from fleet import Engine
from lib import client
from lib.loopback import call, metric
from lib.processes import Process, reached, wait_until
from model import MODEL, words

PROMPT_TOKENS = 400
TIMEOUT_S = 30
# Whether a request is a chat, and whether it is streamed.
KINDS = list(product([False, True], repeat=2))


@contextmanager
def expecting_transfers(decode: Engine, prompts: int, sender: str) -> Iterator[None]:
    def received() -> float:
        return metric(decode.url, "vllm:prompt_tokens_by_source_total", 'source="external_kv_transfer"')

    def transferred() -> int:
        return round((received() - earlier) / PROMPT_TOKENS)

    earlier = received()
    yield
    has_all = reached(lambda: transferred() >= prompts, 5)
    result = f"{sender}, {transferred()} of {prompts} prompts were transferred"
    if not has_all:
        raise RuntimeError(result)
    print(f"ok: {result}", flush=True)


def send_legs(prefill: Engine, decode: Engine, prompt: str) -> None:
    """The control, which tells a fault of the engines from one of the gateway."""
    body, name = {"model": MODEL, "prompt": prompt, "max_tokens": 1}, {"transfer_id": "control"}
    offer = call(f"{prefill.url}/v1/completions", body | {"kv_transfer_params": {"do_remote_decode": True, **name}})
    call(f"{decode.url}/v1/completions", body | {"kv_transfer_params": offer["kv_transfer_params"] | name})


def send(prompt: str, kind: tuple[bool, bool]) -> None:
    is_chat, is_streamed = kind
    body: dict[str, object] = {"model": MODEL, "max_tokens": 2, "stream": is_streamed}
    body |= {"messages": [{"role": "user", "content": prompt}]} if is_chat else {"prompt": prompt}
    # Transfers must stay apart even if clients use the same id.
    client.complete(gateway.URL, body, {"x-request-id": "same"}, TIMEOUT_S)


def main() -> None:
    parser = argparse.ArgumentParser(prog="push", description=__doc__, allow_abbrev=False)
    for hidden in "--installed", "--programs":
        parser.add_argument(hidden, type=Path, required=True, help=argparse.SUPPRESS)
    args = parser.parse_args()
    with fleet.running(args.installed, 65536, connector="nixl_push", ports=fleet.PORTS[:2]) as (state, engines):
        prefill, decode = engines
        vocabulary, dice = sorted(words(state / MODEL)), random.Random(1)
        control, *prompts = ("".join(dice.choices(vocabulary, k=PROMPT_TOKENS)) for _ in range(1 + len(KINDS)))
        with expecting_transfers(decode, 1, "without a gateway"):
            send_legs(prefill, decode, control)

        command = [args.programs / "seam-agent", "--prefill", prefill.url, "--decode", decode.url]
        # The output check's prompts would count as transfers.
        command += ["--kv-connector=nixl_push", "--set=gateway.output_check=off", "--set=gateway.local_below_tokens=0"]
        with Process("Seam", command, state / "seam.log", own_session=False) as seam:
            wait_until(lambda: [it["state"] for it in gateway.engines()] == ["up"] * 2, TIMEOUT_S, "both are up", [seam])
            with expecting_transfers(decode, len(prompts), "through Seam"), ThreadPoolExecutor(len(prompts)) as clients:
                list(clients.map(send, prompts, KINDS))
            wait_until(lambda: not prefill.metric("kv_cache_usage_perc"), TIMEOUT_S, "the prefill engine holds no KV")


if __name__ == "__main__":
    main()
