"""Makes the pulls of some pairs fail at once. The check and the engines share a file in the state directory."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from network import HOSTS


def file_of(state: Path) -> Path:
    return state / "failures"


@contextmanager
def ordered(file: Path, pairs: Sequence[str]) -> Iterator[None]:
    """The pairs are written as in `p0>d0`."""
    draft = file.with_suffix(".new")
    draft.write_text(" ".join(pairs))
    draft.rename(file)
    try:
        yield
    finally:
        file.unlink()


def is_ordered(file: Path, prefill_address: str, decode: str) -> bool:
    """The engine's side, which knows a prefill host only by its address on the KV network."""
    try:
        pairs = file.read_text().split()
    except FileNotFoundError:
        return False
    return any(host.kv == prefill_address and f"{host.name}>{decode}" in pairs for host in HOSTS.values())
