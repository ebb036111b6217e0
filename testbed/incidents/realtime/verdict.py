"""Judges what the clients of each pool have seen, with the margins of `../judge.rs`."""

import math
from collections import Counter
from dataclasses import dataclass, field

from clients import Outcome
from incident import Incident

SLOWER_TIMES = 1.5
SLOWER_BY_S = 1


def allowed(of_proxy: int, requests: int) -> int:
    return of_proxy + 2 + int(2 * math.sqrt(of_proxy)) + requests // 200


@dataclass
class Tally:
    failed: int = 0
    cut: int = 0
    wrong: int = 0
    mean_s: float = 0
    """Over the requests that both routers served."""
    errors: dict[str, int] = field(default_factory=dict)
    """The most frequent first."""

    @property
    def unserved(self) -> int:
        return self.failed + self.cut + self.wrong


@dataclass
class Verdict:
    requests: int
    """The good requests that were sent to both routers, without `unfinished`."""
    unfinished: int
    """Those in flight at both when the play ended. As failures of both, they would widen the margin."""
    seam: Tally
    haproxy: Tally
    is_won: bool
    losses: dict[str, str]


def judge(incident: Incident, pool: int, ours: dict[int, Outcome], theirs: dict[int, Outcome]) -> Verdict:
    good = [at for at, request in enumerate(incident.requests) if request.pool == pool and not request.defect]
    sent = [at for at in good if at in ours and at in theirs]
    judged = [at for at in sent if not ours[at].ending == theirs[at].ending == "unanswered"]
    served = [at for at in sent if ours[at].ending == theirs[at].ending == "served"]
    can_move = incident.pools[pool].server == "vllm" and "no_retries" not in incident.settings
    seam, proxy = (_tally([it[at] for at in judged], [it[at] for at in served], can_move) for it in (ours, theirs))

    losses = {}
    for loss, count in (
        ("Failures", seam.failed),
        ("CutStreams", seam.failed + seam.cut),
        ("WrongAnswers", seam.unserved),
    ):
        if count > allowed(proxy.unserved, len(judged)):
            losses[loss] = f"{count} against {proxy.unserved} of {len(judged)}: {next(iter(seam.errors), 'garbage')}"
            break
    # A router that fails more requests has less work for its healthy engines, so its speed is no measure.
    is_won = proxy.unserved > allowed(seam.unserved, len(judged))
    if not is_won and seam.mean_s > proxy.mean_s * SLOWER_TIMES + SLOWER_BY_S:
        losses["Slower"] = f"{len(served)} answers took {seam.mean_s:.1f} s each against {proxy.mean_s:.1f} s"
    return Verdict(len(judged), len(sent) - len(judged), seam, proxy, is_won, losses)


def _tally(outcomes: list[Outcome], served_by_both: list[Outcome], can_move: bool) -> Tally:
    failures = [it for it in outcomes if it.ending in ("failed", "unanswered") and not it.is_wrong]
    cut = sum(it.has_output and not can_move for it in failures)
    return Tally(
        failed=len(failures) - cut,
        cut=cut,
        wrong=sum(it.is_wrong for it in outcomes),
        mean_s=round(sum(it.seconds for it in served_by_both) / max(1, len(served_by_both)), 3),
        errors=dict(Counter(it.error or it.ending for it in failures).most_common()),
    )
