"""Replays the calls that slime, miles and SkyRL make to their routers."""

import argparse
import unittest
from importlib import import_module
from typing import Any
from urllib.parse import quote

from agents import wait_until
from fleet import ABORTED, Engine, call, launched, receive, send


def slime_args() -> Any:
    """The arguments as slime and miles build them."""
    router_args = import_module("sglang_router.router_args").RouterArgs
    parser = argparse.ArgumentParser()
    router_args.add_cli_args(parser, use_router_prefix=True, exclude_host_port=True)
    parsed = parser.parse_args(["--router-balance-abs-threshold", "0"])
    args = router_args.from_cli_args(parsed, use_router_prefix=True)
    args.request_timeout_secs, args.disable_health_check = 14_400, True
    return args


def rollout(tokens: int, seed: int = 0) -> dict[str, Any]:
    return {
        "input_ids": [seed + 100] * 8,
        "sampling_params": {"max_new_tokens": tokens},
        "return_logprob": True,
        "return_routed_experts": True,
    }


def workers(url: str) -> Any:
    return call(url, "GET", "/workers")["workers"]


def register(url: str, *engines: Engine) -> None:
    for engine in engines:
        call(url, "POST", "/workers", {"url": engine.url, "worker_type": "regular"})
    wait_until(lambda: all(it["is_healthy"] for it in workers(url)), "all are healthy")


class SlimeAndMiles(unittest.TestCase):
    def test_engines_register_serve_report_metrics_and_leave(self) -> None:
        with (
            launched(slime_args(), "fork") as (url, _),
            Engine("sglang") as a,
            Engine("sglang") as b,
        ):
            register(url, a, b)
            result = call(url, "POST", "/generate", rollout(2))
            self.assertEqual(len(result["meta_info"]["output_token_logprobs"]), 2)
            metrics = call(url, "GET", "/engine_metrics")
            for engine in (a, b):
                self.assertRegex(metrics, rf'\nsglang_\w+{{worker_addr="{engine.url}"')
            call(url, "DELETE", f"/workers/{quote(a.url, safe='')}")
            call(url, "DELETE", f"/workers/{workers(url)[0]['id']}")
            self.assertEqual(workers(url), [])

    def test_the_routes_for_sglang_router_0_2_1(self) -> None:
        with Engine("sglang") as engine, launched(slime_args()) as (url, _):
            call(url, "POST", f"/add_worker?url={engine.url}")
            self.assertTrue(call(url, "POST", "/generate", rollout(1))["text"])
            self.assertEqual(call(url, "GET", "/list_workers"), {"urls": [engine.url]})
            call(url, "POST", f"/remove_worker?url={engine.url}")
            self.assertEqual(call(url, "GET", "/list_workers"), {"urls": []})

    def test_an_abort_on_the_engines_reaches_every_rollout(self) -> None:
        with (
            Engine("sglang") as a,
            Engine("sglang") as b,
            launched(slime_args()) as (url, _),
        ):
            register(url, a, b)
            # The second step shows that the aborts did not count against the engines.
            for _step in range(2):
                sent = [
                    send(url, "POST", "/generate", rollout(1_000, seed))
                    for seed in range(64)
                ]
                wait_until(
                    lambda: len(a.rollouts) + len(b.rollouts) == 64,
                    "the engines have all rollouts",
                )
                for worker in workers(url):
                    call(worker["url"], "POST", "/abort_request", {"abort_all": True})
                self.assertEqual([receive(it) for it in sent], [ABORTED] * 64)

    def test_a_cancelled_turn_leaves_its_engine_without_an_abort_by_rid(self) -> None:
        with Engine("sglang") as engine, launched(slime_args()) as (url, _):
            call(url, "POST", f"/add_worker?url={engine.mock_url}")

            def load() -> Any:
                return call(engine.mock_url, "GET", "/get_load")[0]["num_reqs"]

            turn = send(url, "POST", "/generate", rollout(1_000) | {"rid": "turn-1"})
            wait_until(lambda: load() == 1, "the turn runs")
            turn.close()
            wait_until(lambda: load() == 0, "the engine is idle")


class SkyRl(unittest.TestCase):
    def test_a_session_generates_as_soon_as_the_router_is_healthy(self) -> None:
        router_args = import_module("vllm_router.router_args").RouterArgs
        with Engine("vllm") as engine:
            args = router_args(worker_urls=[engine.url], policy="consistent_hash")
            with launched(args) as (url, process):
                chat = {"model": "m", "messages": [{"role": "user", "content": "Hi"}]}
                ids = call(url, "POST", "/tokenize", chat)["tokens"]
                rendered = call(url, "POST", "/v1/chat/completions/render", chat)
                self.assertEqual(rendered["token_ids"], ids)
                body = {"token_ids": ids, "sampling_params": {"max_tokens": 2}}
                for path in ("/inference/v1/generate", "/skyrl/v1/generate"):
                    result = call(url, "POST", path, body)
                    self.assertEqual(len(result["choices"][0]["token_ids"]), 2)
                call(url, "POST", "/finish_session?session_id=task-1")
        self.assertEqual(process.exitcode, 0)
