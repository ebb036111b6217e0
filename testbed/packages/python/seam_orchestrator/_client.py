"""The API client."""

import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, cast
from urllib.parse import quote

from ._events import Events
from ._http import Endpoint, File
from ._types import Decision, Done, Sample, Verdict

DEFAULT_AGENT = "http://127.0.0.1:7980"


class Client:
    """A client for one agent. Thread-safe: each call uses its own connection.

    A failed call raises an `Error`, and is not retried.
    """

    def __init__(
        self,
        agent: str | None = None,
        *,
        token: str | None = None,
        token_file: File | None = None,
        ca: File | None = None,
        timeout_s: float = 10,
    ) -> None:
        """Raises `ValueError` or `OSError` for invalid arguments. Does not connect.

        `agent` is http://HOST:PORT, https://HOST:PORT or unix:///PATH, and defaults to
        SEAM_AGENT, then `DEFAULT_AGENT`. The token comes from the first that is set of
        `token`, `token_file`, SEAM_TOKEN and SEAM_TOKEN_FILE. `ca`, or SEAM_CA, is a
        PEM file of CAs to trust instead of the system's. A call times out when the
        agent has sent nothing for `timeout_s`.
        """
        if agent is None:
            agent = _variable("SEAM_AGENT") or DEFAULT_AGENT
        if token is None and token_file is None:
            token, token_file = _variable("SEAM_TOKEN"), _variable("SEAM_TOKEN_FILE")
        if token is None and token_file is not None:
            token = Path(token_file).read_text(encoding="utf-8")
        token = token and token.strip()
        self._endpoint = Endpoint(agent, token, ca or _variable("SEAM_CA"))
        self._timeout_s = timeout_s

    def route(
        self,
        workload: str,
        kv_bytes: int,
        *,
        request_id: str | None = None,
        model: str | None = None,
        source: str | None = None,
        exclude: Sequence[str] = (),
        transfer_budget_ms: int | None = None,
        dry_run: bool = False,
        candidates: bool = True,
    ) -> Decision:
        """Chooses a decode host for a request of class `workload`, and takes a lease.

        Finding no admissible host is not an error: check the decision's `outcome`.
        Repeating a `request_id` returns the same lease while it is held. `exclude`
        lists decode hosts to avoid, and `dry_run` takes no lease. With `candidates`
        false the response's candidate list is empty, which is cheaper.
        """
        if isinstance(exclude, str):
            raise TypeError("exclude is a list of hosts, not one host")
        body = _given(
            workload=workload,
            kv_bytes=kv_bytes,
            request_id=request_id,
            model=model,
            source=source,
            exclude=list(exclude),
            transfer_budget_ms=transfer_budget_ms,
            dry_run=dry_run,
        )
        path = "/v1/route" if candidates else "/v1/route?candidates=false"
        return cast(Decision, self._call("POST", path, body))

    def release(self, lease_id: str) -> Done:
        """Releases a lease. Succeeds even if the lease has already ended."""
        return cast(Done, self._call("DELETE", f"/v1/leases/{_segment(lease_id)}"))

    def renew(self, lease_id: str, ttl_ms: int | None = None) -> Done:
        """Renews a lease for `ttl_ms` from now, or for the agent's configured TTL."""
        path = f"/v1/leases/{_segment(lease_id)}/renew"
        return cast(Done, self._call("POST", path, _given(ttl_ms=ttl_ms)))

    def cancel(self, request_id: str) -> Done:
        """Frees the leases of a request and stops its transfers."""
        return cast(Done, self._call("DELETE", f"/v1/requests/{_segment(request_id)}"))

    def samples(self, samples: Iterable[Sample]) -> list[Verdict]:
        """Reports up to 10,000 engine transfers. Returns their verdicts, in order."""
        return cast(list[Verdict], self._call("POST", "/v1/samples", list(samples)))

    def events(self) -> Events:
        """Subscribes to the agent's events, starting when this call returns."""
        return Events(self._endpoint)

    def _call(self, method: str, path: str, body: object = None) -> Any:
        return self._endpoint.call(method, path, body, self._timeout_s)


def _variable(name: str) -> str | None:
    return os.environ.get(name) or None


def _given(**fields: object) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value is not None}


def _segment(name: str) -> str:
    return quote(name, safe="")
