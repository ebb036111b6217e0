"""Pools the heats that differ only in their seed into a row of the report."""

import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

from lib.stats import quantile
from results import Heat, Request

USUAL_FAULT_S = 30


class Case(NamedTuple):
    shape: str
    fault: str
    is_from_the_start: bool
    rate: float
    during_s: int
    busy_loops: int

    @property
    def label(self) -> str:
        words = [self.fault, "from the start" * self.is_from_the_start, f"rate × {self.rate:g}" * (self.rate != 1)]
        words.append(f"busy loops: {self.busy_loops}" * (self.busy_loops > 0))
        return ", ".join(filter(None, [*words, f"{self.during_s} s" * (self.during_s != USUAL_FAULT_S)]))


@dataclass
class Row:
    case: Case
    contender: str
    heats: list[Heat]

    @property
    def is_seam(self) -> bool:
        return self.heats[0].is_seam

    @property
    def has_fault(self) -> bool:
        return self.case.fault != "none"

    @property
    def is_intermittent(self) -> bool:
        return bool(self.heats[0].fields.get("is_intermittent"))

    def during(self, workload: str = "") -> list[Request]:
        return [request for heat in self.heats for request in heat.during(workload)]

    def first_token_s(self, workload: str, share: float) -> float:
        return quantile((it.first_s for it in self.during(workload)), share)

    def mean_first_token_s(self, workload: str) -> float:
        return mean(it.first_s for it in self.during(workload))

    def between_tokens_ms(self) -> float:
        """The mean over the whole answers of all classes. NaN if they were not streamed."""
        gaps = self.heats[0].fields["output_tokens"] - 1
        return mean(1000 * (it.last_s - it.first_s) / gaps for it in self.during() if not it.error) or math.nan

    def requests(self) -> int:
        return sum(len(heat.requests) for heat in self.heats)

    def failed(self) -> int:
        return sum(bool(it.error) for heat in self.heats for it in heat.requests)

    def hits(self) -> int:
        return sum(heat.hits() for heat in self.heats)

    def on_path(self, workload: str) -> float:
        """The share of a class that used an affected pair, in the second half of the fault."""
        return mean(heat.is_on_path(it) for heat in self.heats for it in heat.during(workload, 0.5))

    def copied_share(self) -> float:
        return float(sum(heat.fields["counters"].get("hedges", 0) for heat in self.heats) / max(1, self.requests()))

    def test_share(self) -> float:
        return mean(heat.test_share() for heat in self.heats)

    def false_alarms(self) -> list[str]:
        return [f"seed {heat.seed}, {alarm}" for heat in self.heats for alarm in heat.false_alarms()]

    def unfreed_blocks(self) -> tuple[int, int]:
        """Those that the router abandoned, and those whose pull failed."""
        abandoned, failed = zip(*(heat.fields["unfreed_blocks"] for heat in self.heats))
        return sum(abandoned), sum(failed)


def mean(values: Iterable[float]) -> float:
    return fmean(list(values) or [math.nan])


def pooled(heats: list[Heat]) -> list[Row]:
    """The rows without a fault come first in each shape."""
    groups = defaultdict(list)
    for it in sorted(heats, key=lambda heat: heat.seed):
        case = Case(it.shape, it.fault, not it.before_s and it.fault != "none", it.rate, it.during_s, it.busy_loops)
        groups[case, it.contender].append(it)
    rows = [Row(case, contender, own) for (case, contender), own in groups.items()]
    return sorted(rows, key=lambda row: (row.case.shape, row.has_fault, row.case, row.contender))
