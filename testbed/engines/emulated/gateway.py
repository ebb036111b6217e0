"""Seam's one command with its defaults, and what its API reports."""

import json
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lib.loopback import HOST, get
from lib.processes import Process, reached, wait_until

# The default ports, which are free in a network namespace.
URL = f"http://{HOST}:7985"
API = f"http://{HOST}:7980"
START_TIMEOUT_S = 120
STATUS_TIMEOUT_S = 5


def engines() -> list[Any]:
    """The gateway's view of its engines; empty if it does not respond."""
    return list(json.loads(get(f"{API}/v1/engines") or "[]"))


def explanation(request_id: str) -> str | None:
    """What `seamctl explain` would print about a request, as JSON."""
    text = get(f"{API}/v1/requests/{request_id}")
    return text and text.strip()


def save_records(folder: Path, request_ids: Iterable[str]) -> None:
    """Keeps the metrics, and the explanation of each request."""
    (folder / "metrics.txt").write_text(get(f"{API}/metrics") or "")
    (folder / "explained.jsonl").write_text("".join(f"{text}\n" for text in map(explanation, request_ids) if text))


def check_faults(can_copy: bool) -> list[str]:
    """What is amiss with the output check of healthy engines."""
    report = json.loads(get(f"{API}/v1/checks") or "{}")
    faults = [f"the output check found {finding}" for finding in report.get("findings", [])]
    if can_copy and not any(model["passed"] for model in report.get("models", [])):
        faults.append(f"no engine has passed the output check: {report}")
    return faults


def status_faults(programs: Path, url: str, error: str) -> list[str]:
    """What is amiss with `seamctl status`, which must name the engine at `url` and its error."""
    names = [url, *(engine["name"] for engine in engines() if engine["url"] == url)]

    def status() -> str:
        command: list[str | Path] = [programs / "seamctl", "status", "--agent", API]
        return subprocess.check_output(command, text=True, timeout=START_TIMEOUT_S)

    def is_reported() -> bool:
        paragraphs = [" ".join(text.split()) for text in status().split("\n\n")]
        return any(error in text and name in text for text in paragraphs for name in names)

    if reached(is_reported, STATUS_TIMEOUT_S):
        return []
    return [f"seamctl status does not name {url} with its error '{error}':\n{status()}"]


@contextmanager
def serving(programs: Path, workers: Sequence[str], log: Path, count: int | None = None) -> Iterator[str]:
    """Yields the gateway's URL once it reports every engine as up. Flags may follow the first `count` workers."""
    with Process("Seam", [programs / "seam-agent", "--worker-urls", *workers], log, own_session=False) as seam:
        wait_until(
            lambda: [engine["state"] for engine in engines()] == ["up"] * (count or len(workers)),
            START_TIMEOUT_S,
            "Seam reports every engine as up",
            [seam],
        )
        yield URL
