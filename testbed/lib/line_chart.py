"""An SVG line chart of a race, with a line for each router."""

import itertools
import math
from collections.abc import Mapping, Sequence
from html import escape

from .bar_chart import MARGIN, STYLE, WIDTH, text

LEFT, RIGHT, TOP, BOTTOM = 64, 610, 90, 350
INSET, LINE_HEIGHT, MAX_TICKS = 24, 20, 6
# Colours that show on both backgrounds, and dashes for readers who cannot tell them apart.
PENS = (("#2f81f7", "none"), ("#d4760a", "8 4"), ("#8b949e", "2 4"), ("#2da44e", "10 4 2 4"), ("#a371f7", "4 4"))


def svg(lines: Mapping[str, Mapping[int, float]], title: str, subtitle: str, x_title: str, notes: Sequence[str]) -> str:
    """The first line is emphasized. The vertical axis starts at zero."""
    xs = sorted({x for points in lines.values() for x in points})
    ticks = ticks_up_to(max(y for points in lines.values() for y in points.values()))
    height = BOTTOM + 64 + LINE_HEIGHT * len(notes)

    def across(x: int) -> float:
        share = (x - xs[0]) / (xs[-1] - xs[0]) if len(xs) > 1 else 0.5
        return round(LEFT + INSET + share * (RIGHT - LEFT - 2 * INSET), 1)

    def down(y: float) -> float:
        return round(BOTTOM - y / ticks[-1] * (BOTTOM - TOP), 1)

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">',
        f"<title>{escape(title)}</title><style>{STYLE}</style>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="8" class="card"/>',
        text(MARGIN, 38, title, "title"),
        text(MARGIN, 60, subtitle, "note"),
        *(f'<path d="M{LEFT} {down(y)}H{RIGHT}" class="card"/>' for y in ticks),
        *(text(LEFT - 10, down(y) + 4, str(y), "note", "end") for y in ticks),
        *(text(across(x), BOTTOM + 20, str(x), "note", "middle") for x in xs),
        text((LEFT + RIGHT) / 2, BOTTOM + 42, x_title, "", "middle"),
        *(text(MARGIN, BOTTOM + 68 + LINE_HEIGHT * row, note, "note") for row, note in enumerate(notes)),
    ]
    for number, (name, points) in reversed(list(enumerate(lines.items()))):
        colour, dashes = PENS[number % len(PENS)]
        pen = f'fill="none" stroke="{colour}" stroke-width="{2 if number else 3}" stroke-dasharray="{dashes}"'
        path = " ".join(f"{across(x)},{down(y)}" for x, y in sorted(points.items()))
        legend_y = TOP + (LINE_HEIGHT + 6) * number
        parts += [
            f'<polyline points="{path}" {pen}/>',
            *(f'<circle cx="{across(x)}" cy="{down(y)}" r="4" fill="{colour}"/>' for x, y in points.items()),
            f'<path d="M{RIGHT + 16} {legend_y}h30" {pen}/>',
            text(RIGHT + 54, legend_y + 5, name, "" if number else "strong"),
        ]
    return "\n".join([*parts, "</svg>\n"])


def ticks_up_to(highest: float) -> list[int]:
    steps = (digit * 10**power for power in itertools.count() for digit in (1, 2, 5))
    step = next(step for step in steps if step * MAX_TICKS >= highest)
    return [step * number for number in range(math.ceil(highest / step) + 1)]
