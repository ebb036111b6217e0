"""Many concurrent clients, and the count of what became of their requests."""

import asyncio
from collections import Counter
from collections.abc import Callable

from client import LEFT, WHOLE, Completion, Connection, Result

# The gateway's `Retry-After`.
BACKOFF_S = 5
CONNECTS_AT_ONCE = 100


class Tally:
    """Counts requests by outcome, and keeps an example of each error."""

    def __init__(self) -> None:
        self.sent = 0
        self.outcomes: Counter[str] = Counter()
        self.examples: dict[str, str] = {}

    def add(self, result: Result) -> None:
        self.outcomes[result.outcome] += 1
        if result.detail:
            self.examples.setdefault(result.outcome, result.detail)

    def unexplained(self, *expected: str) -> list[str]:
        """Describes the outcomes other than whole answers, clients that left and these errors."""
        others = [name for name in self.outcomes if name not in (WHOLE, LEFT, *expected)]
        found = [f"{self.outcomes[name]} requests ended as {name!r}: {self.examples.get(name, '')}" for name in others]
        missing = self.sent - self.outcomes.total()
        return found + ([f"{missing} requests have no outcome"] if missing else [])


class Crowd:
    """Clients that each keep a connection, and send the requests of `source` in turn until it returns `None`."""

    def __init__(self, port: int, tally: Tally, source: Callable[[], Completion | None]) -> None:
        self._port, self._tally, self._source = port, tally, source
        self._clients: list[asyncio.Task[None]] = []
        self._is_stopping = False
        # The clients that wait for a response.
        self.busy = 0

    def __len__(self) -> int:
        return len(self._clients)

    async def grow(self, count: int, once: bool = False) -> None:
        """Adds clients. With `once`, each sends a single request."""
        for done in range(0, count, CONNECTS_AT_ONCE):
            opening = [Connection.open(self._port) for _ in range(min(CONNECTS_AT_ONCE, count - done))]
            self._clients += [asyncio.create_task(self._run(it, once)) for it in await asyncio.gather(*opening)]
            # A task that is cancelled before its first step would not close its connection.
            await asyncio.sleep(0)

    async def leave(self, every: int = 1) -> None:
        """Disconnects every n-th client in the middle of its request."""
        leaving = self._clients[::every]
        del self._clients[::every]
        for client in leaving:
            client.cancel()
        for error in await asyncio.gather(*leaving, return_exceptions=True):
            if isinstance(error, Exception):
                raise error

    async def stop(self) -> None:
        """Waits for the requests in flight, and sends no more."""
        self._is_stopping = True
        await self.join()

    async def join(self) -> None:
        await asyncio.gather(*self._clients)

    async def _run(self, connection: Connection, once: bool) -> None:
        try:
            while request := self._source():
                self._tally.sent += 1
                self.busy += 1
                result = Result(LEFT)
                try:
                    result = await connection.complete(request)
                finally:
                    self.busy -= 1
                    self._tally.add(result)
                if once or self._is_stopping:
                    return
                if result.outcome != WHOLE:
                    connection.close()
                    await asyncio.sleep(BACKOFF_S)
                if connection.is_closed:
                    connection = await Connection.open(self._port)
        finally:
            connection.close()


async def send_many(port: int, tally: Tally, count: int, make: Callable[[], Completion], clients: int = 32) -> None:
    """Sends `count` requests as fast as they are answered."""
    requests = (make() for _ in range(count))
    crowd = Crowd(port, tally, lambda: next(requests, None))
    await crowd.grow(clients)
    await crowd.join()
