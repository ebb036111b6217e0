"""An incident as the simulator exports it. `../incident.rs` and `../traffic.rs` describe the fields."""

import json
import subprocess
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, TypeVar

# The end of the traffic, which begins at 3 s.
TRAFFIC_END_S = 123

T = TypeVar("T", "Pool", "Request", "Period")


class SetupError(Exception):
    """The comparison cannot be made, which says nothing about either router."""


@dataclass(frozen=True)
class Period:
    from_s: int
    to_s: int | None

    def covers(self, time_s: float) -> bool:
        return self.from_s <= time_s and (self.to_s is None or time_s < self.to_s)


@dataclass(frozen=True)
class Fault(Period):
    kind: str
    value: int | None
    """The factor of `slow`, or the code of `status`."""
    pool: int
    engine: int
    rank: int | None


@dataclass(frozen=True)
class Pool:
    server: str
    engines: int
    prefills: int
    ranks: int
    slots: int
    kv_tokens: int
    slowness: float
    unlike: bool
    prompt_tokens: int
    output_tokens: int
    turns: int
    adapter: int


@dataclass(frozen=True)
class Request:
    pool: int
    at_us: int
    is_later_turn: bool
    conversation: int
    prompt: int
    output: int
    client: int
    is_streamed: bool
    is_batch: bool
    is_for_adapter: bool
    leaves_after_us: int | None
    defect: str | None


@dataclass(frozen=True)
class Incident:
    name: str
    source: Any
    """Its JSON form, without the requests."""
    settings: list[str]
    gateways: list[Period]
    """With the first one."""
    pools: list[Pool]
    faults: list[Fault]
    requests: list[Request]


def export(simulator: Path, name: str) -> Incident:
    """`name` is a seed or a file."""
    result = subprocess.run([simulator, "export", name], capture_output=True, text=True, check=False)
    if result.returncode:
        raise SetupError(result.stderr.strip() or f"{simulator} exited with status {result.returncode}")
    try:
        exported = json.loads(result.stdout)
        source = exported["incident"]
        return Incident(
            name,
            source,
            source["settings"],
            [Period(0, None), *_read(Period, source["gateways"])],
            _read(Pool, source["pools"]),
            [_read_fault(fault) for fault in source["faults"]],
            _read(Request, exported["requests"]),
        )
    except (ValueError, LookupError) as error:
        raise SetupError(f"`{simulator} export {name}` did not print an incident: {error!r}") from error


def _read(kind: type[T], items: list[Any]) -> list[T]:
    names = [field.name for field in fields(kind)]
    return [kind(*(item[name] for name in names)) for item in items]


def _read_fault(item: Any) -> Fault:
    kind, value = next(iter(item["kind"].items())) if isinstance(item["kind"], dict) else (item["kind"], None)
    return Fault(item["from_s"], item["to_s"], kind, value, item["pool"], item["engine"], item["rank"])


def model_name(pool: int) -> str:
    return f"model-{pool}"


def adapter_name(pool: int) -> str:
    return f"adapter-{pool}"
