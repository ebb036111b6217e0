"""How a call can fail."""

from dataclasses import dataclass


class Error(Exception):
    """A call has failed."""


class NoAnswer(Error):
    """The agent was not reached, or did not answer to the end.

    It may have done what was asked. `release`, `renew`, `cancel`, and `route` with a
    `request_id` can be called again.
    """


class BadAnswer(Error):
    """What answered is no agent: a proxy, say, or another program on that port."""


@dataclass(eq=False)
class Problem(Error):
    """The agent has refused, with a problem detail (RFC 9457)."""

    status: int
    """The HTTP status."""
    type: str
    """A stable name, such as `/problems/bad-input`."""
    title: str
    detail: str
    """What was found, and what is allowed."""
    field: str | None
    """The field at fault, where one is."""
    retry_after_s: int | None
    """When to try again, where that may help."""

    def __str__(self) -> str:
        return f"{self.status} {self.title}: {self.detail}"
