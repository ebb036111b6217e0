"""Summaries of measured values."""

import math
from collections.abc import Iterable


def quantile(values: Iterable[float], share: float) -> float:
    """Returns the nearest-rank quantile, or NaN if there are no values."""
    ordered = sorted(values)
    return ordered[math.ceil(share * len(ordered)) - 1] if ordered else math.nan
