"""A client for a Seam agent's HTTP API, and a launcher for the gateway.

>>> agent = seam_orchestrator.Client()
>>> decision = agent.route("interactive", kv_bytes=64 << 20)
>>> if lease := decision["lease"]:
...     agent.release(lease["id"])
"""

from ._client import DEFAULT_AGENT, Client
from ._errors import BadAnswer, Error, NoAnswer, Problem
from ._events import Events
from ._types import Chosen, Decision, Done, Event, Extent, Lease, Sample, Verdict
from .launch_router import launch_router

__all__ = [
    "DEFAULT_AGENT",
    "BadAnswer",
    "Chosen",
    "Client",
    "Decision",
    "Done",
    "Error",
    "Event",
    "Events",
    "Extent",
    "Lease",
    "NoAnswer",
    "Problem",
    "Sample",
    "Verdict",
    "launch_router",
]
