"""Routers that are computed on the same fleet without HTTP or waiting: two baselines, and a trial of shared blame."""

import math
import random
import statistics
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from findings import Poll
from fleet import Fleet, Leg, Rank, blocks_of
from load import DRAIN_S, LETTERS_PER_TOKEN, Request
from scenarios import RACKS


class LeastLoad:
    """Goes by load and cached prefixes with Seam's weights, and knows nothing of paths."""

    def __init__(self, fleet: Fleet, seed: int) -> None:
        self.fleet, self.dice = fleet, random.Random(seed)
        self.queued_tokens, self.responses = Counter[Rank](), Counter[Rank]()
        self.findings: list[Poll] = []
        self.after_tick = deque[Callable[[], None]]()
        """No router can answer an engine within the tick in which that engine has responded."""
        self.known: set[tuple[str, Rank]] | None = None
        """After a restart, the conversations that it has sent to each rank since."""

    def play(self, requests: list[Request]) -> None:
        due, end = deque(requests), requests[-1].at + DRAIN_S
        while due or (self.fleet.now < end and (self.queued_tokens.total() or self.responses.total())):
            self.fleet.tick()
            while self.after_tick:
                self.after_tick.popleft()()
            self.review()
            if self.known is None and self.fleet.now >= (self.fleet.scenario.restart_at or math.inf):
                self.restart()
            while due and due[0].at <= self.fleet.now:
                self._serve(due.popleft())

    def restart(self) -> None:
        """Forgets where prompts are cached, as a new process would."""
        self.known = set()

    def _serve(self, request: Request) -> None:
        prompt = "".join(request.turns)
        blocks = blocks_of(prompt)

        def cached(rank: Rank) -> int:
            return rank.cached_tokens(blocks) if self.known is None or (request.turns[0], rank) in self.known else 0

        def uncached(ranks: list[Rank]) -> dict[Rank, int]:
            return {rank: max(1, len(prompt) // LETTERS_PER_TOKEN - cached(rank)) for rank in ranks}

        def on_prefilled(source: Leg) -> None:
            self.after_tick.append(partial(hand_over, source))

        def hand_over(source: Leg) -> None:
            self.queued_tokens[prefill] -= to_compute[prefill]
            decode = self.choose(request, prefill, to_fetch := uncached(self.fleet.decodes))
            self.responses[decode] += 1
            if self.known is not None:
                self.known.add((request.turns[0], decode))
            self.fleet.submit(leg := Leg(decode, prompt, self.fleet.scenario.output_tokens, on_output, source=source))
            self.begin_handover(leg, prefill, to_fetch[decode])

        def on_output(leg: Leg) -> None:
            if leg.made == 1:
                request.first_at = self.fleet.now
            if leg.made == leg.limit:
                request.done_at = self.fleet.now
                self.responses[leg.rank] -= 1

        prefill = self.choose(request, None, to_compute := uncached(self.fleet.prefills))
        self.queued_tokens[prefill] += to_compute[prefill]
        if self.known is not None:
            self.known.add((request.turns[0], prefill))
        self.fleet.submit(Leg(prefill, prompt, 1, on_prefilled, keeps_kv=True))

    def choose(self, request: Request, prefill: Rank | None, uncached: dict[Rank, int]) -> Rank:
        """A decode rank if `prefill` is given, or else a prefill rank."""

        def cost_s(rank: Rank) -> float:
            if prefill:
                own = 0.02 * self.responses[rank] + uncached[rank] * self.fleet.scenario.transfer_us / 1e6
            else:
                own = (self.queued_tokens[rank] + 5 * uncached[rank]) * self.fleet.scenario.compute_us / 1e6
            return own + self.path_cost_s(request, prefill, rank) + self.dice.random() / 1e3

        return min(uncached, key=cost_s)

    def path_cost_s(self, request: Request, prefill: Rank | None, rank: Rank) -> float:
        return 0.0

    def begin_handover(self, leg: Leg, prefill: Rank, tokens: int) -> None:
        """Runs when a decode leg has been sent."""

    def review(self) -> None:
        """Runs after each tick."""


class RoundRobin(LeastLoad):
    """Each round has a new order, so that all pairs occur. A conversation stays where it began."""

    def __init__(self, fleet: Fleet, seed: int) -> None:
        super().__init__(fleet, seed)
        self.homes = [defaultdict[str, Rank](self._rounds(ranks).__next__) for ranks in (fleet.prefills, fleet.decodes)]

    def restart(self) -> None:
        super().restart()
        for homes in self.homes:
            homes.clear()

    def _rounds(self, ranks: list[Rank]) -> Iterator[Rank]:
        while True:
            yield from self.dice.sample(ranks, len(ranks))

    def choose(self, request: Request, prefill: Rank | None, uncached: dict[Rank, int]) -> Rank:
        return self.homes[prefill is not None][request.turns[0]]


# The share of its transfers that a part makes late if it is healthy, flaky or bad.
LATE_RATES = (0.0, 0.15, 0.9)
# Before each transfer, a part may degrade or recover with these probabilities.
ONSET, RECOVERY = 2e-4, 2e-3
# What a strict request pays for a transfer that is sure to be late.
LATE_COST_S = 10
# The fixed part of a handover's time, in tokens.
FIXED_TOKENS = 1500


class Part:
    """A rank, a pair or a link between racks, with the probability of each of its three states."""

    def __init__(self) -> None:
        self.belief, self.late_rate, self.in_flight = [1.0, 0.0, 0.0], 0.0, 0

    def weigh(self, is_late: bool, others_pass: float) -> None:
        """Bayes' rule. A late transfer counts little against this part if its other parts explain it."""
        faulty = [share * (1 - RECOVERY) + ONSET * self.belief[0] for share in self.belief[1:]]
        passes = [others_pass * (1 - rate) for rate in LATE_RATES]
        weights = [share * (1 - it if is_late else it) for share, it in zip([1 - sum(faulty), *faulty], passes)]
        self.belief = [weight / sum(weights) for weight in weights]
        self.late_rate = sum(share * rate for share, rate in zip(self.belief, LATE_RATES))


@dataclass
class Handover:
    parts: list[Part]
    tokens: int
    size: int
    """With the fixed part, and the tokens of the handovers that share a NIC with it."""
    is_judged: bool = False


class SharedBlame(LeastLoad):
    """Sees only each decode leg's uncached tokens and first token. It sends no tests and no copies: batch work probes."""

    def __init__(self, fleet: Fleet, seed: int) -> None:
        super().__init__(fleet, seed)
        self.parts, self.handovers = defaultdict[str, Part](Part), dict[Leg, Handover]()
        # The time per token and the verdicts of recent handovers whose parts all seemed healthy.
        self.paces, self.verdicts = deque[float](maxlen=300), deque[bool](maxlen=2000)
        # The time per token beyond which a handover is late.
        self.limit_s = math.inf

    def names(self, prefill: Rank, decode: Rank) -> list[str]:
        return [f"from {prefill.name}", f"to {decode.name}", f"from {prefill.name} to {decode.name}"]

    def path_cost_s(self, request: Request, prefill: Rank | None, rank: Rank) -> float:
        parts = [self.parts[name] for name in (self.names(prefill, rank) if prefill else [f"from {rank.name}"])]
        is_awaited = self.queued_tokens[rank] > 0
        return LATE_COST_S * sum(part.late_rate for part in parts if request.is_strict or part.in_flight or is_awaited)

    def begin_handover(self, leg: Leg, prefill: Rank, tokens: int) -> None:
        parts = [self.parts[name] for name in self.names(prefill, leg.rank)]
        new = Handover(parts, tokens, tokens + FIXED_TOKENS)
        for other_leg, other in self.handovers.items():
            is_young = self.fleet.now - other_leg.at < other.size * self.limit_s / 2
            if is_young and (other.parts[0] is parts[0] or other.parts[1] is parts[1]):
                new.size, other.size = new.size + other.tokens, other.size + tokens
        self.handovers[leg] = new
        for part in parts:
            part.in_flight += 1

    def review(self) -> None:
        now = self.fleet.now
        for leg, handover in list(self.handovers.items()):
            if not handover.is_judged and (leg.made or now - leg.at > handover.size * self.limit_s):
                self._judge(handover, now - leg.at, is_late=not leg.made)
            if leg.made:
                for part in self.handovers.pop(leg).parts:
                    part.in_flight -= 1
        if not self.findings or now >= self.findings[-1].at + 1:
            if len(self.paces) >= 20:
                # The limit widens with the fleet's own spread.
                low, median, high = statistics.quantiles(self.paces)
                self.limit_s = median * max(2, (high / low) ** 2)
            faulty = [name for name, part in self.parts.items() if part.belief[0] < 0.02]
            texts = [f"KV transfers {name} are late" for name in faulty]
            self.findings.append(Poll(now, [texts]))

    def _judge(self, handover: Handover, took_s: float, is_late: bool) -> None:
        handover.is_judged = True
        natural_rate = (sum(self.verdicts) + 1) / (len(self.verdicts) + 200)
        all_pass = math.prod(1 - part.late_rate for part in handover.parts)
        if all_pass > 0.95:
            self.verdicts.append(is_late)
            if not is_late:
                self.paces.append(took_s / handover.size)
        for part in handover.parts:
            part.weigh(is_late, (1 - natural_rate) * all_pass / (1 - part.late_rate))


class SharedBlameWithRacks(SharedBlame):
    """Also knows each engine's rack."""

    def names(self, prefill: Rank, decode: Rank) -> list[str]:
        uplink = f"between racks {RACKS[0]} and {RACKS[1]}"
        return super().names(prefill, decode) + [uplink] * (prefill.rack != decode.rack)


ROUTERS: dict[str, type[LeastLoad]] = {
    "round-robin": RoundRobin,
    "least-load": LeastLoad,
    "trial": SharedBlame,
    "trial-racks": SharedBlameWithRacks,
}
