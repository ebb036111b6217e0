"""Prints the tables of a race, and writes them and a chart of each fault beside its results."""

import argparse
import itertools
import math
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import chart
import goals
import results
from faults import FAULTS
from lib.figures import table
from results import Heat
from rows import Row, mean, pooled
from shapes import SHAPES

Columns = dict[str, Callable[[Row], str]]


def number(value: float, digits: int = 0) -> str:
    return "" if math.isnan(value) else f"{value:.{digits}f}"


def quantiles(row: Row, workload: str) -> str:
    return f"{number(row.first_token_s(workload, 0.5), 2)} / {number(row.first_token_s(workload, 0.99), 1)}"


def means(row: Row) -> str:
    return " / ".join(number(row.mean_first_token_s(it), 2) for it in ("interactive", "batch"))


def release(row: Row) -> str:
    times = row.mean_first_token_s("release"), row.first_token_s("release", 0.99)
    return f"{times[0]:.2f} / {times[1]:.1f}" if row.during("release") else ""


def on_path(row: Row) -> str:
    return " / ".join(number(100 * row.on_path(it)) for it in ("interactive", "batch")) if row.has_fault else ""


def each_heat(cell: Callable[[Heat], str]) -> Callable[[Row], str]:
    return lambda row: ", ".join(map(cell, row.heats)) if row.has_fault else ""


def named(heat: Heat) -> str:
    seconds = heat.named_s()
    return "no slow pull" if seconds is None else "never" if math.isinf(seconds) else f"{seconds:.1f}"


def back(heat: Heat) -> str:
    return f">{heat.after_s}" if math.isinf(heat.back_s()) else f"{heat.back_s():.1f}"


def gaps(heat: Heat) -> str:
    return "not named" if heat.gaps() is None else str(heat.gaps())


def cleared(heat: Heat) -> str:
    return f">{heat.after_s}" if math.isinf(heat.cleared_s()) else f"{heat.cleared_s():.0f}"


def clients_columns(rows: list[Row]) -> Columns:
    def ratio(row: Row, quantile: float, digits: int) -> str:
        healthy = goals.healthy(row, rows)
        if not healthy or not row.has_fault:
            return ""
        usual_s = healthy.first_token_s("interactive", quantile)
        return number(row.first_token_s("interactive", quantile) / usual_s, digits)

    return {
        "interactive p50 / p99, s": lambda row: quantiles(row, "interactive"),
        "p95 over none": lambda row: ratio(row, 0.95, 2),
        "p99 over none": lambda row: ratio(row, 0.99, 1),
        "batch p50 / p99, s": lambda row: quantiles(row, "batch"),
        "interactive / batch mean, s": means,
        "release mean / p99, s": release,
        "between tokens, ms": lambda row: number(row.between_tokens_ms(), 1),
        "failed": lambda row: str(row.failed()),
        "hit": lambda row: f"{row.hits()} of {len(row.during('interactive'))}",
        "on the path, %": on_path,
        "cached, %": lambda row: number(100 * mean(heat.fields["cached"] for heat in row.heats) or math.nan),
        "CPU, %": lambda row: number(mean(heat.fields["cpu"] for heat in row.heats)),
        "verdict": lambda row: goals.verdict(row, rows),
    }


SEAM_COLUMNS: Columns = {
    "named, s": each_heat(named),
    "gaps": lambda row: each_heat(gaps)(row) if row.is_intermittent else "",
    "cleared, s": lambda row: each_heat(cleared)(row) if row.is_intermittent else "",
    "last on it, s": each_heat(lambda heat: number(heat.last_use_s())),
    "back, s": each_heat(back),
    "false alarms": lambda row: str(len(row.false_alarms())),
    "GFS": lambda row: number(max(heat.highest_gfs() for heat in row.heats), 2),
    "copied, %": lambda row: number(100 * row.copied_share(), 1),
    "unsplit, %": lambda row: number(100 * mean(it.is_unsplit for it in row.during())),
    "tests": lambda row: str(sum(heat.fields["counters"].get("transfer_tests", 0) for heat in row.heats)),
    "tests' time, %": lambda row: number(100 * row.test_share(), 2),
    "KV blocks held": lambda row: "{} / {}".format(*row.unfreed_blocks()),
}


def table_of(rows: list[Row], columns: Columns) -> str:
    """Leaves out the columns that are empty."""
    cells = {title: [cell(row) for row in rows] for title, cell in columns.items()}
    cells = {"fault": [row.case.label for row in rows], "contender": [row.contender for row in rows]} | cells
    cells = {title: column for title, column in cells.items() if any(column)}
    return table(list(cells), [list(line) for line in zip(*cells.values())])


def sections(rows: list[Row]) -> Iterator[str]:
    for shape, group in itertools.groupby(rows, lambda row: row.case.shape):
        own = list(group)
        yield f"## {shape}\n"
        if shape == "unstreamed":
            yield "Times are those of the whole answer.\n"
        yield table_of(own, clients_columns(own))
        if seam := [row for row in own if row.is_seam]:
            yield table_of(seam, SEAM_COLUMNS)
        if alarms := [f"- {row.case.label}, {row.contender}, {it}\n" for row in seam for it in row.false_alarms()]:
            yield "False alarms:\n\n" + "".join(alarms)


def summary(heat: Heat) -> str:
    """One line about a heat that has just ended."""
    [row] = pooled([heat])
    columns = {title: cell for title, cell in clients_columns([]).items() if title != "verdict"}
    cells = {title: cell(row) for title, cell in (columns | SEAM_COLUMNS if row.is_seam else columns).items()}
    return "; ".join(f"{title}: {cell}" for title, cell in cells.items() if cell)


def charts(rows: list[Row], contenders: list[str]) -> Iterator[tuple[str, str]]:
    """The name and content of a chart for each fault that all these contenders met, with the seeds that they share."""
    for case, group in itertools.groupby(rows, lambda row: row.case):
        by_name = {row.contender: row for row in group}
        if case.fault == "none" or not by_name.keys() >= set(contenders):
            continue
        if seeds := set.intersection(*({heat.seed for heat in by_name[name].heats} for name in contenders)):
            drawn = [Row(case, name, [it for it in by_name[name].heats if it.seed in seeds]) for name in contenders]
            subtitle = f"For {case.during_s} seconds, {FAULTS[case.fault].description}. Lower is better."
            runs = f"{len(seeds)} runs" if len(seeds) > 1 else "one run"
            note = f"Each router had {runs} of {SHAPES[case.shape].description}"
            note += " on real vLLM. The GPU is emulated, and KV caches move over TCP."
            yield re.sub(r"\W+", "-", f"{case.shape} {case.label}") + ".svg", chart.svg(drawn, subtitle, note)


def write(file: Path, charted: list[str] | None = None) -> None:
    rows = pooled(results.read(file))
    tables = "\n".join(sections(rows))
    print(tables)
    file.with_name("tables.md").write_text(tables)
    for name, content in charts(rows, charted or ["gateway", "smg"]):
        file.with_name(name).write_text(content)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("results", type=Path, help="results.jsonl, or results.jsonl.gz")
    parser.add_argument("--chart", nargs="+", metavar="CONTENDER", help="up to three; default: gateway smg")
    args = parser.parse_args()
    if not args.results.is_file():
        parser.error(f"{args.results} is not a file")
    if len(args.chart or []) > len(chart.MARKS):
        parser.error(f"--chart: found {len(args.chart)} contenders, allowed up to {len(chart.MARKS)}")
    write(args.results, args.chart)


if __name__ == "__main__":
    main()
