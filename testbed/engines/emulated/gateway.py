"""Seam's one command with its defaults, and what its API reports."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lib.loopback import HOST, get
from lib.processes import Process, wait_until

# The default ports, which are free in a network namespace.
URL = f"http://{HOST}:7985"
API = f"http://{HOST}:7980"
START_TIMEOUT_S = 120


def engines() -> list[Any]:
    """The gateway's view of its engines; empty if it does not respond."""
    return list(json.loads(get(f"{API}/v1/engines") or "[]"))


def explanation(request_id: str) -> str | None:
    """What `seamctl explain` would print about a request, as JSON."""
    text = get(f"{API}/v1/requests/{request_id}")
    return text and text.strip()


def check_faults(can_copy: bool) -> list[str]:
    """What is amiss with the output check of healthy engines."""
    report = json.loads(get(f"{API}/v1/checks") or "{}")
    faults = [f"the output check found {finding}" for finding in report.get("findings", [])]
    if can_copy and not any(model["passed"] for model in report.get("models", [])):
        faults.append(f"no engine has passed the output check: {report}")
    return faults


@contextmanager
def serving(programs: Path, workers: Sequence[str], log: Path) -> Iterator[str]:
    """Yields the gateway's URL once it reports every engine as up."""
    seam = Process("Seam", [programs / "seam-agent", "--worker-urls", *workers], log, own_session=False)
    try:
        wait_until(
            lambda: [engine["state"] for engine in engines()] == ["up"] * len(workers),
            START_TIMEOUT_S,
            "Seam reports every engine as up",
            [seam],
        )
        yield URL
    finally:
        seam.kill()
