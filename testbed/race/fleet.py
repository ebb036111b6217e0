"""The mock engines of a heat: their timing, faults and counters."""

from collections import Counter
from pathlib import Path

from processes import Processes, call
from shapes import BLOCK_TOKENS, MAX_SEQS, MODEL, Engine, Shape

FLAGS = {
    "model": MODEL,
    "kv-tokens": 512_000,
    "block-tokens": BLOCK_TOKENS,
    "max-model-len": 262_144,
    "max-seqs": MAX_SEQS,
    "token-ms": 4.2,
    "batch-ms": 0.2,
    "fetch-latency-ms": 2,
    "fetch-ms": 3.333,
    # An event for every token would cost more CPU than everything else together.
    "stream-interval": 256,
}
# A GPU that throttles, or shares its host with another job.
SLOW_ENGINE = 4
# An RDMA path of about 300 Gb/s that falls back to one TCP stream of 3 Gb/s.
SLOW_LINK = 100


class Fleet:
    def __init__(self, shape: Shape, processes: Processes) -> None:
        self.shape, self.processes = shape, processes
        self.engines = shape.engines() + shape.added_engines()

    def start(self, programs: Path, kind: str, tokens_per_s: int) -> None:
        shared = FLAGS | {"kind": kind, "ranks": self.shape.ranks, "prefill-ms": 1e6 / tokens_per_s}
        for engine in self.engines:
            flags = shared | {"name": engine.name, "port": engine.port, "role": engine.role}
            command = [str(programs / "seamctl"), "mock-engine", *(f"--{name}={flags[name]}" for name in flags)]
            self.processes.start(engine.name, command, TOKIO_WORKER_THREADS="1")
        for engine in self.engines:
            self.processes.wait_for_port(engine.port)

    def inject_fault(self) -> None:
        """Slows the first engine that decodes, or its link to the first prefill engine."""
        engine = next(engine for engine in self.engines if engine.role != "prefill")
        is_link = self.shape.event == "slow-link"
        fault = {"slow_link": {Engine("prefill", 0).name: SLOW_LINK}} if is_link else {"slow": SLOW_ENGINE}
        call(engine.port, "PUT", "/mock/faults", fault)

    def counters(self) -> list[Counter[str]]:
        """Those of every rank, engine by engine."""
        return [Counter(rank) for engine in self.engines for rank in call(engine.port, "GET", "/mock/stats")["ranks"]]
