"""The meshes, cache sizes and faults that `run` plays."""

import itertools
from dataclasses import dataclass
from typing import Any

KB, MB = 1_000, 1_000_000


@dataclass(frozen=True)
class Sizes:
    """KV caches whose sizes are log-uniform between two bounds, at a rate that two CPUs can move."""

    least: int
    most: int
    per_s: float


SIZES = {
    "small": Sizes(10 * KB, 40 * KB, 8),
    "medium": Sizes(300 * KB, 4 * MB, 8),
    "large": Sizes(15 * MB, 30 * MB, 3),
    "mixed": Sizes(10 * KB, 30 * MB, 6),
}

# The bodies of `PUT /v1/faults`. Each applies to the paths toward one decode host.
FAULTS: dict[str, dict[str, Any]] = {
    "jitter": {"mode": "jitter", "base_ms": 20},
    "delay": {"mode": "clean", "base_ms": 40},
    "collapse": {"mode": "collapse", "base_ms": 0.1, "bandwidth_gbps": 0.05},
    "stall": {"mode": "stall"},
}


@dataclass(frozen=True)
class Case:
    """One mesh, which serves each of `sizes` in turn. A fault begins after the last of them."""

    hosts: int
    backend: str
    gbps: int
    busy_loops: int
    sizes: tuple[str, ...]
    fault: str | None = None

    @property
    def name(self) -> str:
        machine = "busy" if self.busy_loops else "idle"
        return f"{self.fault or 'healthy'}-{self.hosts}-{self.backend}-{self.gbps}-{machine}"


def all_cases() -> list[Case]:
    machines = list(itertools.product(("mock", "quic"), (1, 10, 400), (0, 2)))
    healthy = [Case(hosts, *machine, tuple(SIZES)) for hosts in (2, 5) for machine in machines]
    healthy += [Case(5, backend, 400, 0, tuple(SIZES)) for backend in ("nixl", "ucx")]
    faulty = []
    names = list(SIZES)
    for fault in FAULTS:
        for number, machine in enumerate(machines):
            # The second term keeps a size from always meeting the same machine.
            sizes = names[(number + number // len(names)) % len(names)]
            faulty.append(Case(5, *machine, (sizes,), fault))
    return healthy + faulty
