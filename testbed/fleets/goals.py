"""Pools the runs of a scenario over their seeds, and judges them. README.md lists the goals."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from statistics import fmean
from typing import NamedTuple

from findings import KINDS
from scenarios import JITTER_CLEARED_S, SCENARIOS, UPLINK, Fault, Scenario
from server import Json

BASELINES = ["round-robin", "least-load"]
TOKEN_TIME_FACTOR = 1.2
FIRST_TOKEN_FACTOR = 1.1
POOLED_FIRST_TOKEN_FACTOR = 1.05
TEST_BYTES_PCT_IN_FAULT = 15
TEST_BYTES_PCT_HEALTHY = 2
LATE_PCT = 1
HIT_PCT = 0.5
TAIL_FACTOR = 1.25
# An allowance for the noise between two runs, in percentage points.
SHUNNED_MARGIN = 2
NAMED_S = 5
# Only the engines' metrics show a failed fetch, so the longer of these two limits applies to naming it.
FAILURES_NAMED_S = 10
FAILURES_NAMED_POLLS = 5
# A gateway rightly skips some transfers while prompts queue at the last healthy prefill rank.
LONG_UNSPLIT_PCT = 20
CLEARED_S = 10
# A part that keeps more of its rate than this need not be named.
SEVERE_SPEED = 0.1


class Goal(NamedTuple):
    name: str
    value: float
    limit: float
    is_robust: bool = False
    """One run decides it, whatever the gateway's random numbers are."""

    def __str__(self) -> str:
        return f"{self.name} never" if math.isinf(self.value) else f"{self.name} {self.value:.3g} > {self.limit:.3g}"


@dataclass
class Row:
    """The runs of one scenario. A baseline has a run for each of Seam's seeds, or none."""

    name: str
    seam: list[Json]
    round_robin: list[Json]
    least_load: list[Json]

    @classmethod
    def of(cls, name: str, lines: list[Json]) -> "Row":
        runs = {(line["router"], line["seed"]): line for line in lines if line["scenario"] == name}
        seeds = [seed for router, seed in runs if router == "seam"]
        seam, round_robin, least_load = (
            [runs[router, seed] for seed in seeds] if all((router, seed) in runs for seed in seeds) else []
            for router in ("seam", *BASELINES)
        )
        return cls(name, seam, round_robin, least_load)

    @property
    def scenario(self) -> Scenario:
        return SCENARIOS[self.name]

    @property
    def has_hit_goal(self) -> bool:
        is_covered = self.name.startswith(("dp1-", "dp2-", "jitter-")) or self.scenario.has_rack_labels
        return is_covered and self.scenario.fault is not None

    def better_baseline(self) -> list[Json]:
        return [min(pair, key=lambda line: line["p50_s"]) for pair in zip(self.round_robin, self.least_load)]

    def worst(self, key: str) -> float:
        """Infinite for the time of something that never happened."""
        return max(math.inf if line[key] is None else float(line[key]) for line in self.seam)

    def shunned_pct(self) -> list[float]:
        return [fmean(side) for side in zip(*(line["shunned_pct"] for line in self.seam))]

    def findings(self) -> dict[str, int]:
        """The most of each kind in a run."""
        return {kind: max(line["findings"].get(kind, {"count": 0})["count"] for line in self.seam) for kind in KINDS}

    def findings_text(self) -> str:
        return ", ".join(f"{count} {kind}" for kind, count in self.findings().items() if count)


def hit_pct(lines: list[Json]) -> float:
    return float(100 * sum(line["hit"] for line in lines) / max(1, sum(line["interactive"] for line in lines)))


def mean(lines: list[Json], key: str) -> float:
    return fmean(line[key] for line in lines)


def control_of(row: Row) -> str | None:
    """The scenario without a fault that the row's shunned ranks are compared with."""

    def shape(it: Scenario) -> tuple[object, ...]:
        return it.prefills, it.decodes, it.ranks, it.lockstep, it.load

    controls = (name for name, it in SCENARIOS.items() if not it.fault and shape(it) == shape(row.scenario))
    return next(controls, None) if row.has_hit_goal else None


