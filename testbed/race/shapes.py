"""The fleets of the race, their traffic, and what happens to each at half time."""

from dataclasses import dataclass
from typing import Literal

Role = Literal["prefill", "decode", "both"]
Event = Literal["slow-engine", "slow-link", "double"]

MODEL = "mock-model"
TOKEN_BYTES = 4
BLOCK_TOKENS = 128
MAX_SEQS = 256
FIRST_PORT: dict[Role, int] = {"prefill": 9100, "decode": 9200, "both": 9300}


@dataclass(frozen=True)
class Engine:
    role: Role
    number: int

    @property
    def name(self) -> str:
        return f"{self.role}-{self.number}"

    @property
    def port(self) -> int:
        return FIRST_PORT[self.role] + self.number

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"


@dataclass(frozen=True)
class Shape:
    title: str
    prefill: int = 0
    decode: int = 0
    aggregated: int = 0
    ranks: int = 1
    traffic: Literal["trace", "agents"] = "trace"
    event: Event | None = None
    # The share of time that the initial ranks would spend on prompts if they had one unbounded cache.
    # It sets the engines' prefill speed.
    busy: float = 0.6

    @property
    def has_fault(self) -> bool:
        return self.event in ("slow-engine", "slow-link")

    @property
    def prefill_ranks(self) -> int:
        return (self.prefill or self.aggregated) * self.ranks

    def engines(self) -> list[Engine]:
        """The engines that a router starts with."""
        counts: dict[Role, int] = {"prefill": self.prefill, "decode": self.decode, "both": self.aggregated}
        return [Engine(role, number) for role, count in counts.items() for number in range(count)]

    def added_engines(self) -> list[Engine]:
        count = self.aggregated if self.event == "double" else 0
        return [Engine("both", self.aggregated + number) for number in range(count)]


SHAPES = {
    "pd": Shape("4 prefill + 4 decode", prefill=4, decode=4),
    "plain": Shape("8 aggregated engines", aggregated=8),
    "ranks": Shape("1 + 1 engines, 8 ranks each", prefill=1, decode=1, ranks=8),
    "plain-slow": Shape("8 aggregated, one turns slow", aggregated=8, event="slow-engine"),
    "slow-pair": Shape("4 + 4, one P/D link turns slow", prefill=4, decode=4, event="slow-link"),
    "slow-decode": Shape("4 + 4, one decode turns slow", prefill=4, decode=4, event="slow-engine"),
    "doubling": Shape("4 aggregated engines become 8", aggregated=4, event="double", busy=0.7),
    "agents": Shape("8 aggregated, agent traffic", aggregated=8, traffic="agents", busy=0.4),
}
