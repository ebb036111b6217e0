"""Reads results.jsonl, and defines the figures of one heat. Times count from the start of the fault."""

import itertools
import math
from pathlib import Path
from typing import Any, NamedTuple

import blame
from lib import jsonl

# A healthy pull takes 0.04 to 0.1 s when it is alone.
HIT_S = 0.4
# The faults whose stalls are shorter, with the least time of a stalled pull.
BRIEF_HIT_S = {"stalls-250": 0.2}


class Pull(NamedTuple):
    pair: str
    at: float
    seconds: float
    ok: int


class Request(NamedTuple):
    at: float
    workload: str
    tokens: int
    first_s: float
    last_s: float
    error: str
    is_unsplit: int
    pulls: list[Pull]

    @classmethod
    def parse(cls, row: list[Any]) -> "Request":
        at, workload, tokens, first, last, error, is_unsplit, pulls = row
        pulls = [Pull(*it) for it in pulls]
        return cls(at, workload, tokens, first or math.inf, last or math.inf, error, is_unsplit, pulls)


class Heat:
    def __init__(self, fields: dict[str, Any]) -> None:
        self.fields: dict[str, Any] = {"busy_loops": 0} | fields
        self.busy_loops: int = self.fields["busy_loops"]
        self.shape: str = fields["shape"]
        self.fault: str = fields["fault"]
        self.contender: str = fields["contender"]
        self.seed: int = fields["seed"]
        self.rate: float = fields["rate"]
        self.before_s: int = fields["seconds"][0]
        self.during_s: int = fields["seconds"][1]
        self.after_s: int = fields["seconds"][2]
        self.pairs: list[str] = fields["pairs"]
        self.is_seam = fields["findings"] is not None
        self.requests = [Request.parse(row) for row in fields["requests"]]

    def during(self, workload: str = "", skip: float = 0) -> list[Request]:
        """The requests of a class, or of all, that arrived during the fault, but for the first share `skip` of it."""
        return [it for it in self.requests if workload in ("", it.workload) and skip <= it.at / self.during_s < 1]

    def is_on_path(self, request: Request) -> bool:
        return any(pull.pair in self.pairs for pull in request.pulls)

    def is_slow(self, pull: Pull) -> bool:
        return pull.seconds > (BRIEF_HIT_S.get(self.fault, HIT_S) if pull.pair in self.pairs else HIT_S)

    def hits(self) -> int:
        return sum(any(map(self.is_slow, it.pulls)) for it in self.during("interactive"))

    def _strict_uses(self) -> list[float]:
        pulls = [pull for it in self.requests if it.workload != "batch" for pull in it.pulls]
        return sorted(pull.at for pull in pulls if pull.pair in self.pairs)

    def last_use_s(self) -> float:
        """When a strict request last began to pull over an affected pair during the fault."""
        return max((at for at in self._strict_uses() if 0 <= at < self.during_s), default=0)

    def back_s(self) -> float:
        """How long after the repair a strict request first pulled over an affected pair. Infinite if none did."""
        return next((at - self.during_s for at in self._strict_uses() if at >= self.during_s), math.inf)

    def _start_s(self) -> float:
        return 0 if self.before_s else -math.inf

    def first_slow_pull_s(self) -> float | None:
        """The start of the first slow or hanging pull on an affected pair, be it a client's or Seam's own."""
        pulls = [pull for it in self.requests for pull in it.pulls] + [Pull(*it) for it in self.fields["other_pulls"]]
        slow = [it for it in pulls if self.is_slow(it) and it.pair in self.pairs]
        slow = [it for it in slow if it.at + it.seconds > self._start_s()]
        return min((max(it.at, self._start_s()) for it in slow if it.at < self.during_s), default=None)

    def _faulty_parts(self) -> set[str]:
        return {*self.pairs, self.fields["host"]}

    def named_s(self) -> float | None:
        """From the first slow pull until status named a faulty part: infinite if never, and None without that pull."""
        if (slow_at := self.first_slow_pull_s()) is None:
            return None
        right = [first for first, _, text in self.fields["findings"] if blame.parts(text) & self._faulty_parts()]
        return min((max(0.0, at - slow_at) for at in right if at >= self._start_s()), default=math.inf)

    def gaps(self) -> int | None:
        """How often the host's finding, or else the pair's, vanished before the repair. None if it never appeared."""
        part = self.fields["host"] or self.pairs[0]
        stands = [part in parts for at, parts in self.fields["blamed"] if at < self.during_s]
        return sum(was and not now for was, now in itertools.pairwise(stands)) if any(stands) else None

    def cleared_s(self) -> float:
        """How long after the repair the last finding about a path ended. Infinite if one remained."""
        at, parts = self.fields["blamed"][-1]
        return math.inf if parts else max(0.0, float(at - self.during_s))

    def false_alarms(self) -> list[str]:
        """The findings that blame a healthy part, or any part before the fault."""
        return [
            f"at {first:.0f} s: {text}"
            for first, _, text in self.fields["findings"]
            if blame.parts(text) - (self._faulty_parts() if first >= self._start_s() else set())
        ]

    def highest_gfs(self) -> float:
        """That of the affected pairs during the fault, or without a fault that of any pair."""
        series = [points for pair, points in self.fields["gfs"] if pair in self.pairs or not self.pairs]
        at_start = [gfs for points in series for _, gfs in [point for point in points if point[0] < 0][-1:]]
        return float(max([0, *at_start, *(gfs for points in series for at, gfs in points if 0 <= at <= self.during_s)]))

    def test_share(self) -> float:
        """The largest share of an engine's time that went to prompts other than the load's."""
        return float(max(self.fields["untagged_s"].values(), default=0) / sum(self.fields["seconds"]))


def read(file: Path) -> list[Heat]:
    return [Heat(fields) for fields in jsonl.read(file)]
