"""An SVG chart of each interactive request's first token, over the time of its arrival."""

import math
from collections.abc import Sequence

from lib.svg import MARGIN, PENS, WIDTH, card, text, ticks_up_to
from results import Heat
from rows import Row

LEFT, RIGHT, TOP, BOTTOM = 64, WIDTH - MARGIN, 112, 372
HEIGHT = BOTTOM + 84
LEGEND_Y, LEGEND_STEP = 86, 190
TITLE = "Time to the first token of each interactive request, in seconds"
# Circles, crosses and squares, for readers who cannot tell the colours apart.
MARKS = ("m-3 0a3 3 0 1 0 6 0a3 3 0 1 0 -6 0", "m-3 -3l6 6m0 -6l-6 6", "m-3 -3h6v6h-6z")


def svg(rows: Sequence[Row], subtitle: str, footnote: str) -> str:
    """The rows share a case, and the first is drawn on top. A request without a token is drawn at the upper edge."""
    heats: list[Heat] = [heat for row in rows for heat in row.heats]
    during = rows[0].case.during_s
    # The time that every contender ran, in one of its heats at least.
    start = -min(max(heat.before_s for heat in row.heats) for row in rows)
    end = during + min(max(heat.after_s for heat in row.heats) for row in rows)

    def points(own: list[Heat]) -> list[tuple[float, float]]:
        requests = [it for heat in own for it in heat.requests if it.workload == "interactive"]
        return [(it.at, it.first_s) for it in requests if start <= it.at <= end]

    ticks = ticks_up_to(max((first for _, first in points(heats) if math.isfinite(first)), default=1))
    step = ticks_up_to(end - start)[1]

    def across(at: float) -> float:
        return round(LEFT + (at - start) / (end - start) * (RIGHT - LEFT), 1)

    def down(seconds: float) -> float:
        return round(BOTTOM - min(1, seconds / ticks[-1]) * (BOTTOM - TOP), 1)

    shade = f'x="{across(0)}" y="{TOP}" width="{across(during) - across(0):.1f}" height="{BOTTOM - TOP}"'
    parts = [
        f'<rect {shade} class="other" opacity="0.2"/>',
        text(across(0) + 8, TOP + 18, "fault", "note"),
        *(f'<path d="M{LEFT} {down(y)}H{RIGHT}" class="card"/>' for y in ticks),
        *(text(LEFT - 10, down(y) + 4, str(y), "note", "end") for y in ticks),
        *(text(across(x), BOTTOM + 20, str(x), "note", "middle") for x in range(start, end + 1) if x % step == 0),
        text((LEFT + RIGHT) / 2, BOTTOM + 42, "arrival, in seconds after the fault began", "", "middle"),
        text(MARGIN, HEIGHT - 16, footnote, "note"),
    ]
    for number, row in reversed(list(enumerate(rows))):
        (colour, _), mark, legend_x = PENS[number], MARKS[number], LEFT + LEGEND_STEP * number
        spots = [(legend_x, LEGEND_Y), *((across(at), down(first)) for at, first in points(row.heats))]
        path = "".join(f"M{x} {y}{mark}" for x, y in spots)
        parts.append(f'<path d="{path}" fill="{"none" if number else colour}" stroke="{colour}" stroke-width="1.5"/>')
        name = f"Seam ({row.contender})" if row.is_seam else row.contender
        parts.append(text(legend_x + 12, LEGEND_Y + 5, name, "" if number else "strong"))
    return card(TITLE, subtitle, HEIGHT, parts)
