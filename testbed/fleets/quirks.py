"""The times of an engine's steps."""

import random

from scenarios import Quirk, Scenario


class Stepper:
    def __init__(self, scenario: Scenario, engine: str, seed: int) -> None:
        self.scenario, self.name, self.seed = scenario, engine, seed
        self.quirk = scenario.quirk if scenario.quirk and engine.startswith(scenario.quirk.engines) else Quirk(engine)
        self.dice = random.Random(f"{seed} {engine}")
        self.pauses_at = float("-inf")
        self.batch_sizes: set[int] = set()

    def step_s(self, now: float, prompt_tokens: int, batch_size: int, joining: list[int | None]) -> float:
        """`joining` has the numbers of the requests that are new in the batch, and `None` for each test."""
        quirk = self.quirk
        pauses = sum(self._loads_adapter(request) for request in joining)
        if quirk.pause_every_s and now >= self.pauses_at:
            self.pauses_at = now + quirk.pause_every_s * self.dice.uniform(2 / 3, 4 / 3)
            pauses += 1
        if len(self.batch_sizes) < quirk.warm_up_steps and batch_size not in self.batch_sizes:
            self.batch_sizes.add(batch_size)
            pauses += 1
        compute_s = prompt_tokens * self.scenario.compute_us / 1e6 * quirk.compute_factor
        paused_s = sum(self.dice.uniform(*quirk.pause_s) for _ in range(pauses))
        return self.scenario.step_s * quirk.step_factor + compute_s + paused_s

    def _loads_adapter(self, request: int | None) -> bool:
        """A request has the same luck through every router."""
        if request is None or not self.quirk.pausing_share:
            return False
        return random.Random(f"{self.seed} {self.name[0]} {request}").random() < self.quirk.pausing_share
