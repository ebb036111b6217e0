"""HTTP requests to the engines and routers of a race."""

import json
import time
from dataclasses import dataclass, field
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError

from lib.client import describe
from lib.loopback import request

# Those of vLLM and of SGLang.
FLUSH_ROUTES = ("/reset_prefix_cache", "/flush_cache")
FLUSH_TIMEOUT_S = 5
NO_ROUTE = "it has no route for that; vLLM needs VLLM_SERVER_DEV_MODE=1"
# The counters of cached and of all prompt tokens. An engine's first pair counts.
CACHE_COUNTERS = (
    ("vllm:prompt_tokens_cached_total", "vllm:prompt_tokens_total"),
    ("vllm:prefix_cache_hits_total", "vllm:prefix_cache_queries_total"),
    ("sglang:cached_tokens_total", "sglang:prompt_tokens_total"),
)


@dataclass(frozen=True)
class Server:
    url: str
    key: str | None = field(default=None, repr=False)

    @property
    def headers(self) -> dict[str, str]:
        return {"authorization": f"Bearer {self.key}"} if self.key else {}

    def open(self, path: str, body: Any = None) -> Any:
        return request(self.url + path, body, self.headers, timeout_s=30)


def require_model(engine: Server, model: str) -> None:
    try:
        with engine.open("/v1/models") as response:
            models = [entry["id"] for entry in json.load(response)["data"]]
    except (OSError, HTTPException, ValueError, LookupError, TypeError) as error:
        hint = "; pass its key with --key-file" if isinstance(error, HTTPError) and error.code in (401, 403) else ""
        raise RuntimeError(f"cannot list the models of {engine.url}: {describe(error)}{hint}") from error
    if model not in models:
        raise RuntimeError(f"--model: found {model}, but {engine.url} serves {', '.join(models)}")


def flush(engine: Server) -> str | None:
    """Empties the engine's prefix cache, or returns why it could not. A busy engine refuses, so this retries."""
    deadline = time.monotonic() + FLUSH_TIMEOUT_S
    while (reason := _flush_once(engine)) not in (None, NO_ROUTE) and time.monotonic() < deadline:
        time.sleep(0.5)
    return reason


def _flush_once(engine: Server) -> str | None:
    for route in FLUSH_ROUTES:
        try:
            with engine.open(route, {}) as response:
                # vLLM refuses with status 200 while requests hold KV blocks.
                return "it is still busy" if b'"success":false' in response.read(300) else None
        except (OSError, HTTPException) as error:
            if not (isinstance(error, HTTPError) and error.code in (404, 405)):
                return describe(error)
    return NO_ROUTE


def cache_counts(engines: list[Server]) -> tuple[float, float] | None:
    """The cached prompt tokens and all prompt tokens so far, if every engine reports them."""
    cached = total = 0.0
    for engine in engines:
        try:
            with engine.open("/metrics") as response:
                text = response.read().decode()
            cached_name, total_name = next(names for names in CACHE_COUNTERS if names[0] in text)
            cached += _sum(text, cached_name)
            total += _sum(text, total_name)
        except (OSError, HTTPException, ValueError, StopIteration):
            return None
    return cached, total


def _sum(metrics: str, name: str) -> float:
    return sum(float(line.rpartition(" ")[2]) for line in metrics.splitlines() if line.startswith(name + "{"))
