"""The JSON of the API, as the agent's /v1/openapi.json describes it.

These are plain dictionaries, so fields added by a newer agent are preserved.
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
"""An event, whose fields depend on `kind`: `decision` has a `record`, and `lagged` a
`missed` count. Other kinds: `transition`, `lease`, `member`, `override`, `transfer`."""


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
    """A decision record. If nothing was admissible, `chosen` and `lease` are None."""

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
    """The response to an idempotent change."""

    changed: bool
    detail: str


class _Measured(TypedDict):
    destination: str
    duration_ms: float
    bytes: int
    outcome: Literal["ok", "timeout", "error", "cancelled"]


class Sample(_Measured, total=False):
    """An engine's measurement of a transfer that it performed itself."""

    source: str
    rail: str
    inflight_bytes: int
    age_ms: int
    request_id: str


class _Judged(TypedDict):
    accepted: bool


class Verdict(_Judged, total=False):
    """Whether a sample was accepted, and the reason if not."""

    reason: str | None
