"""An SVG bar chart of a race: the mean time to the first token, for Seam and the best other router."""

from typing import NamedTuple

from lib.svg import MARGIN, WIDTH, card, text

TOP, ROW, BAR = 104, 48, 16
BARS_LEFT, BARS_WIDTH = 256, 350
TITLE = "Mean time to first token"


class Row(NamedTuple):
    title: str
    seam_ms: float
    other_ms: float
    other: str


def bar(x: float, y: float, width: float, style: str) -> str:
    return f'<rect x="{x:.0f}" y="{y:.0f}" width="{width:.1f}" height="{BAR}" rx="2" class="{style}"/>'


def svg(rows: list[Row], subtitle: str, footnote: str) -> str:
    scale = BARS_WIDTH / max(max(ours, theirs) for _, ours, theirs, _ in rows)
    height, right = TOP + ROW * len(rows) + (32 if footnote else 10), WIDTH - MARGIN
    parts = [
        bar(BARS_LEFT, 76, BAR, "seam"),
        text(BARS_LEFT + 22, 89, "Seam", "note"),
        bar(BARS_LEFT + 80, 76, BAR, "other"),
        text(BARS_LEFT + 102, 89, "best other router", "note"),
        text(right, 89, "change", "note", "end"),
    ]
    for number, (title, ours, theirs, router) in enumerate(rows):
        y = TOP + ROW * number + 4
        parts += [
            text(MARGIN, y + 22, title),
            bar(BARS_LEFT, y, ours * scale, "seam"),
            text(BARS_LEFT + ours * scale + 6, y + 13, f"{ours:,.0f} ms", "strong"),
            bar(BARS_LEFT, y + BAR + 2, theirs * scale, "other"),
            text(BARS_LEFT + theirs * scale + 6, y + BAR + 15, f"{theirs:,.0f} ms, {router}", "note"),
            text(
                right, y + 22, f"{round(100 * ours / theirs - 100):+} %".replace("-", "\N{MINUS SIGN}"), "strong", "end"
            ),
        ]
    if footnote:
        parts.append(text(MARGIN, height - 16, footnote, "note"))
    return card(TITLE, subtitle, height, parts)
