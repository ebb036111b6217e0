"""The conversations of the race. They depend only on the shape and the seed, so every router gets the same ones.

A conversation starts at a fixed time, and each further turn follows its previous answer after a pause. Times are those
of a real H100. Run as a program, it prints conversations for the benchmark `tune`: `conversations.py SHAPE SEED...`.
"""

import heapq
import json
import random
import sys
from dataclasses import asdict, dataclass, field, replace


@dataclass(frozen=True)
class Turn:
    new_tokens: int
    output_tokens: int
    pause_s: float
    """The time between the previous answer and this turn."""


@dataclass
class Conversation:
    start_s: float
    turns: list[Turn] = field(default_factory=list)


@dataclass(frozen=True)
class Size:
    """The mean and the deviation of the tokens in a kind of message and in its answer, and the share of that kind."""

    new: tuple[int, int]
    output: tuple[int, int]
    share: float


@dataclass(frozen=True)
class Traffic:
    requests_per_s: float = 32
    """The rate if every answer takes `ANSWER_S`."""
    seconds: float = 11.25
    system_tokens: int = 500
    """All conversations start with the same system prompt."""
    document_tokens: int = 0
    """Each conversation's first turn also has a document of its own."""
    turns: tuple[int, int] = (6, 2)
    pause_s: tuple[float, float] = (0.5, 0.175)
    # A short message, a page or a document.
    sizes: tuple[Size, ...] = (
        Size((100, 50), (75, 30), 0.6),
        Size((750, 250), (50, 20), 0.3),
        Size((3000, 1000), (50, 20), 0.1),
    )


ANSWER_S = 0.75
CHAT = Traffic()
TRAFFIC = {
    "chat": CHAT,
    # Split requests take more CPU time, because two engines tokenize each.
    "light": replace(CHAT, requests_per_s=22),
    # Together, the conversations in progress fill the KV caches of the race, or outgrow them.
    "tight": replace(CHAT, document_tokens=2250, seconds=14),
    "full": replace(CHAT, document_tokens=3000, seconds=16),
    "sustained": replace(CHAT, document_tokens=3000, seconds=40),
}


def generate(traffic: Traffic, seed: int) -> list[Conversation]:
    """Draws Poisson arrivals. Each is the next turn of a conversation if one is due, and otherwise starts a new one."""
    rng = random.Random(seed)

    def at_least(least: float, spread: tuple[float, float]) -> float:
        return max(least, rng.gauss(*spread))

    conversations: list[Conversation] = []
    # For each unfinished conversation: when its next turn is due, its index, the pause, and the turns that are left.
    due: list[tuple[float, int, float, int]] = []
    now_s = 0.0
    while now_s < traffic.seconds:
        if due and due[0][0] <= now_s:
            _, index, pause_s, left = heapq.heappop(due)
        else:
            index, pause_s, left = len(conversations), 0.0, round(at_least(1, traffic.turns))
            conversations.append(Conversation(now_s))
        turns = conversations[index].turns
        [size] = rng.choices(traffic.sizes, [size.share for size in traffic.sizes])
        new_tokens = round(at_least(10, size.new)) + (0 if turns else traffic.document_tokens)
        turns.append(Turn(new_tokens, round(at_least(10, size.output)), pause_s))
        if left > 1:
            pause_s = at_least(0, traffic.pause_s)
            heapq.heappush(due, (now_s + ANSWER_S + pause_s, index, pause_s, left - 1))
        now_s += rng.expovariate(traffic.requests_per_s)
    return conversations


if __name__ == "__main__":
    chosen = TRAFFIC[sys.argv[1]]
    for number in sys.argv[2:]:
        drawn = [asdict(conversation) for conversation in generate(chosen, int(number))]
        print(json.dumps({"system_tokens": chosen.system_tokens, "seconds": chosen.seconds, "conversations": drawn}))
