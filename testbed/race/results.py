"""The results file: one JSON line for each heat. A later line replaces an earlier one of the same heat."""

import json
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

Result = dict[str, Any]


@dataclass(frozen=True)
class Heat:
    """One router in front of one fresh fleet."""

    shape: str
    router: str
    settings: str
    round: int
    part: int
    seconds: int

    @property
    def entrant(self) -> str:
        return f"{self.router}:{self.settings}" if self.settings else self.router


def read(path: Path) -> dict[Heat, Result]:
    results = {}
    for number, line in enumerate(path.read_text().splitlines(), 1):
        try:
            result = json.loads(line)
            results[Heat(*(result[field.name] for field in fields(Heat)))] = result
        except (ValueError, KeyError, TypeError) as error:
            raise SystemExit(f"{path}:{number}: not the result of a heat: {error!r}") from error
    return results


def append(path: Path, result: Result) -> None:
    with path.open("a") as file:
        file.write(json.dumps(result) + "\n")
