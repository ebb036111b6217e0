"""An agent's server-sent events."""

from collections.abc import Generator, Iterator
from http.client import HTTPResponse
from typing import final

from ._errors import BadAnswer
from ._http import MAX_BYTES, Endpoint
from ._types import Event

# An idle agent sends a keep-alive comment every 15 s.
SILENCE_S = 45
PIECE_BYTES = 64 << 10


@final
class Events(Iterator[Event]):
    """A stream of the agent's events. It ends when the agent shuts down.

    Raises `NoAnswer` if the agent dies or the stream times out. An agent serves only a
    few streams at once, so close it or use it in a `with`. Not thread-safe.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self._events = _follow(endpoint)
        # Subscribe before returning, so that the caller misses no event that it causes.
        next(self._events)

    def __next__(self) -> Event:
        return next(self._events)

    def close(self) -> None:
        """Closes the stream."""
        self._events.close()

    def __enter__(self) -> "Events":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _follow(endpoint: Endpoint) -> Generator[Event, None, None]:
    """Yields an empty event once the stream is open, then the agent's events."""
    with endpoint.open("GET", "/v1/events", None, SILENCE_S) as answer:
        if answer.headers.get_content_type() != "text/event-stream":
            raise BadAnswer(f"{endpoint.url} sent no stream of events")
        yield {}
        yield from map(endpoint.parse, _data(answer, endpoint.url))


def _data(answer: HTTPResponse, url: str) -> Iterator[bytes]:
    """Yields each event's data. The event name is redundant: the data has a `kind`."""
    data, unread = bytearray(), bytearray()
    # Unlike readline, read1 distinguishes a broken connection from the stream's end.
    while piece := answer.read1(PIECE_BYTES):
        unread += piece
        if len(data) + len(unread) > MAX_BYTES:
            raise BadAnswer(f"{url} sent an event of more than {MAX_BYTES} bytes")
        if b"\n" not in piece:
            continue
        *lines, unread = unread.split(b"\n")
        for line in lines:
            if line.startswith(b"data:"):
                data += line.removeprefix(b"data:")
            elif data and not line.strip():
                yield bytes(data)
                data.clear()
