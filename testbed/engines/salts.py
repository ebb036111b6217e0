"""Sends one prompt as two clients, through two gateways, and reads the engine's count of cached tokens.

Started by `salts`, in a network namespace.
"""

import sys
from pathlib import Path
from typing import Any

import engines
import sglang_engines
from agents import NO_CHECKS, Gateway
from cluster import Cluster, running
from engines import Engine
from figures import row
from lib.loopback import request

ROUTES = ("/v1/completions", "/v1/chat/completions", "/v1/responses", "/v1/messages")


def start_engine(cluster: Cluster, kind: str) -> tuple[Engine, str]:
    """Returns the engine and its model."""
    if kind == "sglang":
        engine, model = sglang_engines.start("e0", "both", cluster.installed, cluster.state), sglang_engines.MODEL
    else:
        flags = ["--enable-prompt-tokens-details"]
        engine, model = engines.start_aggregated("e0", 1, cluster.installed, cluster.state, flags), engines.MODEL
    cluster.processes.append(engine.process)
    cluster.wait_for(engine)
    return engine, model


def body_for(route: str, model: str) -> dict[str, Any]:
    prompt = f"{route}: " + "The contract ends in May. " * 50
    if route == "/v1/completions":
        return {"model": model, "prompt": prompt, "max_tokens": 2}
    if route == "/v1/responses":
        return {"model": model, "input": prompt, "max_output_tokens": 16}
    return {"model": model, "messages": [{"role": "user", "content": prompt}], "max_tokens": 2}


def cached_tokens(engine: Engine) -> float:
    return engine.metric("vllm:prefix_cache_hits_total") + engine.metric("sglang:cached_tokens_total")


def count_hits(engine: Engine, gateway: Gateway, key: str, route: str, body: dict[str, Any]) -> int:
    """The tokens of one request that the engine finds in its cache."""
    before = cached_tokens(engine)
    with request(gateway.url + route, body, {"authorization": f"Bearer {key}"}, timeout_s=120) as response:
        response.read()
    return int(cached_tokens(engine) - before)


def main() -> int:
    installed, programs = (Path(it).resolve() for it in sys.argv[2:4])
    with running(installed, programs) as cluster:
        engine, model = start_engine(cluster, sys.argv[1])
        first, second = (cluster.start_one_command([engine], *NO_CHECKS) for _ in range(2))
        for route in ROUTES:
            body = body_for(route, model)
            count_hits(engine, first, "one", route, body)
            own = count_hits(engine, second, "one", route, body)
            other = count_hits(engine, second, f"other{route}", route, body)
            row(route, f"{own} tokens cached for the same key, {other} for another")
            if not own or other:
                raise RuntimeError(f"{route}: expected cache hits only for the same key")
    print("passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
