"""The race's chart."""

from lib import bar_chart
from shapes import SHAPES
from standings import Standing

SUBTITLE = "Mock engines, real routers, Mooncake trace. Shorter is better."
FOOTNOTE = "* Generated traffic in place of the trace."


def svg(standings: list[Standing]) -> str | None:
    """None if no shape has both Seam and another router."""
    rows = []
    for standing in standings:
        if (ours := standing.mean("seam", "first_mean")) and (best := standing.best_other("first_mean")):
            shape = SHAPES[standing.shape]
            rows.append(bar_chart.Row(shape.title + " *" * (shape.traffic != "trace"), ours, best[0], best[1].router))
    has_generated = any(row.title.endswith("*") for row in rows)
    return bar_chart.svg(rows, SUBTITLE, FOOTNOTE * has_generated) if rows else None
