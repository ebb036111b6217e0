"""One side of the differential test: a router's clients, and the engines behind it."""

import random
import threading
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor

import chat
from chat import Outcome, Request
from fleet import Engine
from lib.processes import reached, wait_until
from proxy import Proxy

# Each is one token.
WORDS = ["the", "of", "and", "city", "river", "house", "in", "old", "road", "was", "near", "light", "by", "stone"]
# Only a hang reaches this: no scenario takes a minute on an idle machine.
TIMEOUT_S = 240
FIRST_TOKENS = "time_to_first_token_seconds_count"


class Side:
    """Both sides draw the same requests from the same seed, and a request has the same index on both."""

    def __init__(self, url: str, engines: Sequence[Engine], balancer: Proxy | None, seed: str) -> None:
        self.engines = engines
        self.balancer = balancer
        self.draw = random.Random(seed)
        self.requests: list[Request] = []
        self.outcomes: dict[int, Outcome] = {}
        self._url = url
        self._first_tokens = self.total(FIRST_TOKENS)
        self.began_at = time.monotonic()

    def text(self, tokens: int) -> str:
        return " ".join(self.draw.choices(WORDS, k=tokens))

    def send(
        self,
        count: int,
        prompt: tuple[int, int] = (50, 150),
        output: tuple[int, int] = (40, 60),
        *,
        prefix: str = "",
        rate: float | None = None,
        finish_reason: str = "length",
        has_tools: bool = False,
    ) -> None:
        """Starts requests, of which half are streamed: at once, or as a Poisson process with `rate` a second.

        `prompt` and `output` are ranges of tokens.
        """
        streamed = [index % 2 == 0 for index in range(count)]
        # Otherwise round robin would send all streams to one engine.
        self.draw.shuffle(streamed)
        delay_s = 0.0
        for stream in streamed:
            text = prefix + self.text(self.draw.randint(*prompt))
            self.requests.append(Request(text, self.draw.randint(*output), stream, finish_reason, has_tools))
            delay_s += self.draw.expovariate(rate) if rate else 0
            client = threading.Timer(delay_s, self._run_client, [len(self.requests) - 1])
            client.daemon = True
            client.start()

    def _run_client(self, index: int) -> None:
        outcome = chat.send(self._url, self.requests[index], request_id(index))
        # A response does not count once its request has timed out.
        self.outcomes.setdefault(index, outcome)

    def wait_until_generating(self) -> None:
        """Waits until every request so far is running in an engine, and has a token."""
        sent = len(self.requests)
        wait_until(
            lambda: min(self.total(FIRST_TOKENS) - self._first_tokens, self.total("num_requests_running")) >= sent,
            TIMEOUT_S,
            f"{sent} requests are generating",
        )

    def wait_for_responses(self, timeout_s: float = TIMEOUT_S) -> None:
        """Waits for the requests so far. Those that are unfinished after `timeout_s` have failed."""
        reached(lambda: len(self.outcomes) == len(self.requests), timeout_s)
        unfinished = Outcome(time.monotonic(), error=f"unfinished after {timeout_s:.0f} s")
        for index in range(len(self.requests)):
            self.outcomes.setdefault(index, unfinished)

    def control_all(self, route: str) -> None:
        """Posts to every engine at the same time."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda engine: engine.control(route), self.engines))

    def set_factors(self, factors: Iterable[float]) -> None:
        for engine, factor in zip(self.engines, factors, strict=True):
            engine.set_factor(factor)

    def total(self, metric: str) -> float:
        return sum(engine.metric(metric) for engine in self.engines)


def request_id(index: int) -> str:
    return f"request-{index}"
