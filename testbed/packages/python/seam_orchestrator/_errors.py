"""The client's exceptions."""

from dataclasses import dataclass


class Error(Exception):
    """Base class for failed calls."""


class NoAnswer(Error):
    """The agent was unreachable, or its response was incomplete.

    The call may have taken effect. It is safe to retry `release`, `renew`, `cancel`,
    and `route` with a `request_id`.
    """


class BadAnswer(Error):
    """The response came from something other than an agent, such as a proxy."""


@dataclass(eq=False)
class Problem(Error):
    """The agent rejected the call with a problem detail (RFC 9457)."""

    status: int
    """The HTTP status."""
    type: str
    """A stable name, such as `/problems/bad-input`."""
    title: str
    detail: str
    """What was found, and what is allowed."""
    field: str | None
    """The invalid field, if any."""
    retry_after_s: int | None
    """Seconds to wait before a retry, if a retry may help."""

    def __str__(self) -> str:
        return f"{self.status} {self.title}: {self.detail}"
