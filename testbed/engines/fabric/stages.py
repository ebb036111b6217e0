"""Compares the stages of the first tokens that a gateway reports with the engines' own log."""

import json
import statistics
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from events import Events
from lib.client import Response
from lib.loopback import get
from load import Request

# A gateway keeps the records of only its newest requests.
MAX_REQUESTS = 200
# An engine looks for finished pulls only once in each step, and its output needs some more time to reach the gateway.
MAX_MEDIAN_ERROR_MS = 100
DIFFERENCES = ("total", "prefill", "transfer")


class Comparison(NamedTuple):
    """For one request, the gateway's figure minus the true one, in milliseconds."""

    total: float
    """The sum of all stages, against the client's time to the first token."""
    prefill: float
    """The stages up to the end of the prefill, against the time until the prefill engine held the KV cache."""
    transfer: float
    """The stage `transfer`, against the time of the decode engine's pull."""
    has_first_step: bool
    """Only the engine's own time tells the first step apart. Without it, that step is part of `transfer`."""


def compare(
    apis: Sequence[str], requests: Sequence[Request], answers: Sequence[Response], events: Events
) -> list[Comparison]:
    """Covers the streamed requests that were split, and that needed only one attempt."""
    pulls, held_at = events.pulls(0), events.held_at()
    comparisons = []
    for number, (request, answer) in list(enumerate(zip(requests, answers)))[-MAX_REQUESTS:]:
        if answer.error or answer.first_s is None or len(pulls.get(request.tag, [])) != 1:
            continue
        body = get(f"{apis[number % len(apis)]}/v1/requests/fabric-{number}")
        records = json.loads(body)["requests"] if body else []
        # Earlier releases have no stages.
        if len(records) != 1 or not records[0].get("is_streamed") or len(records[0]["tries"]) != 1:
            continue
        stage_ms = records[0]["stage_ms"]
        until_prefilled_ms = sum(stage_ms.get(name, 0) for name in ("receive", "queue", "prefill"))
        _, _, pull_s, _ = pulls[request.tag][0]
        comparison = Comparison(
            total=sum(stage_ms.values()) - 1_000 * answer.first_s,
            prefill=until_prefilled_ms - 1_000 * (held_at[request.tag] - answer.start),
            transfer=stage_ms.get("transfer", 0) - 1_000 * pull_s,
            has_first_step="first_step" in stage_ms,
        )
        comparisons.append(comparison)
    return comparisons


def summarize(comparisons: Sequence[Comparison]) -> dict[str, Any] | None:
    """The least, the median and the largest difference of each kind."""
    if not comparisons:
        return None
    summary: dict[str, Any] = {"requests": len(comparisons)}
    summary["has_first_step"] = any(it.has_first_step for it in comparisons)
    for name in DIFFERENCES:
        differences = [getattr(it, name) for it in comparisons]
        summary[name] = [round(pick(differences), 1) for pick in (min, statistics.median, max)]
    return summary


def checks(summary: dict[str, Any] | None) -> Iterator[tuple[str, bool]]:
    if summary is None:
        yield "no request had stages to compare with the engines' log", False
        return
    for name in DIFFERENCES:
        least, median, most = summary[name]
        what = f"over {summary['requests']} requests, `{name}` was off by {median} ms in the median ({least} to {most})"
        if name == "transfer" and not summary["has_first_step"]:
            yield f"{what}, and must be longer, because it includes the first step", median > 0
        else:
            yield f"{what}, and may be by {MAX_MEDIAN_ERROR_MS}", abs(median) <= MAX_MEDIAN_ERROR_MS
