"""Sends the race's loads with NVIDIA's aiperf, and reads its records."""

import json
import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from statistics import mean
from typing import Any

from lib.stats import quantile
from lib.venvs import pinned_program
from model import MODEL

AIPERF_VERSION = "0.13.0"
SECONDS = 45
# A turn is a short message, a page or a document: "input|deviation,output|deviation:percent".
TURNS = "--seq-dist 100|50,75|30:60;750|250,50|20:30;3000|1000,50|20:10 --shared-system-prompt-length 500"
TURNS += " --conversation-turn-mean 6 --conversation-turn-stddev 2 --num-dataset-entries 250"
CHAT = f"{TURNS} --request-rate 8 --conversation-turn-delay-mean 2000 --conversation-turn-delay-stddev 700"
LOADS = {
    "chat": f"{CHAT} --streaming",
    # Each conversation also has a document of its own. Together they fill the KV caches, or outgrow them.
    "tight": f"{CHAT} --user-context-prompt-length 1500 --streaming",
    "full": f"{CHAT} --user-context-prompt-length 3000 --streaming",
    "unstreamed": CHAT,
    "slow": f"{CHAT} --streaming",
}
COMMON = "--endpoint-type chat --use-server-token-count --benchmark-grace-period 90 --workers-max 1"
COMMON += " --record-processors 1 --no-gpu-telemetry --no-server-metrics --ui none"


def aiperf() -> Path:
    """Installs aiperf if necessary."""
    return pinned_program("aiperf", AIPERF_VERSION)


def send(
    url: str, load: str, seed: int, seconds: int, tokenizer: Path, folder: Path, on_start: Callable[[], None]
) -> float:
    """Returns the share of time for which the machine's CPUs were busy while aiperf sent requests."""
    flags = f"profile -m {MODEL} --url {url} --random-seed {seed} --benchmark-duration {seconds} {LOADS[load]} {COMMON}"
    command: list[str | Path] = [aiperf(), *flags.split(), "--tokenizer", tokenizer, "--artifact-dir", folder]
    marks = []
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
        try:
            for line in process.stdout or ():
                if "System is PROFILING" in line or "sending complete" in line:
                    marks.append(_cpu_ticks())
                    if len(marks) == 1:
                        on_start()
        except KeyboardInterrupt:
            process.terminate()
            raise
    if len(marks) < 2:
        raise RuntimeError(f"aiperf failed: see {folder}/logs")
    (idle_before, all_before), (idle_after, all_after) = marks[:2]
    return 1 - (idle_after - idle_before) / (all_after - all_before)


def _cpu_ticks() -> tuple[int, int]:
    """The machine's idle ticks, and all its ticks."""
    ticks = [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]
    return ticks[3] + ticks[4], sum(ticks)


def read_records(folder: Path) -> list[Any]:
    return [json.loads(line) for line in (folder / "profile_export.jsonl").read_text().splitlines()]


def summarize(folder: Path) -> dict[str, float]:
    """Times are in milliseconds, of the requests that were served."""
    records = read_records(folder)
    served = [record for record in records if not record.get("error")]
    # Requests that are unfinished 90 s after the load has ended are cancelled, and have no record.
    log = (folder / "logs/aiperf.log").read_text()
    cancelled = int(re.findall(r"complete \| completed=\d+, cancelled=(\d+)", log)[-1])
    figures = {"served": len(served), "failed": len(records) - len(served) + cancelled, "tokens_per_s": 0.0}
    for name, metric in ("first", "time_to_first_token"), ("whole", "request_latency"):
        if times := [record["metrics"][metric]["value"] for record in served if metric in record["metrics"]]:
            figures[f"{name}_mean"] = mean(times)
            figures |= {f"{name}_p{percent}": quantile(times, percent / 100) for percent in (50, 99)}
    if served:
        start_ns = min(record["metadata"]["request_start_ns"] for record in served)
        end_ns = max(record["metadata"]["request_end_ns"] for record in served)
        tokens = sum(record["metrics"]["output_sequence_length"]["value"] for record in served)
        figures["tokens_per_s"] = tokens / (end_ns - start_ns) * 1e9
    return figures
