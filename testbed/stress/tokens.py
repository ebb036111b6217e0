"""The fake engines' tokenizer and model. Clients use them too, to know the only right answer to a prompt."""

import re
import zlib
from collections.abc import Iterable

BYTES_PER_TOKEN = 4
# The id of every prompt token but the first, which stands for the whole prompt.
FILLER_ID = 1000
SEED_BYTES = 64


def count_tokens(prompt: str) -> int:
    return max(1, len(prompt) // BYTES_PER_TOKEN)


def first_id(prompt: str) -> int:
    return zlib.crc32(prompt[:SEED_BYTES].encode()) % 100_000


def output_ids(seed: int, position: int, count: int) -> list[int]:
    """The tokens from `position` on. They depend on nothing else, so a resumed stream continues with the same ones."""
    return [10_000 + (seed + 7 * at) % 90_000 for at in range(position, position + count)]


def detokenize(ids: Iterable[int]) -> str:
    return "".join(f" {token}" for token in ids)


def answer(prompt: str, count: int) -> str:
    return detokenize(output_ids(first_id(prompt), count_tokens(prompt), count))


def answer_check(prompt: str, count: int) -> str:
    """Answers the gateway's output check, whose last line is the start of an earlier list."""
    earlier, _, given = prompt.rpartition("List: ")
    found = re.search(f"^List: {re.escape(given)}( .*)$", earlier, re.MULTILINE)
    return "".join(f" {word}" for word in found[1].split()[:count]) if found else " the"
