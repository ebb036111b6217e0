"""The requests: the same in every run, and each prompt with an answer of its own.

A prompt is a row of random words and the beginning of the same row. The model goes on
with the row, so its answer is made of words that lie far back in the prompt: a wrong KV
cache gives another one.
"""

import random
from dataclasses import dataclass

# Each is a single token.
WORDS = (
    "adventure afternoon aircraft alphabet aluminum ambulance apartment architecture "
    "astronaut astronomy backpack basement basketball bathroom bedroom bicycles "
    "blankets bracelet breakfast butterflies calculator calendar cathedral ceremony "
    "champion chemicals chemistry chickens chocolate cinnamon coastline concrete "
    "crystals curtains desert diamonds dictionary dinosaur discovery dolphins "
    "earthquake electricity elephant encyclopedia engineers envelope expedition "
    "factories farmers festival fireplace furniture geography helicopter highways "
    "hospital hurricane ingredients invention jewelry keyboard kitchen laboratory "
    "libraries lightning limestone literature machinery magazine manuscript medicine "
    "merchants mosquitoes motorcycle mountain museums mushrooms musicians necklace "
    "newspaper notebook orchestra painting paragraph passenger passport philosophy "
    "photograph pineapple platinum potatoes professor railroad rainfall restaurant "
    "sandwiches satellite scientists sculpture soldiers spacecraft staircase "
    "strawberry submarine suitcase sunglasses sunlight sweater teachers telephone "
    "telescope television temperature textbook theaters thunder tomatoes tournament "
    "umbrella university vegetables villages vinegar volcano warehouse waterfall "
    "wilderness"
)
MAX_TOKENS = 8
# One prompt in so many begins with a text that they share. What follows is as long as
# the other prompts.
SHARE_EVERY = 9


@dataclass(frozen=True)
class Prompt:
    chat: bool
    messages: tuple[str, ...]
    """What the user and the assistant said in turn; one text for a completion."""


@dataclass(frozen=True)
class Request:
    prompt: Prompt
    stream: bool


def requests(count: int) -> list[Request]:
    """Each prompt comes twice, streamed and plain. Of 200 requests so many come in
    between that no engine still has its KV cache."""
    prompts = _prompts((count + 1) // 2)
    first = [Request(prompt, number % 4 < 2) for number, prompt in enumerate(prompts)]
    again = [Request(request.prompt, not request.stream) for request in first]
    return (first + again)[:count]


def conversations(count: int, words: int, seed: int) -> list[tuple[str, str]]:
    """An opening of so many tokens and a follow-up. No two share a prefix."""
    draw = random.Random(seed)
    return [(f"{seed} {n} {_row(draw, words)}", _row(draw, 10)) for n in range(count)]


def _prompts(count: int) -> list[Prompt]:
    draw = random.Random(1)
    shared = _row(draw, 30) + ". "
    return [
        _prompt(draw, number, shared if number % SHARE_EVERY == 5 else "")
        for number in range(count)
    ]


def _prompt(draw: random.Random, number: int, before: str) -> Prompt:
    if number % 2:
        row = f"{number} {_row(draw, 66)}"
        begun = row[: len(row) * 3 // 4].rsplit(" ", 1)[0]
        return Prompt(False, (f"{before}{row}. {begun}",))
    first, second = (f"{number} {_row(draw, 38)}" for _ in range(2))
    return Prompt(True, (before + first, first, second))


def _row(draw: random.Random, length: int) -> str:
    return " ".join(draw.choices(WORDS.split(), k=length))
