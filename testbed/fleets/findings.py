"""Reads the findings about KV paths, and compares them with the fault."""

import itertools
import re
import statistics
from typing import Any, NamedTuple

from fleet import Fleet, Rank, crosses
from scenarios import UPLINK

HEADLINE = re.compile(
    r"KV transfers (?P<subject>between many engines "
    r"|between racks (?P<rack>\S+) and (?P<other_rack>\S+) "
    r"|into and out of rack (?P<only_rack>\S+) "
    r"|(?:from (?P<source>\S+(?: rank \d+)?) )?(?:to (?P<target>\S+(?: rank \d+)?) )?"
    r")are \w+"
)
BLAMES_TRANSFERS = "the cause was the KV transfer"
KINDS = ("exact", "partial", "broad", "wrong", "other")


class Poll(NamedTuple):
    at: float
    texts: list[list[str]]
    """The findings of each gateway at that time."""

    def path_findings(self) -> int:
        """How many findings about paths the gateway with the most of them has."""
        return max(sum(bool(HEADLINE.search(text)) for text in texts) for texts in self.texts)


class Verdict(NamedTuple):
    kind: str
    parts: tuple[str, ...] = ()
    """The faulty parts that an exact finding names."""


def figures(fleet: Fleet, polls: list[Poll]) -> dict[str, Any]:
    during = fleet.scenario.seconds[1]
    first_seen: dict[str, dict[str, tuple[float, str]]] = {kind: {} for kind in KINDS}
    verdicts: dict[str, Verdict] = {}

    def note(at: float, texts: list[str]) -> set[str]:
        """Records one gateway's findings, and returns the faulty parts that they name exactly."""
        parts = set[str]()
        for text in texts:
            # A handshake of seconds does make a transfer that long.
            if BLAMES_TRANSFERS in text and not fleet.scenario.fault and not fleet.scenario.handshake_s:
                first_seen["wrong"].setdefault(BLAMES_TRANSFERS, (at, text))
            found = HEADLINE.search(text)
            # A finding stays the same when only its symptom or its figures change.
            key = found["subject"] if found else re.sub(r"(?<![\w.])\d[\d.,]*", "N", text)[:90]
            if key not in verdicts:
                verdicts[key] = _compare(fleet, found) if found else Verdict("other")
            kind = "wrong" if found and at < 0 else verdicts[key].kind
            first_seen[kind].setdefault(key, (at, found[0] if found else key))
            parts.update(verdicts[key].parts)
        return parts

    named: list[tuple[float, set[str]]] = []
    for poll in polls:
        parts_by_gateway = [note(poll.at, texts) for texts in poll.texts]
        if 0 <= poll.at < during:
            named.append((poll.at, set.intersection(*parts_by_gateway)))
    counts = [(poll.at, poll.path_findings()) for poll in polls]
    line = {
        "findings": {
            kind: {"count": len(seen), "first_s": round(min(seen.values())[0], 1), "first": min(seen.values())[1]}
            for kind, seen in first_seen.items()
            if seen
        },
        "most_findings": max(count for _, count in counts),
        "reported_pct": round(100 * statistics.mean(count > 0 for at, count in counts if 0 <= at < during)),
        "findings_at_end": counts[-1][1],
    }
    if fault := fleet.scenario.fault:
        line |= _naming([(at, parts.issuperset(fault.parts)) for at, parts in named])
        line["cleared_s"] = _cleared_s([(at - during, count) for at, count in counts if at >= during])
    return line


def _naming(polls: list[tuple[float, bool]]) -> dict[str, Any]:
    """Each poll is one of the fault's, and says whether every faulty part had its exact finding on every gateway."""
    since = list(itertools.dropwhile(lambda poll: not poll[1], polls))
    steps = list(itertools.pairwise(since))
    return {
        "named_s": round(since[0][0], 1) if since else None,
        "gaps": sum(was_named and not is_named for (_, was_named), (_, is_named) in steps),
        "gaps_s": round(sum(at - earlier for (earlier, _), (at, is_named) in steps if not is_named), 1),
    }


def _cleared_s(counts: list[tuple[float, int]]) -> float | None:
    """The first poll from which on there is no finding about a path."""
    quiet = list(itertools.takewhile(lambda poll: not poll[1], reversed(counts)))
    return round(quiet[-1][0], 1) if quiet else None


def _compare(fleet: Fleet, found: re.Match[str]) -> Verdict:
    parts = fleet.scenario.faulty_parts
    if found["subject"] == "between many engines ":
        if UPLINK not in parts:
            return Verdict("wrong")
        return Verdict("broad") if fleet.scenario.has_rack_labels else Verdict("exact", (UPLINK,))
    pairs = list(itertools.product(fleet.prefills, fleet.decodes))
    covered = {pair for pair in pairs if _covers(found, *pair)}
    for part in parts:
        if covered == {pair for pair in pairs if crosses(part, *pair)}:
            return Verdict("exact", (part,))
    for engine in found["source"], found["target"]:
        bad_ranks = tuple(it.name for it in fleet.prefills + fleet.decodes if it.engine == engine and it.name in parts)
        engine_pairs = {(source, target) for source, target in pairs if engine in (source.engine, target.engine)}
        if len(bad_ranks) > 1 and covered == engine_pairs:
            return Verdict("exact", bad_ranks)
    faulty = {pair for pair in covered if fleet.network.crosses_fault(*pair)}
    if not faulty:
        return Verdict("wrong")
    if faulty == covered:
        return Verdict("partial")
    engines = {rank.split(".")[0] for part in parts for rank in part.split(">")}
    return Verdict("broad" if engines & {found["source"], found["target"]} else "wrong")


def _covers(found: re.Match[str], source: Rank, target: Rank) -> bool:
    racks = {source.rack, target.rack}
    if found["rack"]:
        return racks == {found["rack"], found["other_rack"]}
    if found["only_rack"]:
        return len(racks) > 1 and found["only_rack"] in racks
    sides = (found["source"], source), (found["target"], target)
    return all(name in (None, rank.engine, rank.name, f"{rank.engine} rank {rank.number}") for name, rank in sides)