def missed(row: Row, lines: list[Json]) -> list[Goal]:
    """Skips a goal if `lines` lacks the runs to compare with."""
    fault = row.scenario.fault
    goals = list(_robust(row))
    if fault:
        goals += [*_routing(row, lines), *_findings(row, fault)]
    elif row.round_robin and row.least_load:
        for key in "p50_s", "p99_s":
            better = min(mean(row.round_robin, key), mean(row.least_load, key))
            goals.append(Goal(f"pooled {key[:3]}", mean(row.seam, key), POOLED_FIRST_TOKEN_FACTOR * better))
    return [goal for goal in goals if goal.value > goal.limit]


def _robust(row: Row) -> Iterator[Goal]:
    fault = row.scenario.fault
    step_ms = 1e3 * row.scenario.step_s
    if (row.scenario.quirk or row.scenario.context_ns) and row.round_robin:
        step_ms = max(step_ms, mean(row.round_robin, "token_ms"))
    figures = [
        ("failed", row.worst("failed"), 0),
        ("closed in flight", row.worst("closed_in_flight"), 0),
        ("token time", row.worst("token_ms"), TOKEN_TIME_FACTOR * step_ms),
        ("test bytes", row.worst("test_bytes_pct"), TEST_BYTES_PCT_IN_FAULT if fault else TEST_BYTES_PCT_HEALTHY),
    ]
    if row.scenario.ttft_target_s:
        figures.append(("late", max(100 * line["late"] / line["interactive"] for line in row.seam), LATE_PCT))
    if row.scenario.has_blame_goals:
        figures.append(("unsplit", row.worst("long_unsplit_pct"), LONG_UNSPLIT_PCT))
        if fault:
            figures.append(("found", row.worst("named_s"), row.scenario.seconds[1]))
    if not fault:
        figures.append(("false alarms", row.findings()["wrong"], 0))
        for own, baseline in zip(row.seam, row.better_baseline()):
            figures.append(("p50", own["p50_s"], FIRST_TOKEN_FACTOR * baseline["p50_s"]))
    return (Goal(*figure, is_robust=True) for figure in figures)


def _routing(row: Row, lines: list[Json]) -> Iterator[Goal]:
    if row.scenario.control and (healthy_runs := Row.of(row.scenario.control, lines).seam):
        yield Goal("tail", mean(row.seam, "p99_s"), TAIL_FACTOR * mean(healthy_runs, "p99_s"))
    if row.has_hit_goal or row.scenario.control:
        yield Goal("hit", hit_pct(row.seam), HIT_PCT)
    elif UPLINK in row.scenario.faulty_parts and row.round_robin:
        yield Goal("p99", mean(row.seam, "p99_s"), mean(row.round_robin, "p99_s"))
    if control := control_of(row):
        for own, healthy in zip(row.shunned_pct(), Row.of(control, lines).shunned_pct()):
            yield Goal("shunned", own, healthy + SHUNNED_MARGIN)


def _findings(row: Row, fault: Fault) -> Iterator[Goal]:
    is_severe = fault.speed <= SEVERE_SPEED or fault.failing_workers > 0
    if is_severe:
        yield Goal("named", row.worst("named_s"), _named_limit_s(row.scenario, fault))
    # A new gateway has to find the fault again.
    if (is_severe or fault.stalls) and row.scenario.restart_at is None:
        yield Goal("gaps", row.worst("gaps"), 0)
    yield Goal("cleared", row.worst("cleared_s"), JITTER_CLEARED_S if fault.stalls else CLEARED_S)
    yield Goal("false alarms", row.findings()["wrong"], 0)
    if row.scenario.has_blame_goals:
        yield Goal("broad", row.findings()["broad"], 0)


def _named_limit_s(scenario: Scenario, fault: Fault) -> float:
    if fault.failing_workers:
        return max(FAILURES_NAMED_S, FAILURES_NAMED_POLLS * _poll_interval_s(scenario))
    return NAMED_S


def _poll_interval_s(scenario: Scenario) -> float:
    """The interval at which polls take 1 % of a CPU for each rank, within the gateway's documented bounds."""
    interval_s = scenario.metrics_s / (0.01 * scenario.ranks)
    return min(max(interval_s, 0.5), 4.5)
