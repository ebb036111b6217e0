"""The paired results of a race, in Markdown."""

import math
from collections.abc import Iterator
from typing import Any

from lib.figures import FIGURES, MAX_CPU_PERCENT, Figure, paired_ratio, table

SEAM = "Seam"
OTHER = "your router"
MAX_LATE_S = 1
OUTPUT_TOKENS = Figure("output tokens", "output_tokens", sum)
PROMPT_TOKENS = Figure("prompt tokens in the engines' counters", "engine_prompt_tokens", sum)
COUNTS = (
    Figure("cache hits, %", "hit_percent"),
    Figure("requests", "requests", sum),
    Figure("failed", "failed", sum),
    OUTPUT_TOKENS,
)
LEGEND = """Times are milliseconds. A ratio is the geometric mean over the rounds, with its 95 % interval.
Below 1 Seam is faster, except in tokens/s. If the interval includes 1, the race shows no difference.
"""


def markdown(heats: list[Any]) -> str:
    """`heats` has both routers' heats of each round, in the order of the rounds."""
    ours = [heat for heat in heats if heat["router"] == SEAM]
    theirs = [heat for heat in heats if heat["router"] == OTHER]
    rows = [[it.title, it.cell(ours), it.cell(theirs), paired_ratio(it.log_ratios(ours, theirs))] for it in FIGURES]
    rows += [[it.title, it.cell(ours), it.cell(theirs), ""] for it in COUNTS]
    warnings = dict.fromkeys(warning for heat in heats for warning in _warnings(heat))
    if not math.isclose(OUTPUT_TOKENS.of(ours), OUTPUT_TOKENS.of(theirs), rel_tol=0.05):
        warnings["The routers delivered different numbers of tokens, so whole answers are not comparable."] = None
    if not math.isclose(PROMPT_TOKENS.of(ours), PROMPT_TOKENS.of(theirs), rel_tol=0.1):
        warnings[
            f"The engines counted {PROMPT_TOKENS.of(ours):,.0f} prompt tokens with Seam, and "
            f"{PROMPT_TOKENS.of(theirs):,.0f} with your router. It may have other engines, or they other clients."
        ] = None
    if len(ours) == 1:
        warnings["One round gives no interval, so these ratios may be chance. Raise --rounds."] = None
    notes = "".join(f"- {warning}\n" for warning in warnings)
    return "\n".join(filter(None, [table(["", SEAM, OTHER, f"{SEAM} / {OTHER}"], rows), LEGEND, notes]))


def _warnings(heat: Any) -> Iterator[str]:
    for error in heat["errors"]:
        yield f"Requests failed through {heat['router']}, and their times are left out: {error}"
    for reason in heat["unflushed"]:
        yield f"An engine's cache was not flushed ({reason}). Each heat has new prompts, so no router gained by that."
    if heat["late_s"] > MAX_LATE_S or heat["client_cpu_percent"] > MAX_CPU_PERCENT:
        yield "The load generator could not keep up, so the times are unreliable. Lower --rate or --speedup."
