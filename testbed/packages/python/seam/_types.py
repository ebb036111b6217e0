"""The JSON of the API, as the agent's /v1/openapi.json describes it.

These are plain dictionaries, so that what a newer agent adds is passed on.
"""

from typing import Any, Literal, TypedDict

Outcome = Literal[
    "admitted",
    "admitted_despite_degradation",
    "rerouted_to_alternate",
    "admitted_least_bad",
    "no_admissible_pool",
]

Event = dict[str, Any]
"""Its `kind` says what else it has: `decision` a `record`, `lagged` how many were
`missed`; further kinds are `transition`, `lease`, `member`, `override`, `transfer`."""


class Chosen(TypedDict):
    """Where a request goes: the decode host, its pool, and the path to it."""

    pool: str
    node: str | None
    path: str | None


class Extent(TypedDict):
    """A range of the decode host's arena."""

    offset: int
    bytes: int


class Lease(TypedDict):
    """A decode host's grant of one session and its bytes."""

    id: str
    kv_bytes: int
    extents: list[Extent]
    ttl_ms: int


class Decision(TypedDict):
    """A decision record. Where nothing was admissible, `chosen` and `lease` are None."""

    schema: str
    id: str
    ts: int | None
    node: str | None
    request_id: str | None
    attempt: int
    parent: str | None
    traceparent: str | None
    workload: dict[str, Any]
    profile: str
    policy: str
    config_hash: str | None
    mode: Literal["observe", "advise", "enforce"]
    mover: Literal["seam", "engine"] | None
    outcome: Outcome
    reason: str
    chosen: Chosen | None
    lease: Lease | None
    candidates: list[dict[str, Any]]


class Done(TypedDict):
    """The answer to a change that may be asked for twice."""

    changed: bool
    detail: str


class _Measured(TypedDict):
    destination: str
    duration_ms: float
    bytes: int
    outcome: Literal["ok", "timeout", "error", "cancelled"]


class Sample(_Measured, total=False):
    """What an engine measured as it moved bytes itself."""

    source: str
    rail: str
    inflight_bytes: int
    age_ms: int
    request_id: str


class _Judged(TypedDict):
    accepted: bool


class Verdict(_Judged, total=False):
    """Whether a sample counts, and if not why."""

    reason: str | None
