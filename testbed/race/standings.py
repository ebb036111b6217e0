"""Averages heats over their rounds, and finds the best other router."""

from dataclasses import dataclass
from statistics import fmean

from results import Heat, Result
from settings import ROUTERS, SEAM
from shapes import SHAPES


@dataclass(frozen=True)
class Entrant:
    """One router with one of its settings, in one shape."""

    name: str
    router: str
    rounds: list[Result]

    def values(self, figure: str) -> list[float]:
        return [result[figure] for result in self.rounds if figure in result]

    def mean(self, figure: str) -> float | None:
        return fmean(values) if (values := self.values(figure)) else None


@dataclass(frozen=True)
class Standing:
    shape: str
    entrants: list[Entrant]

    def mean(self, router: str, figure: str) -> float | None:
        return next((entrant.mean(figure) for entrant in self.entrants if entrant.router == router), None)

    def best_other(self, figure: str) -> tuple[float, Entrant] | None:
        """The best is chosen for each figure separately."""
        others = [entrant for entrant in self.entrants if entrant.router not in SEAM]
        means = [(mean, entrant) for entrant in others if (mean := entrant.mean(figure)) is not None]
        return (max if figure == "hit" else min)(means, key=lambda pair: pair[0], default=None)


def standings(results: dict[Heat, Result]) -> list[Standing]:
    shapes: dict[str, dict[str, Entrant]] = {shape: {} for shape in SHAPES}
    for heat in sorted(results, key=lambda heat: (ROUTERS.index(heat.router), heat.settings, heat.round)):
        entrant = shapes[heat.shape].setdefault(heat.entrant, Entrant(heat.entrant, heat.router, []))
        entrant.rounds.append(results[heat])
    return [Standing(shape, list(entrants.values())) for shape, entrants in shapes.items() if entrants]
