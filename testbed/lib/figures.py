"""The figures by which races compare routers, their paired ratios, and Markdown tables."""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from statistics import fmean, stdev
from typing import Any

from .stats import quantile

# Above this CPU load, a heat measures the machine and not the routers.
MAX_CPU_PERCENT = 75
# Student's t for a two-sided 95 % interval, by degrees of freedom from 1. Further ones use the last, which is wider.
T_95 = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262)


def _p95(values: Iterable[float]) -> float:
    return quantile(values, 0.95)


@dataclass(frozen=True)
class Figure:
    title: str
    key: str
    summary: Callable[[list[float]], float] = fmean
    is_cost: bool = True
    digits: int = 0

    def of(self, heats: list[Any]) -> float:
        """Pools the requests of all heats. NaN if they have no such figure."""
        lists = (heat[self.key] if isinstance(heat[self.key], list) else [heat[self.key]] for heat in heats)
        values = [value for each in lists for value in each]
        return self.summary(values) if values else math.nan

    def cell(self, heats: list[Any]) -> str:
        return "" if math.isnan(value := self.of(heats)) else f"{value:,.{self.digits}f}"

    def log_ratios(self, ours: list[Any], theirs: list[Any]) -> list[float]:
        """One for each pair of heats. Empty if any heat lacks the figure."""
        pairs = [(self.of([own]), self.of([other])) for own, other in zip(ours, theirs, strict=True)]
        if not all(own > 0 and other > 0 for own, other in pairs):
            return []
        return [math.log(own / other) for own, other in pairs]


FIRST_MEAN = Figure("first token, mean", "first_ms")
FIGURES = (
    FIRST_MEAN,
    Figure("first token, p95", "first_ms", _p95),
    Figure("whole answer, mean", "whole_ms"),
    Figure("whole answer, p95", "whole_ms", _p95),
    Figure("tokens/s", "tokens_per_s", is_cost=False),
    Figure("new conversations' first token, mean", "new_first_ms"),
)


def paired_ratio(log_ratios: list[float]) -> str:
    """The geometric mean of the ratios and, if there are several, its 95 % interval."""
    if not (count := len(log_ratios)):
        return ""
    ratio = math.exp(fmean(log_ratios))
    if count == 1:
        return f"**{ratio:.2f}**"
    error = math.exp(T_95[min(count - 1, len(T_95)) - 1] * stdev(log_ratios) / math.sqrt(count))
    return f"**{ratio:.2f}** ({ratio / error:.2f} to {ratio * error:.2f})"


def one_line(figures: Iterable[Figure], heat: Any) -> str:
    return "; ".join(f"{figure.title} {cell}" for figure in figures if (cell := figure.cell([heat])))


def table(header: list[str], rows: list[list[str]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in [header, ["---"] * len(header), *rows])
