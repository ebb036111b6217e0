"""The frame, the style and the ticks that the races' charts share."""

import itertools
import math
from collections.abc import Iterable
from html import escape

WIDTH, MARGIN, MAX_TICKS = 840, 24, 6
# A chart has its own background, so it is readable even where the page's theme differs from the system's.
STYLE = """
text { font: 14px -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: #1f2328 }
.title { font-size: 20px } .title, .strong { font-weight: 600 } .note { font-size: 13px; fill: #59636e }
.card { fill: #ffffff; stroke: #d1d9e0 } .seam { fill: #0969da } .other { fill: #a5aeb8 }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .note { fill: #9198a1 }
  .card { fill: #0d1117; stroke: #3d444d } .seam { fill: #4493f8 } .other { fill: #656c76 }
}
"""
# Colours that show on both backgrounds, and dashes for readers who cannot tell them apart.
PENS = (("#2f81f7", "none"), ("#d4760a", "8 4"), ("#8b949e", "2 4"), ("#2da44e", "10 4 2 4"), ("#a371f7", "4 4"))


def card(title: str, subtitle: str, height: int, parts: Iterable[str]) -> str:
    frame = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">',
        f"<title>{escape(title)}</title><style>{STYLE}</style>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="8" class="card"/>',
        text(MARGIN, 38, title, "title"),
        text(MARGIN, 60, subtitle, "note"),
    ]
    return "\n".join([*frame, *parts, "</svg>\n"])


def text(x: float, y: float, content: str, style: str = "", anchor: str = "start") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" class="{style}" text-anchor="{anchor}">{escape(content)}</text>'


def ticks_up_to(highest: float) -> list[int]:
    steps = (digit * 10**power for power in itertools.count() for digit in (1, 2, 5))
    step = next(step for step in steps if step * MAX_TICKS >= highest)
    return [step * number for number in range(math.ceil(highest / step) + 1)]
