"""What every gateway has to serve in a round."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Workload:
    clients: int
    seconds: float
    """Each client sends one request after the other for this long, and at least one."""
    prompt_bytes: int = 1024
    chunks: int = 0
    """The tokens of a streamed response, one in each event. With 0, responses are not streamed."""
    token_ms: int = 0
    interval_ms: int | None = None
    """Paces a client's requests. Halfway between two of them, it sends one directly to the decode engine."""
    is_split: bool = True
    """The fleet is a prefill and a decode engine. Otherwise it is a pool of two engines that do both."""


# `open` is first, because it measures the memory of a gateway that has served nothing else.
WORKLOADS = {
    "open": Workload(clients=1000, seconds=0, chunks=3, token_ms=600),
    "plain": Workload(clients=16, seconds=1),
    "start": Workload(clients=16, seconds=1, prompt_bytes=16_384, chunks=1),
    # The pause lets each chunk travel alone.
    "stream": Workload(clients=32, seconds=1, prompt_bytes=16_384, chunks=128, token_ms=5),
    "long": Workload(clients=4, seconds=1, prompt_bytes=200_000),
    "paced": Workload(clients=1, seconds=2, interval_ms=20),
    # Coding agents send such prompts, and stream.
    "coding": Workload(clients=4, seconds=1, prompt_bytes=400_000, chunks=1),
    "coding-pool": Workload(clients=4, seconds=1, prompt_bytes=400_000, chunks=1, is_split=False),
}
