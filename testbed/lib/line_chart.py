"""An SVG line chart of a race, with a line for each router."""

from collections.abc import Mapping, Sequence

from lib.svg import MARGIN, PENS, card, text, ticks_up_to

LEFT, RIGHT, TOP, BOTTOM = 64, 610, 90, 350
INSET, LINE_HEIGHT = 24, 20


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
    return card(title, subtitle, height, parts)
