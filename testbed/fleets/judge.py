"""The figures of a run. They cover the requests that arrived during the fault. README.md defines them."""

import re
import statistics
from collections import Counter
from typing import Any

from fleet import Fleet, Leg, Pull, Rank
from lib.stats import quantile
from load import Request

HIT_S = 0.4
BLAME = re.compile(r"KV transfers (?:from (\S+) )?(?:to (\S+) )?are \w+")


def seconds_of(fleet: Fleet, pull: Pull) -> float:
    return (fleet.now if pull.ended_at is None else pull.ended_at) - pull.posted_at


def of_requests(fleet: Fleet, requests: list[Request]) -> dict[str, Any]:
    _, during, after = fleet.scenario.seconds
    arrived = {it.number: it for it in requests if 0 <= it.at < during}
    strict = {number for number, it in arrived.items() if it.is_strict}
    last = {it.number for it in requests if it.is_strict and it.at >= during + after / 2}
    legs = [leg for leg in fleet.log if leg.request in arrived]
    pulls = [(leg.request, leg.pull) for leg in fleet.log if leg.pull and leg.request is not None]
    hit = strict & {number for number, pull in pulls if pull.is_harmed and seconds_of(fleet, pull) > HIT_S}
    exposed = {number for number, pull in pulls if fleet.network.crosses_fault(pull.source, pull.target)}
    tests = [leg.pull for leg in fleet.log if leg.is_test and leg.pull and 0 <= leg.at < during]
    moved = sum(leg.pull.tokens for leg in legs if leg.pull)
    streams = [it.done_at - it.first_at for it in arrived.values() if it.done_at and it.first_at]

    def first_token_s(is_strict: bool, share: float) -> float:
        times = [(it.first_at or fleet.now) - it.at for it in arrived.values() if it.is_strict == is_strict]
        return round(quantile(times or [0], share), 3)

    return {
        "interactive": len(strict),
        "hit": len(hit),
        "hit_second_half": sum(arrived[number].at >= during / 2 for number in hit),
        "exposed": len(exposed & strict),
        "exposed_after_repair": [len(exposed & last), len(last)],
        "p50_s": first_token_s(True, 0.5),
        "p99_s": first_token_s(True, 0.99),
        "batch_p99_s": first_token_s(False, 0.99),
        "token_ms": round(1e3 * statistics.mean(streams or [0]) / (fleet.scenario.output_tokens - 1), 1),
        "failed": sum(it.done_at is None for it in requests),
        "closed_in_flight": sum(leg.was_closed_in_flight for leg in fleet.log),
        "shunned_pct": [
            _shunned_pct(fleet, ranks, [leg for leg in legs if leg.request in strict], len(strict))
            for ranks in (fleet.prefills, fleet.decodes)
        ],
        "unsplit": len({leg.request for leg in legs if not leg.keeps_kv and not leg.source}),
        "copies": sum(count - 1 for count in Counter(leg.request for leg in legs if not leg.source).values()),
        "tests": len(tests),
        "test_bytes_pct": round(100 * sum(pull.tokens for pull in tests) / max(1, moved), 1),
        "test_compute_pct": _test_compute_pct(fleet),
    }


def _test_compute_pct(fleet: Fleet) -> float:
    """The tests' share of the tokens that prefill ranks computed."""
    legs = [leg for leg in fleet.log if leg.rank in fleet.prefills and 0 <= leg.at < fleet.scenario.seconds[1]]
    total = sum(leg.computed for leg in legs)
    return round(100 * sum(leg.computed for leg in legs if leg.is_test) / max(1, total), 1)


def _shunned_pct(fleet: Fleet, ranks: list[Rank], legs: list[Leg], requests: int) -> int:
    """How often a healthy rank got no interactive leg in a window in which its even share is five."""
    during, fault = fleet.scenario.seconds[1], fleet.scenario.fault
    healthy = {rank for rank in ranks if not fault or rank.name != fault.part}
    windows = max(1, requests // (5 * len(ranks)))
    used = {(leg.rank, int(leg.at / during * windows)) for leg in legs if leg.rank in healthy and leg.at < during}
    return round(100 * (1 - len(used) / windows / len(healthy)))


def of_findings(fleet: Fleet, polls: list[tuple[float, list[str]]]) -> dict[str, Any]:
    during = fleet.scenario.seconds[1]
    first_seen: dict[str, dict[str, float]] = {"exact": {}, "partial": {}, "broad": {}, "wrong": {}, "other": {}}
    kinds: dict[str, str] = {}
    for at, texts in polls:
        for text in texts:
            found = BLAME.search(text)
            gist = found[0] if found else re.sub(r"(?<![\w.])\d[\d.,]*", "N", text)[:90]
            if gist not in kinds:
                kinds[gist] = _kind(fleet, found[1], found[2]) if found else "other"
            first_seen["wrong" if found and at < 0 else kinds[gist]].setdefault(gist, round(at, 1))
    counts = [(at, sum(bool(BLAME.search(text)) for text in texts)) for at, texts in polls]
    return {
        "findings": {
            kind: {"count": len(seen), "first_s": min(seen.values()), "first": next(iter(seen))}
            for kind, seen in first_seen.items()
            if seen
        },
        "most_findings": max(count for _, count in counts),
        "reported_pct": round(100 * statistics.mean(count > 0 for at, count in counts if 0 <= at < during)),
        "findings_at_end": counts[-1][1],
    }


def _kind(fleet: Fleet, source: str | None, target: str | None) -> str:
    """Compares the pairs of ranks that a finding covers with the faulty ones."""
    if source == "uplink":
        return "exact" if fleet.scenario.fault and fleet.scenario.fault.part == source else "wrong"
    pairs = [(prefill, decode) for prefill in fleet.prefills for decode in fleet.decodes]
    faulty = {pair for pair in pairs if fleet.network.crosses_fault(*pair)}
    named = {(p, d) for p, d in pairs if source in (None, p.engine, p.name) and target in (None, d.engine, d.name)}
    if named <= faulty:
        return "exact" if named == faulty else "partial"
    has_faulty_engine = fleet.scenario.fault and fleet.scenario.fault.part.split(".")[0] in (source, target)
    return "broad" if has_faulty_engine else "wrong"
