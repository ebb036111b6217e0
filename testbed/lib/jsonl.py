"""A race's results: a line of JSON for each heat, so that an interrupted race keeps those that it has finished."""

import gzip
import json
from pathlib import Path
from typing import Any


def append(file: Path, heat: object) -> None:
    with file.open("a") as out:
        out.write(json.dumps(heat, separators=(",", ":")) + "\n")


def read(file: Path) -> list[Any]:
    data = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
    return [json.loads(line) for line in data.splitlines()]
