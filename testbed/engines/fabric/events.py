"""Reads the log that pulling.py writes: what the engines computed, pulled and held during a heat."""

import json
import math
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

BLOCK_TOKENS = 64
Tag = tuple[int, ...]


class Events:
    def __init__(self, log: Path) -> None:
        self._by_kind: dict[str, list[Any]] = defaultdict(list)
        # The last line may be incomplete.
        for line in log.read_text().split("\n")[:-1]:
            event = json.loads(line)
            self._by_kind[event["kind"]].append(event)
        self._prompts = {it["id"]: it for it in self._by_kind["prompt"] if it["host"].startswith("p")}

    def _ids(self, kind: str) -> set[str]:
        return {event["id"] for event in self._by_kind[kind]}

    def has_pulls_in_flight(self) -> bool:
        return len(self._by_kind["posted"]) > len(self._by_kind["pulled"])

    def held(self) -> list[tuple[str, str]]:
        """The host and request id of each KV cache that a prefill engine holds now."""
        gone = self._ids("freed") | self._ids("expired")
        return [(it["host"], it["id"]) for it in self._by_kind["held"] if it["id"] not in gone]

    def held_at(self) -> dict[Tag, float]:
        """When a prefill engine had computed each request's KV cache."""
        return {tuple(self._prompts[it["id"]]["tag"]): it["at"] for it in self._by_kind["held"]}

    def unfreed(self) -> tuple[set[str], set[str]]:
        """The KV caches that are held or have expired: those that a router abandoned, and those whose pull failed."""
        ids = self._ids("held") - self._ids("freed")
        failed = {it["id"] for it in self._by_kind["pulled"] if not it["ok"]}
        return ids - failed, ids & failed

    def blocks(self, ids: set[str]) -> int:
        return sum(math.ceil(self._prompts[id]["tokens"] / BLOCK_TOKENS) for id in ids)

    def pulls(self, zero: float) -> dict[Tag, list[list[Any]]]:
        """For each tag, `[pair, start, seconds, ok]` of its pulls. The empty tag has those that are not the load's."""
        pulls = defaultdict(list)
        for it in self._by_kind["pulled"]:
            if prompt := self._prompts.get(it["id"]):
                pair, start = f"{prompt['host']}>{it['host']}", round(it["at"] - zero, 2)
                pulls[tuple(prompt["tag"])].append([pair, start, round(it["seconds"], 3), int(it["ok"])])
        return pulls

    def failed_pulls(self) -> list[float]:
        """When each failed pull ended, in order."""
        return sorted(it["at"] + it["seconds"] for it in self._by_kind["pulled"] if not it["ok"])

    def split(self) -> set[Tag]:
        """The requests that a prefill engine computed for a decode engine."""
        return {tuple(self._prompts[id]["tag"]) for id in self._ids("held")}

    def unsplit(self) -> set[Tag]:
        """The requests that no prefill engine computed for a decode engine."""
        return {tuple(it["tag"]) for it in self._by_kind["prompt"]} - self.split()

    def cached_share(self) -> float:
        """The share of the load's prompt tokens that were cached on the engine that computed them."""
        unsplit = self.unsplit()
        prompts = [it for it in self._by_kind["prompt"] if it["id"] in self._prompts or tuple(it["tag"]) in unsplit]
        prompts = [it for it in prompts if it["tag"]]
        return float(sum(it["cached"] for it in prompts) / max(1, sum(it["tokens"] for it in prompts)))

    def untagged_s(self, start: float, end: float) -> dict[str, float]:
        """Each engine's GPU time for prompts that are not the load's."""
        seconds: Counter[str] = Counter()
        for it in self._by_kind["untagged"]:
            if start <= it["at"] < end:
                seconds[it["host"]] += it["seconds"]
        return {host: round(total, 3) for host, total in sorted(seconds.items())}
