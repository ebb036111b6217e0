"""An SVG bar chart of a race: the mean time to the first token, for Seam and the best other router."""

from html import escape
from typing import NamedTuple

WIDTH, MARGIN, TOP, ROW, BAR = 840, 24, 104, 48, 16
BARS_LEFT, BARS_WIDTH = 256, 350
TITLE = "Mean time to first token"
# It has its own background, so it is readable even where the page's theme differs from the system's.
STYLE = """
text { font: 14px -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: #1f2328 }
.title { font-size: 20px } .title, .strong { font-weight: 600 } .note { font-size: 13px; fill: #59636e }
.card { fill: #ffffff; stroke: #d1d9e0 } .seam { fill: #0969da } .other { fill: #a5aeb8 }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .note { fill: #9198a1 }
  .card { fill: #0d1117; stroke: #3d444d } .seam { fill: #4493f8 } .other { fill: #656c76 }
}
"""


class Row(NamedTuple):
    title: str
    seam_ms: float
    other_ms: float
    other: str


def text(x: float, y: float, content: str, style: str = "", anchor: str = "start") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" class="{style}" text-anchor="{anchor}">{escape(content)}</text>'


def bar(x: float, y: float, width: float, style: str) -> str:
    return f'<rect x="{x:.0f}" y="{y:.0f}" width="{width:.1f}" height="{BAR}" rx="2" class="{style}"/>'


def svg(rows: list[Row], subtitle: str, footnote: str) -> str:
    scale = BARS_WIDTH / max(max(ours, theirs) for _, ours, theirs, _ in rows)
    height, right = TOP + ROW * len(rows) + (32 if footnote else 10), WIDTH - MARGIN
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">',
        f"<title>{TITLE}: Seam and the best other router</title><style>{STYLE}</style>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="8" class="card"/>',
        text(MARGIN, 38, TITLE, "title"),
        text(MARGIN, 60, subtitle, "note"),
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
    return "\n".join([*parts, "</svg>\n"])
