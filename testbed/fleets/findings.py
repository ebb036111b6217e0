"""Reads the findings about KV paths, and compares them with the fault."""

import itertools
import re
import statistics
from typing import Any

from fleet import Fleet, Rank, crosses
from scenarios import UPLINK

HEADLINE = re.compile(
    r"KV transfers (?P<subject>between many engines "
    r"|between racks (?P<rack>\S+) and (?P<other_rack>\S+) "
    r"|into and out of rack (?P<only_rack>\S+) "
    r"|(?:from (?P<source>\S+(?: rank \d+)?) )?(?:to (?P<target>\S+(?: rank \d+)?) )?"
    r")are \w+"
)
KINDS = ("exact", "partial", "broad", "wrong", "other")
# A time, and the texts of all findings at that time.
Poll = tuple[float, list[str]]


def about_paths(texts: list[str]) -> list[re.Match[str]]:
    return [found for text in texts if (found := HEADLINE.search(text))]


def figures(fleet: Fleet, polls: list[Poll]) -> dict[str, Any]:
    during = fleet.scenario.seconds[1]
    first_seen: dict[str, dict[str, tuple[float, str]]] = {kind: {} for kind in KINDS}
    verdicts: dict[str, tuple[str, str | None]] = {}
    named: list[tuple[float, set[str | None]]] = []
    for at, texts in polls:
        parts = set()
        for text in texts:
            found = HEADLINE.search(text)
            # A finding stays the same when only its symptom or its figures change.
            key = found["subject"] if found else re.sub(r"(?<![\w.])\d[\d.,]*", "N", text)[:90]
            if key not in verdicts:
                verdicts[key] = _compare(fleet, found) if found else ("other", None)
            kind, part = verdicts[key]
            first_seen["wrong" if found and at < 0 else kind].setdefault(key, (at, found[0] if found else key))
            parts.add(part)
        if 0 <= at < during:
            named.append((at, parts))
    counts = [(at, len(about_paths(texts))) for at, texts in polls]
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
    """Each poll is one of the fault's, and says whether every faulty part had its exact finding."""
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


def _compare(fleet: Fleet, found: re.Match[str]) -> tuple[str, str | None]:
    """Returns the finding's kind, and the faulty part if it is exact."""
    parts = fleet.scenario.faulty_parts
    if found["subject"] == "between many engines ":
        if UPLINK not in parts:
            return "wrong", None
        return ("broad", None) if fleet.scenario.has_rack_labels else ("exact", UPLINK)
    pairs = list(itertools.product(fleet.prefills, fleet.decodes))
    covered = {pair for pair in pairs if _covers(found, *pair)}
    for part in parts:
        if covered == {pair for pair in pairs if crosses(part, *pair)}:
            return "exact", part
    faulty = {pair for pair in covered if fleet.network.crosses_fault(*pair)}
    if not faulty:
        return "wrong", None
    if faulty == covered:
        return "partial", None
    engines = {rank.split(".")[0] for part in parts for rank in part.split(">")}
    return "broad" if engines & {found["source"], found["target"]} else "wrong", None


def _covers(found: re.Match[str], source: Rank, target: Rank) -> bool:
    racks = {source.rack, target.rack}
    if found["rack"]:
        return racks == {found["rack"], found["other_rack"]}
    if found["only_rack"]:
        return len(racks) > 1 and found["only_rack"] in racks
    sides = (found["source"], source), (found["target"], target)
    return all(name in (None, rank.engine, rank.name, f"{rank.engine} rank {rank.number}") for name, rank in sides)
