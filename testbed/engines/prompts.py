"""Deterministic requests, in which each prompt has a distinct expected response.

A prompt is a sequence of random words followed by the start of the same sequence. The
model continues it with words from far back in the prompt, so a wrong KV cache gives a
different response.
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
# Most of these take several tokens.
CHINESE = "山水天地日月风雨花草春秋东西南北大小中国人家学生时间"
EMOJI = "🌍🎉🚀🍎🐍🔥🌙🎈🐳🍀🎸💡"
MAX_TOKENS = 8
# One prompt in this many starts with a shared prefix. The rest of it is as long as the
# other prompts.
SHARE_EVERY = 9


@dataclass(frozen=True)
class Prompt:
    chat: bool
    messages: tuple[str, ...]
    """Alternating user and assistant messages, or one text for a completion."""


@dataclass(frozen=True)
class Request:
    prompt: Prompt
    stream: bool


def requests(count: int) -> list[Request]:
    """Returns each prompt twice, streamed and plain. With 200 requests the two are far
    enough apart that no engine still has the prompt's KV cache."""
    prompts = _prompts((count + 1) // 2)
    first = [Request(prompt, number % 4 < 2) for number, prompt in enumerate(prompts)]
    again = [Request(request.prompt, not request.stream) for request in first]
    return (first + again)[:count]


def conversations(count: int, words: int, seed: int) -> list[tuple[str, str]]:
    """Returns openings of `words` tokens with follow-ups. No two share a prefix."""
    draw = random.Random(seed)
    return [(f"{seed} {n} {_row(draw, words)}", _row(draw, 10)) for n in range(count)]


def periodic(draw: random.Random, chat: bool, alphabet: int) -> Prompt:
    """Returns a prompt that repeats a row of about 20 tokens, so that the model does too.

    The alphabets are 0 for English, 1 for Chinese, and 2 for emoji among English words.
    """
    words = draw.sample(WORDS.split(), 18)
    mixed = (f"{word} {emoji}" for word, emoji in zip(words, draw.sample(EMOJI, 5), strict=False))
    row = [" ".join(words), "".join(draw.sample(CHINESE, 8)), " ".join(mixed)][alphabet]
    if chat:
        return Prompt(True, (row, row, row))
    start = row[:2] if alphabet == 1 else " ".join(row.split()[:3])
    return Prompt(False, (f"{row} {row} {start}",))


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
