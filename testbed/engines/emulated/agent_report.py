"""The tables and the chart of the shape `agents`."""

from collections import defaultdict
from pathlib import Path
from typing import Any

from agent_heat import LONG_WAIT_S
from lib import line_chart
from lib.figures import Figure, one_line, table
from report import LEGEND, compare, label, row
from routers import ROUTERS, RULES, program

TURNS = Figure("turns a minute", "turns_per_minute", is_cost=False, digits=1)
COMPARED = (
    TURNS,
    Figure("tokens/s", "tokens_per_s", is_cost=False),
    Figure("whole answer, mean", "whole_mean_s", digits=1),
    Figure("first token, mean", "first_mean_s", digits=1),
    Figure("first token, p50", "first_p50_s", digits=1),
    Figure("first token, p95", "first_p95_s", digits=1),
)
DETAILS = (
    *COMPARED,
    Figure("first token, longest", "first_max_s", max),
    Figure(f"first token over {LONG_WAIT_S} s, %", "long_wait_percent", digits=1),
    Figure("cache hits, %", "hit_percent", digits=1),
    Figure("fewest turns of an agent", "fewest_turns", min),
    Figure("failed", "failed", sum),
    Figure("CPU, mean %", "cpu_mean_percent"),
    Figure("CPU, %", "cpu_percent", max),
)
NAMES = {
    "seam": "Seam",
    "seam-keys": "Seam, a key per coding agent",
    "smg": "smg, cache-aware",
    "smg-sticky": "smg, sticky sessions",
    "vllm-router-programs": "vllm-router, program scheduling",
}
Series = dict[int, dict[str, dict[int, Any]]]
"""The heats of one trace and length, by agents, router and seed."""


def line(heat: Any) -> str:
    return f"{heat['agents']} agents, seed {heat['seed']}, {heat['router']}: {one_line(DETAILS, heat)}"


def write(heats: list[Any], out: Path) -> None:
    """A later heat replaces an earlier one with the same settings. The chart is of the series that ran longest."""
    every: dict[tuple[str, int], Series] = defaultdict(dict)
    for heat in sorted(heats, key=lambda it: (it["agents"], program(it["router"]) != "seam", it["router"])):
        routers = every[heat["trace"], heat["seconds"]].setdefault(heat["agents"], {})
        routers.setdefault(heat["router"], {})[heat["seed"]] = heat
    ordered = sorted(every, key=lambda key: -sum(it["seconds"] for it in heats if (it["trace"], it["seconds"]) == key))
    parts = [
        "# Coding agents on real vLLM\n",
        "The GPU is emulated. Times are in seconds. Figures are means over the seeds, except extremes and failures.\n",
    ]
    for trace, seconds in ordered:
        series = every[trace, seconds]
        parts += [f"## {trace}, heats of {seconds} s\n", _details(series), LEGEND, _ratios(series)]
    (out / "agents.md").write_text("\n".join(parts), encoding="utf-8")
    (out / "agents.svg").write_text(_chart(every[ordered[0]]), encoding="utf-8")


def _details(series: Series) -> str:
    rows = [
        [str(agents), *row(router, seeds, DETAILS)]
        for agents, routers in series.items()
        for router, seeds in routers.items()
    ]
    return table(["agents", "router", "seeds", *(it.title for it in DETAILS)], rows)


def _ratios(series: Series) -> str:
    rows = [
        [str(agents), router, *(str(compare(it, routers, router) or "") for it in COMPARED)]
        for agents, routers in series.items()
        for router in routers
        if program(router) == "seam"
    ]
    return table(["agents", "router", *(it.title for it in COMPARED)], rows)


def _chart(series: Series) -> str:
    lines: dict[str, dict[int, float]] = defaultdict(dict)
    for agents, routers in series.items():
        # Seeds differ by more than routers do, so points above each other have the same seeds wherever they can.
        shared = [seed for seed in next(iter(routers.values())) if all(seed in seeds for seeds in routers.values())]
        for router, seeds in routers.items():
            lines[router][agents] = TURNS.of([seeds[seed] for seed in shared or seeds])
    ordered = sorted(lines, key=lambda it: (it != "seam", it not in ROUTERS, it))
    return line_chart.svg(
        {NAMES.get(router, label(router)): lines[router] for router in ordered},
        "Turns a minute of recorded coding agents",
        "Four real vLLM engines. The GPU is emulated. Higher is better.",
        "coding agents at the same time",
        ["A rule is our implementation of a published one."] * any(router in RULES for router in lines),
    )
