"""The race's tables and chart. Seam is compared with each rival on the seeds that both have run."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from lib import bar_chart
from lib.figures import (
    FIGURES,
    FIRST_MEAN,
    MAX_CPU_PERCENT,
    Figure,
    one_line,
    paired_ratio,
    table,
)
from routers import RULES, program
from shapes import MAIN, SHAPES

DETAILS = (
    *FIGURES,
    Figure("cache hits, %", "hit_percent"),
    Figure("failed", "failed", sum),
    Figure("CPU, %", "cpu_percent", max),
    Figure("router's CPU, % of one", "router_cpu_percent", max),
)
LEGEND = (
    "Each cell has Seam's figure, that of the rival which is best at it, and the geometric mean of the seeds' ratios"
    f" with its 95 % interval. With †, a heat kept the CPUs or its router over {MAX_CPU_PERCENT} % busy, so the rival"
    " does not count as beaten. With ‡, requests failed, and their times are missing.\n"
)


@dataclass(frozen=True)
class Comparison:
    """One figure of Seam and of a rival."""

    rival: str
    ours: float
    theirs: float
    log_ratios: list[float]
    """One for each seed."""
    remarks: str
    digits: int

    @property
    def ratio(self) -> float:
        return math.exp(fmean(self.log_ratios))

    def __str__(self) -> str:
        both = f"{self.ours:,.{self.digits}f} / {self.theirs:,.{self.digits}f}"
        return f"{both} {label(self.rival)}: {paired_ratio(self.log_ratios)}{self.remarks}"


def label(router: str) -> str:
    return f"{router}'s rule" if router in RULES else router


def compare(figure: Figure, routers: dict[str, dict[int, Any]], seam: str = "seam") -> Comparison | None:
    """Compares Seam with the rival that is best at this figure, among those that share the most seeds with it."""
    ours, found = routers.get(seam, {}), []
    for rival, theirs in routers.items():
        seeds = [seed for seed in ours if seed in theirs]
        own, other = [ours[seed] for seed in seeds], [theirs[seed] for seed in seeds]
        if program(rival) == "seam" or not seeds:
            continue
        if not (logs := figure.log_ratios(own, other)):
            # Without this rival, a weaker one could pass for the best.
            return None
        remarks = " †" * any(map(_is_short_of_cpu, own + other)) + " ‡" * any(heat["failed"] for heat in own + other)
        found.append(Comparison(rival, figure.of(own), figure.of(other), logs, remarks, figure.digits))
    return max(found, key=lambda it: (len(it.log_ratios), it.ratio ** (1 if figure.is_cost else -1)), default=None)


def _is_short_of_cpu(heat: Any) -> bool:
    return bool(max(heat["cpu_percent"], heat["router_cpu_percent"]) > MAX_CPU_PERCENT)


def row(router: str, seeds: dict[int, Any], figures: Iterable[Figure]) -> list[str]:
    return [label(router), " ".join(map(str, sorted(seeds))), *(it.cell([*seeds.values()]) for it in figures)]


def line(heat: Any) -> str:
    return f"{heat['shape']}, seed {heat['seed']}, {heat['router']}: {one_line(DETAILS, heat)}"


def write(heats: list[Any], out: Path) -> None:
    """A later heat replaces an earlier one with the same shape, router and seed."""
    shapes: dict[str, dict[str, dict[int, Any]]] = {name: {} for name in SHAPES}
    for heat in heats:
        shapes[heat["shape"]].setdefault(heat["router"], {})[heat["seed"]] = heat
    shapes = {name: routers for name, routers in shapes.items() if routers}
    best = [[name, *(str(compare(figure, routers) or "") for figure in FIGURES)] for name, routers in shapes.items()]
    parts = [
        "# The race on real vLLM\n",
        "Times are in milliseconds, over the requests of all seeds. The GPU is emulated.\n",
        "## Against the best rival\n",
        LEGEND,
        table(["shape", *(figure.title for figure in FIGURES)], best),
    ]
    for name, routers in shapes.items():
        groups = list(routers.items())
        # Routers that were only screened are comparable with the others on the first seed.
        first = min(seed for seeds in routers.values() for seed in seeds)
        groups += [(router, {first: seeds[first]}) for router, seeds in groups if len(seeds) > 1 and first in seeds]
        groups.sort(key=lambda group: (-len(group[1]), sorted(group[1]), program(group[0]) != "seam", group[0]))
        rows = [row(router, seeds, DETAILS) for router, seeds in groups]
        parts += [
            f"## {name}: {SHAPES[name].title}\n",
            table(["router", "seeds", *(it.title for it in DETAILS)], rows),
        ]
    (out / "tables.md").write_text("\n".join(parts), encoding="utf-8")

    firsts = [(name, it) for name in MAIN if (it := compare(FIRST_MEAN, shapes.get(name, {})))]
    if bars := [
        bar_chart.Row(MAIN[name].title, it.ours, it.theirs, label(it.rival) + it.remarks) for name, it in firsts
    ]:
        subtitle = "Real vLLM with an emulated GPU, and load from aiperf. Shorter is better."
        note = "A rule is our implementation of a published one." * any(it.rival in RULES for _, it in firsts)
        (out / "race.svg").write_text(bar_chart.svg(bars, subtitle, note), encoding="utf-8")
