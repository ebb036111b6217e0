"""Judges a row of Seam against its goals. README.md lists them."""

import math
from collections.abc import Callable, Iterator

from rows import Row

HIT_SHARE = 0.03
P99_FACTOR = 2
INTERMITTENT_HIT_SHARE = 0.01
INTERMITTENT_P99_FACTOR = 1.25
INTERMITTENT_CLEARED_S = 120
STALLS_P95_FACTOR = 1.1
STALLS_NAMED_S = 20
BETWEEN_TOKENS_FACTOR = 1.2
NAMED_S = 5
BACK_S = 10
OVERHEAD_SHARE = 0.01
# An allowance for the noise between two heats.
RELEASE_FACTOR = 1.05
# A goal's name, and whether it is met. None means that the heats to compare with are missing.
Goal = tuple[str, bool | None]


def verdict(row: Row, rows: list[Row]) -> str:
    if not row.is_seam:
        return ""
    goals: list[Goal] = [("failed", not row.failed()), ("false alarms", not row.false_alarms())]
    goals.append(("KV held", not row.unfreed_blocks()[0]))
    if row.is_intermittent:
        goals += _with_intermittent_fault(row, rows)
    else:
        goals += _with_fault(row, rows) if row.has_fault else _without_fault(row, rows)
    missed = ", ".join(name for name, is_met in goals if is_met is False)
    unknown = ", ".join(name for name, is_met in goals if is_met is None)
    return (f"**misses** {missed}" if missed else "meets") + (f"; not compared: {unknown}" if unknown else "")


def healthy(row: Row, rows: list[Row]) -> Row | None:
    """The same contender, shape and rate without a fault, in the heats of the nearest length."""
    same = [it for it in rows if it.contender == row.contender and not it.has_fault]
    same = [it for it in same if (it.case.shape, it.case.rate) == (row.case.shape, row.case.rate)]
    same = [it for it in same if it.case.busy_loops == row.case.busy_loops]
    return min(same, key=lambda it: abs(it.case.during_s - row.case.during_s), default=None)


def _is_within(row: Row, factor: float, other: Row | None, figure: Callable[[Row], float]) -> bool | None:
    return figure(row) <= factor * figure(other) if other else None


def _with_fault(row: Row, rows: list[Row]) -> Iterator[Goal]:
    own = healthy(row, rows)
    smg = next((it for it in rows if (it.case, it.contender) == (row.case, "smg")), None)
    yield "hit", row.hits() <= HIT_SHARE * len(row.during("interactive"))
    yield "p99", _is_within(row, P99_FACTOR, own, lambda it: it.first_token_s("interactive", 0.99))
    yield "batch p99", _is_within(row, 1, smg, lambda it: it.first_token_s("batch", 0.99))
    if not math.isnan(row.between_tokens_ms()):
        yield "between tokens", _is_within(row, BETWEEN_TOKENS_FACTOR, own, Row.between_tokens_ms)
    yield "named", all((heat.named_s() or 0) <= NAMED_S for heat in row.heats)
    late = [heat for heat in row.heats if heat.back_s() > BACK_S]
    yield "back", None if late and all(heat.after_s < BACK_S for heat in late) else not late
    if row.during("release"):
        yield "batch on the path", row.on_path("batch") > 0
        yield "release", _is_within(row, 1, smg, lambda it: it.mean_first_token_s("release"))


def _with_intermittent_fault(row: Row, rows: list[Row]) -> Iterator[Goal]:
    own = healthy(row, rows)
    yield "hit", row.hits() <= INTERMITTENT_HIT_SHARE * len(row.during("interactive"))
    yield "p99", _is_within(row, INTERMITTENT_P99_FACTOR, own, lambda it: it.first_token_s("interactive", 0.99))
    if not math.isnan(row.between_tokens_ms()):
        yield "between tokens", _is_within(row, BETWEEN_TOKENS_FACTOR, own, Row.between_tokens_ms)
    yield "batch on the path", row.on_path("batch") > 0
    if row.case.fault.startswith("stalls-"):
        yield "p95", _is_within(row, STALLS_P95_FACTOR, own, lambda it: it.first_token_s("interactive", 0.95))
        yield "named", all((heat.named_s() or 0) <= STALLS_NAMED_S for heat in row.heats)
    yield "finding stands", all(heat.gaps() == 0 for heat in row.heats)
    late = [heat for heat in row.heats if heat.cleared_s() > INTERMITTENT_CLEARED_S]
    yield "cleared", None if late and all(heat.after_s < INTERMITTENT_CLEARED_S for heat in late) else not late


def _without_fault(row: Row, rows: list[Row]) -> Iterator[Goal]:
    yield "copied", row.copied_share() < OVERHEAD_SHARE
    yield "tests", row.test_share() < OVERHEAD_SHARE
    for other in rows:
        release = other.heats[0].fields["release"]
        if release and other.case == row.case and other.contender == f"{row.contender} {release}":
            is_as_fast = _is_within(row, RELEASE_FACTOR, other, lambda it: it.first_token_s("interactive", 0.5))
            yield f"p50 of {release}", is_as_fast
            if not math.isnan(row.between_tokens_ms()):
                yield f"between tokens of {release}", _is_within(row, RELEASE_FACTOR, other, Row.between_tokens_ms)
