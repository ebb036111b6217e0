"""The race as Markdown: every router's figures, and Seam's goals."""

from collections.abc import Iterable, Iterator, Sequence

from shapes import SHAPES
from standings import Entrant, Standing

LABELS = {
    "hit": "cache hits, %",
    "first_mean": "first token, mean",
    "first_p50": "first token, p50",
    "first_p99": "first token, p99",
    "whole_mean": "whole answer, mean",
    "whole_p99": "whole answer, p99",
    "after_whole_p99": "whole answer, p99 after the event",
}
# The highest ratio of Seam's figure to the best other router's that meets the goal.
GOALS = {"first_mean": 0.9, "first_p99": 0.9, "whole_mean": 1.0, "whole_p99": 1.0}
AFTER_FAULT_GOAL = 0.5
HIT_POINTS = 2.0
# Beyond either, the heat's processes were waiting for CPU. The scheduler favours the load generator, which mostly
# sleeps, so its lateness alone would miss that.
MAX_LATE_MS = 20
MAX_CPU_BUSY = 70

Row = Sequence[str]


def table(head: Row, rows: Iterable[Row]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in [head, ["---"] * len(head), *rows])


def number(figure: str, value: float | None) -> str:
    return "" if value is None else f"{value:,.{1 if figure == 'hit' else 0}f}"


def figures_row(entrant: Entrant) -> Row:
    firsts = entrant.values("first_mean")
    return [
        entrant.name,
        str(len(entrant.rounds)),
        *(number(figure, entrant.mean(figure)) for figure in LABELS),
        f"{sum(entrant.values('failed')):.0f}",
        f"{min(firsts):,.0f} to {max(firsts):,.0f}",
        f"{max(entrant.values('late_p99')):.0f}",
        f"{max(entrant.values('cpu_busy'))}",
    ]


def verdict(is_met: bool) -> str:
    return "met" if is_met else "**missed**"


def ratio_row(goal: str, figure: str, ours: float, theirs: float, name: str, limit: float) -> Row:
    values = [number(figure, ours), f"{number(figure, theirs)} ({name})", f"{ours / theirs:.3f}"]
    return [f"{goal}: ratio at most {limit:g}", *values, verdict(ours <= limit * theirs)]


def goal_rows(standing: Standing) -> Iterator[Row]:
    limits = GOALS | ({"after_whole_p99": AFTER_FAULT_GOAL} if SHAPES[standing.shape].has_fault else {})
    for figure, limit in limits.items():
        if (ours := standing.mean("seam", figure)) and (best := standing.best_other(figure)):
            yield ratio_row(LABELS[figure], figure, ours, best[0], best[1].name, limit)
        else:
            yield [LABELS[figure], "", "", "", "not measured"]
    if (hit := standing.mean("seam", "hit")) is not None and (best := standing.best_other("hit")):
        values = [f"{hit:.1f}", f"{best[0]:.1f} ({best[1].name})", f"{hit - best[0]:+.1f} points"]
        yield [f"cache hits: at most {HIT_POINTS:g} points lower", *values, verdict(hit >= best[0] - HIT_POINTS)]
    for entrant in standing.entrants:
        if entrant.router == "seam":
            failed = sum(entrant.values("failed"))
            yield ["no request fails", f"{failed:.0f}", "", "", verdict(not failed)]
    for figure in GOALS:
        if (agents := standing.mean("seam-agents", figure)) and (ours := standing.mean("seam", figure)):
            yield ratio_row(f"with agents, {LABELS[figure]}", figure, agents, ours, "seam", 1.0)


def setup(standings: list[Standing]) -> str:
    heats = [result for standing in standings for entrant in standing.entrants for result in entrant.rounds]

    def each(template: str) -> str:
        return ", ".join(sorted({template.format_map(result) for result in heats}))

    text = f"Mock engines, real routers: {each('{router} {version}')}. "
    text += f"{each('Part {part} of the Mooncake trace, {seconds} s of load in each heat')}; "
    text += f"heats at once: {each('{jobs} on {cpus} CPUs')}.\n\n"
    text += "Times are milliseconds, averaged over the rounds. A failed request counts as 30 s; `failed` is the sum "
    text += "of all rounds. `late` is the load generator's worst p99 delay in sending, "
    text += "and `CPU` the machine's highest load."
    if count := sum(result["late_p99"] > MAX_LATE_MS or result["cpu_busy"] > MAX_CPU_BUSY for result in heats):
        text += f"\n\n**The machine was overloaded in {count} of {len(heats)} heats:** "
        text += f"`late` exceeded {MAX_LATE_MS} ms, or `CPU` {MAX_CPU_BUSY} %."
    return text


def markdown(standings: list[Standing]) -> str:
    parts = ["# The race", setup(standings)]
    head = ["router", "rounds", *LABELS.values(), "failed", "first token, mean by round", "late", "CPU, %"]
    for standing in standings:
        heat = standing.entrants[0].rounds[0]
        parts += [
            f"## {standing.shape}: {SHAPES[standing.shape].title}",
            f"{heat['requests']} requests. One unbounded cache would hit {heat['best_hit']} %.",
            table(head, map(figures_row, standing.entrants)),
        ]
    rows = [[standing.shape, *row] for standing in standings for row in goal_rows(standing)]
    met = sum(row[-1] == verdict(True) for row in rows)
    parts += [
        "## Goals",
        f"{met} of {len(rows)} are met. Each compares Seam with the router that is best at that figure in that shape.",
        table(["shape", "goal", "Seam", "compared with", "ratio", "result"], rows),
    ]
    return "\n\n".join(parts) + "\n"
