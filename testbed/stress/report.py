"""What a run has measured and what has failed, printed as it happens and saved as JSON."""

import json
import os
import re
import resource
from pathlib import Path
from typing import Any


class Report:
    def __init__(self, command: str) -> None:
        cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
        self.failures: list[str] = []
        self._fields: dict[str, Any] = {
            "command": command,
            "cpus": f"{os.cpu_count()} x {cpu[1] if cpu else 'unknown'}",
            "descriptor_limit": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        }

    def record(self, name: str, **figures: object) -> None:
        rounded = {key: round(value, 2) if isinstance(value, float) else value for key, value in figures.items()}
        self._fields[name] = rounded
        print(f"{name}: {json.dumps(rounded)}", flush=True)

    def attach(self, name: str, rows: list[str]) -> None:
        """Saves rows that are too many to print."""
        self._fields[name] = rows

    def require(self, is_true: object, failure: str) -> None:
        if not is_true:
            self.fail(failure)

    def fail(self, *failures: str) -> None:
        for failure in failures:
            self.failures.append(failure)
            print(f"FAILED: {failure}", flush=True)

    def save(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(self._fields | {"failures": self.failures}, indent=1) + "\n")
