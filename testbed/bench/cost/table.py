"""The cost table: medians over the rounds, each with the median of its ratios to the bare proxy in the same round."""

from collections.abc import Callable
from statistics import median
from typing import Any

from lib.figures import table
from lib.routers import VERSIONS
from workloads import WORKLOADS

# One gateway's results in one round, by workload.
Round = dict[str, Any]

FURTHER_CHUNKS = WORKLOADS["stream"].chunks - WORKLOADS["start"].chunks
COLUMNS: dict[str, Callable[[Round], float]] = {
    "1 KB, plain": lambda it: it["plain"]["cpu_us"],
    "the same, 50 a second": lambda it: it["paced"]["cpu_us"],
    "16 KB, until a stream begins": lambda it: it["start"]["cpu_us"],
    "each chunk": lambda it: (it["stream"]["cpu_us"] - it["start"]["cpu_us"]) / FURTHER_CHUNKS,
    "200 KB, plain": lambda it: it["long"]["cpu_us"],
    "400 KB, until a stream begins": lambda it: it["coding"]["cpu_us"],
    "the same, in a pool": lambda it: it["coding-pool"]["cpu_us"],
    "added first byte, 1 KB, p50": lambda it: it["paced"]["first_byte_us"] - it["paced"]["direct_first_byte_us"],
}
LABELS = {
    "proxy": "bare proxy",
    "seam": "**Seam**",
    "seam-1": "Seam, one thread",
    "seam-agents": "Seam, with agents",
} | {name: f"{name} {version}" for name, version in VERSIONS.items()}


def markdown(results: dict[str, list[Round]]) -> str:
    rows = []
    for name, rounds in results.items():
        baseline = [] if name == "proxy" else results.get("proxy", [])
        megabytes = (median(it["open"][key] for it in rounds) / 1000 for key in ("rss_before_kb", "rss_peak_kb"))
        times = [_cell(figure, rounds, baseline) for figure in COLUMNS.values()]
        rows.append([LABELS[name], *times, ", ".join(f"{size:.0f}" for size in megabytes)])
    return table(["", *COLUMNS, "MB at rest, with 1,000 streams"], rows)


def _cell(figure: Callable[[Round], float], rounds: list[Round], baseline: list[Round]) -> str:
    ratios = [figure(own) / figure(proxy) for own, proxy in zip(rounds, baseline) if figure(proxy) > 0]
    return f"{median(map(figure, rounds)):,.0f} µs" + (f" ({median(ratios):.1f})" if ratios else "")
