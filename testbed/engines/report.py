"""Reports client-side results for each gateway: a table, and a chart over time."""

import math
import statistics
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path

import matplotlib
from matplotlib.figure import Figure

from lib.stats import quantile
from stream import Answer

Played = list[list[Answer]]
Rounds = dict[str, Played]

TITLES = {
    "engine": "One of two vLLM decode engines becomes slow, and stays up",
    "path": "One of four paths between mock engines becomes slow, and stays up",
    "nothing": "Nothing becomes slow",
}
# Label, colour and dashes.
LINES = {
    "seam": ("Seam", "#0072b2", "-"),
    "failures": ('Seam, resume = "failures"', "#56b4e9", "--"),
    "no_fault": ("Seam, no fault", "#009e73", ":"),
    "without": ("Seam, the good engine alone", "#555555", ":"),
    "cache_aware": ("vllm-router, cache_aware", "#d55e00", "--"),
    "round_robin": ("vllm-router, round_robin", "#e69f00", "-."),
    "power_of_two": ("vllm-router, power_of_two", "#cc79a7", "-"),
}
# The time allowed for a gateway to detect the fault, and the chart's bucket width.
STEP_S = 5
# Student's t for 95 %, for two to ten rounds.
STUDENT = [12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26]


def sent(played: Played, since_s: float, until_s: float) -> list[Answer]:
    return [one for one in chain(*played) if since_s <= one.sent_s < until_s]


def after(played: Played, seconds: float) -> list[Answer]:
    return sent(played, seconds / 2 + STEP_S, math.inf)


def caught(played: Played, seconds: float) -> list[Answer]:
    """The responses that were in flight when the fault began, or were sent before a gateway could detect it."""
    return [one for one in sent(played, 0, seconds / 2 + STEP_S) if one.sent_s + one.took_s > seconds / 2]


def latency(answers: Sequence[Answer], share: float) -> float:
    """Returns a quantile of the responses' durations, in seconds."""
    return quantile((one.took_s for one in answers), share)


def row(name: str, played: Played, seconds: float) -> str:
    groups = sent(played, 0, seconds / 2), caught(played, seconds), after(played, seconds), sent(played, 0, math.inf)
    cells = [
        " / ".join(f"{latency(group, share):.2f}" for share in (0.5, 0.9, 0.99)) + f" ({len(group)})"
        for group in groups
    ]
    means = [statistics.mean(one.took_s for one in answers) for answers in played]
    mean = f"{statistics.mean(means):.2f}"
    if len(means) > 1:
        error = statistics.stdev(means) / math.sqrt(len(means))
        mean += f" ± {STUDENT[len(means) - 2] * error:.2f}"
    failed = sum(one.error is not None for one in chain(*played))
    return f"| {LINES[name][0]} | {' | '.join(cells)} | {mean} | {failed} |"


def first_tokens(rounds: Rounds) -> Rounds:
    """Replaces each response's duration with its time to first token."""
    return {
        name: [[replace(one, took_s=one.first_s) for one in its] for its in played]
        for name, played in rounds.items()
    }


def table(what: str, rounds: Rounds, seconds: float) -> str:
    head = [
        f"{what} in seconds, p50 / p90 / p99 (requests); 95 % interval of rounds",
        "Of fewer than 100 requests, p99 is the slowest.",
        f"| gateway | first half | caught by the fault | second, from {STEP_S} s on | all | mean of all | failed |",
        "| --- | --- | --- | --- | --- | --- | --- |",
    ]
    return "\n".join(head + [row(*each, seconds) for each in rounds.items()])


def draw(rounds: Rounds, seconds: int, slow: str, file: Path) -> None:
    matplotlib.rcParams["svg.fonttype"] = "none"
    figure = Figure(figsize=(8, 3.2), layout="constrained")
    axes = figure.subplots()
    starts = range(0, seconds, STEP_S)
    for name, played in rounds.items():
        label, colour, dashes = LINES[name]
        axes.plot(
            [start + STEP_S / 2 for start in starts],
            [latency(sent(played, start, start + STEP_S), 0.9) for start in starts],
            dashes,
            label=label,
            color=colour,
            linewidth=3 if name == "seam" else 1.5,
        )
    if slow != "nothing":
        axes.axvspan(seconds / 2, seconds, color="#f0f0f0", zorder=0)
    axes.set(title=TITLES[slow], xlim=(0, seconds), ylim=(0, None))
    axes.set(xlabel="request sent at, s", ylabel="whole answer at p90, s")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="upper left", frameon=False)
    figure.savefig(file, metadata={"Date": None})
