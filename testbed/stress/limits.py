"""Trials of the gateway's limits. A greedy client takes all that it can get, and a modest one must still be served.

Each trial has a gateway of its own, with the default limits, and fails unless the limit was really reached.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable

from client import Completion, Connection, Result, complete_once
from crowd import CONNECTS_AT_ONCE, Crowd, Tally, send_many
from engine import CACHE_TOKENS, Settings
from report import Report
from rig import Metrics, Rig, open_rig, reached
from tokens import BYTES_PER_TOKEN

GREEDY, MODEST = "greedy", "modest"
MAX_SESSIONS = 131_072
LARGE_BODY = 30_000_000
TIME_CAP_S = 400
# Long enough for a starved machine: a request that has no answer by then is not being served.
PATIENCE_S = 45
# A response of this length outlasts any trial.
ENDLESS = 10_000
# The model of the modest client, where it must not queue behind the other's requests inside an engine.
OTHER_MODEL = "other"


class Trial:
    """Has two engines for the model `tiny`, and two for another."""

    def __init__(self, name: str, rig: Rig, report: Report) -> None:
        self.name, self.rig, self.report = name, rig, report
        self.greedy, self.modest = Tally(), Tally()
        self.figures: dict[str, object] = {}
        self.connections: list[Connection] = []
        self.max_connections = rig.max_connections()

    async def set_engines(self, **settings: float) -> None:
        await self.rig.engines.change(self.rig.ports[:2], **settings)

    def require(self, is_true: object, failure: str) -> None:
        self.report.require(is_true, f"{self.name}: {failure}")

    async def connect(self, count: int, data: bytes = b"") -> None:
        """Opens connections of the greedy client, and sends `data` on each."""
        for done in range(0, count, CONNECTS_AT_ONCE):
            opening = [Connection.open(self.rig.port) for _ in range(min(CONNECTS_AT_ONCE, count - done))]
            for connection in await asyncio.gather(*opening):
                connection.write(data)
                self.connections.append(connection)

    async def take_until(
        self, make: Callable[[], Completion], batch: int, is_full: Callable[[Metrics], object]
    ) -> Crowd:
        """Adds requests of the greedy client, a batch when the gateway has taken the last, until a limit is reached."""
        crowd, before = Crowd(self.rig.port, self.greedy, make), await self.rig.metrics()
        ended = self.greedy.outcomes.total()

        def has_taken_all(now: Metrics) -> bool:
            return now.requests() - before.requests() + self.greedy.outcomes.total() - ended >= len(crowd)

        while not is_full(await self.rig.metrics()):
            await crowd.grow(batch, once=True)
            await self.rig.until(
                "the gateway has the requests", lambda it: is_full(it) or has_taken_all(it), PATIENCE_S
            )
        return crowd

    def refusal(self) -> Callable[[Metrics], bool]:
        """A condition that is true once another request of the greedy client has ended."""
        before = self.greedy.outcomes.total()
        return lambda _: self.greedy.outcomes.total() > before

    async def ask(self, request: Completion) -> Result:
        """Sends a request of the modest client, on a new connection."""
        self.modest.sent += 1
        try:
            result = await asyncio.wait_for(complete_once(self.rig.port, request), PATIENCE_S)
        except OSError as error:
            result = Result("no response", repr(error))
        self.modest.add(result)
        return result

    async def serve_modest(self, prompt_bytes: int = 1_024, model: str = OTHER_MODEL) -> None:
        self.figures |= {"descriptors": self.rig.descriptors()}
        began = time.monotonic()
        await asyncio.gather(*(self.ask(Completion(MODEST, prompt_bytes, model=model)) for _ in range(10)))
        self.figures |= {"modest_seconds": round(time.monotonic() - began, 2)}

    async def check_dropped(self, queue: str) -> None:
        await self.rig.until(f"{queue} counts a drop", lambda it: queue in it.dropped(), PATIENCE_S)


async def hold_connections(trial: Trial, data: bytes) -> None:
    """A connection has a second for its first request, so the gateway can make room only after that."""

    async def has_room() -> bool:
        return sum(not it.is_closed for it in trial.connections) < trial.max_connections - 100

    await trial.connect(trial.max_connections + 200, data)
    trial.require(await reached(has_room, PATIENCE_S), "the gateway closed no connection to make room")
    await trial.serve_modest()
    trial.figures["closed_by_the_gateway"] = sum(it.is_closed for it in trial.connections)


async def idle_connections(trial: Trial) -> None:
    await hold_connections(trial, b"")


async def stalled_heads(trial: Trial) -> None:
    await hold_connections(trial, b"POST /v1/comp")


async def hold_streams(trial: Trial, slots: int) -> None:
    await trial.set_engines(slots=slots, token_s=3)
    crowd = await trial.take_until(lambda: Completion(GREEDY, 64, ENDLESS), 500, trial.refusal())
    # It keeps asking after the first refusal.
    await crowd.grow(trial.max_connections + 200 - len(crowd), once=True)
    await trial.rig.until(
        "the rest is refused", lambda it: it.requests() + trial.greedy.outcomes.total() >= len(crowd), PATIENCE_S
    )
    trial.figures["in_flight"] = (await trial.rig.metrics()).by_labels("seam_gateway_requests")
    await trial.serve_modest()
    await crowd.leave()


async def streams(trial: Trial) -> None:
    """The engines take every request, so each also needs a connection to an engine."""
    await hold_streams(trial, slots=100_000)


async def streams_and_queue(trial: Trial) -> None:
    """The engines run 3,000 streams, and other requests wait."""
    await hold_streams(trial, slots=750)


async def queue_places(trial: Trial) -> None:
    """The modest client needs the same engines, and must not wait for the backlog, which would take half an hour."""
    await trial.set_engines(slots=1)
    # Slowly at first: what is sent to an engine before a poll shows it full waits there, in the order of arrival.
    first = await trial.take_until(lambda: Completion(GREEDY, 4_096, 4), 8, lambda it: it.requests("waiting"))
    crowd = await trial.take_until(
        lambda: Completion(GREEDY, 400_000, 4), 250, lambda it: "gateway_waiting" in it.dropped()
    )
    trial.figures["in_flight"] = (await trial.rig.metrics()).by_labels("seam_gateway_requests")
    await trial.serve_modest(model="tiny")
    await first.leave()
    await crowd.leave()


async def body_memory(trial: Trial) -> None:
    """The gateway keeps the body of a request until it is answered. Ever smaller bodies fill what is left."""
    crowds = []
    for size in (LARGE_BODY, 1_000_000, 50_000):
        padding = {"padding": "x" * size}

        def request(padding: dict[str, str] = padding) -> Completion:
            return Completion(GREEDY, 64, ENDLESS, stream=False, options=padding)

        crowds.append(await trial.take_until(request, 4, trial.refusal()))
    await trial.check_dropped("gateway_bodies")
    await trial.serve_modest(1_000_000)
    for crowd in crowds:
        await crowd.leave()


async def stalled_uploads(trial: Trial) -> None:
    await trial.connect(trial.max_connections // 2 + 500, Completion(GREEDY).head(1_000) + b"{")
    await trial.check_dropped("gateway_uploads")
    await trial.serve_modest()


async def stalled_large_uploads(trial: Trial) -> None:
    """Sends 4.5 GB of bodies that each lack their last byte."""
    data = Completion(GREEDY).head(LARGE_BODY + 1) + b" " * LARGE_BODY
    for _ in range(150):
        await trial.connect(1, data)
        while trial.connections[-1].unsent_bytes() and not trial.connections[-1].is_closed:
            await asyncio.sleep(0.01)
    dropped = (await trial.rig.metrics()).dropped()
    trial.require({"gateway_uploads", "gateway_bodies"} & dropped.keys(), "the limit was not reached")
    await trial.serve_modest(1_000_000)


async def token_ids(trial: Trial) -> None:
    """Long streams take the memory for token ids. The modest client's stream must still outlive its engine."""
    await trial.set_engines(token_s=3)
    rig, crowds = trial.rig, []
    for size in (2_000_000, 100_000):
        before = (await rig.metrics()).dropped().get("gateway_token_ids", 0)

        def request(size: int = size) -> Completion:
            return Completion(GREEDY, size, ENDLESS)

        def is_full(now: Metrics, before: float = before) -> bool:
            return now.dropped().get("gateway_token_ids", 0) > before

        crowds.append(await trial.take_until(request, 8, is_full))
    connection, began = await Connection.open(rig.port), asyncio.Event()
    connection.on_token = began.set
    stream = asyncio.create_task(connection.complete(Completion(MODEST, 400_000, 20, model=OTHER_MODEL)))
    await began.wait()
    serving = [it["port"] for it in await rig.engines.ranks() if it["port"] in rig.ports[2:] and it["requests"]]
    await rig.engines.kill(serving[:1])
    trial.modest.sent += 1
    trial.modest.add(await stream)
    connection.close()
    trial.require((await rig.metrics()).sum("seam_gateway_moves_total", '"moved"'), "the stream did not move")
    for crowd in crowds:
        await crowd.leave()


async def keeps_places(trial: Trial, make: Callable[[int], Completion], flood: Awaitable[None]) -> None:
    """Checks that 24 requests go to the same ranks after a flood as before it."""
    before = [(await trial.ask(make(number))).place for number in range(24)]
    await flood
    # In another order, so that taking turns does not give the same ranks.
    after = [(await trial.ask(make(number))).place for number in reversed(range(24))][::-1]
    trial.figures["same_rank_of_24"] = same = sum(old == new for old, new in zip(before, after, strict=True))
    trial.require(len(set(before)) > 1, "all requests went to one rank, which proves nothing")
    trial.require(same == 24, f"only {same} of 24 requests returned to their rank")


async def sessions(trial: Trial) -> None:
    def request(key: str, session: int | None = None) -> Completion:
        request = Completion(key, 64, stream=False)
        request.headers["x-session-id"] = str(request.number if session is None else session)
        return request

    flood = send_many(trial.rig.port, trial.greedy, MAX_SESSIONS + 4_000, lambda: request(GREEDY))
    await keeps_places(trial, lambda number: request(MODEST, number), flood)


async def prefixes(trial: Trial) -> None:
    """Prompts that the engines reject evict nothing there, so they must evict nothing from the gateway's indexes."""
    rejected = {"temperature": -1}
    size = CACHE_TOKENS * BYTES_PER_TOKEN - 20_000
    flood = send_many(trial.rig.port, trial.greedy, 16, lambda: Completion(GREEDY, size, options=rejected), clients=16)
    await keeps_places(trial, lambda number: Completion(MODEST, 20_000, number=-1 - number), flood)
    trial.require(trial.greedy.outcomes["400"] == 16, "the engines did not reject the prompts")


async def single_requests(trial: Trial) -> None:
    """The limits on one request. The trial's gateway has short timeouts."""
    request = Completion(GREEDY)
    cases = {
        "body_too_large": request.head(33 << 20),
        "slow_body": request.head(1_000) + b"{",
        "invalid_body": Completion(GREEDY, options={f"field{it}": 0 for it in range(1_001)}).encode(),
        "closed without a response": b"POST /v1/comp",
    }
    for expected, data in cases.items():
        trial.greedy.sent += 1
        trial.greedy.add(result := await complete_once(trial.rig.port, request, data))
        trial.require(result.outcome == expected, f"expected {expected}, got {result}")
    await trial.serve_modest()


# A connection beyond the limit is closed at once.
TOO_MANY = ["too_many_requests", "engines_full", "closed before the request", "closed without a response"]
# Each trial, with the errors that the greedy client may get.
TRIALS: dict[str, tuple[Callable[[Trial], Awaitable[None]], list[str]]] = {
    "single_requests": (single_requests, ["body_too_large", "slow_body", "invalid_body", "closed without a response"]),
    "idle_connections": (idle_connections, []),
    "stalled_heads": (stalled_heads, []),
    "streams": (streams, TOO_MANY),
    "streams_and_queue": (streams_and_queue, TOO_MANY),
    "queue_places": (queue_places, ["engines_full"]),
    "stalled_uploads": (stalled_uploads, []),
    "prefixes": (prefixes, ["400"]),
    "stalled_large_uploads": (stalled_large_uploads, []),
    "body_memory": (body_memory, ["bodies_full"]),
    "token_ids": (token_ids, []),
    "sessions": (sessions, []),
}
# The limits are fixed, so a trial has no small size. These need neither gigabytes nor an optimized build.
SMALL = ["single_requests", "idle_connections", "stalled_heads", "streams_and_queue", "stalled_uploads", "prefixes"]


@contextlib.asynccontextmanager
async def open_trial(name: str, report: Report) -> AsyncIterator[Trial]:
    settings = 'read_timeout = "2s"\nidle_timeout = "5s"' if name == "single_requests" else ""
    async with open_rig(TIME_CAP_S, settings) as rig:
        # The gateway sends a rank at most 1,024 requests.
        await rig.add_engines(2, Settings(ranks=8 if name == "streams" else 2))
        await rig.add_engines(2, Settings(OTHER_MODEL, ranks=1))
        await rig.start_gateway()
        trial = Trial(name, rig, report)
        try:
            yield trial
        finally:
            for connection in trial.connections:
                connection.close()


async def try_limit(name: str, report: Report) -> None:
    (provoke, refusals), began = TRIALS[name], time.monotonic()
    async with open_trial(name, report) as trial:
        await provoke(trial)
        report.record(
            name,
            seconds=time.monotonic() - began,
            greedy=dict(trial.greedy.outcomes),
            modest=dict(trial.modest.outcomes),
            **trial.figures,
            peak_memory_mb=trial.rig.peak_mb,
            dropped=(await trial.rig.metrics()).dropped(),
        )
        report.fail(*(f"{name}: of the modest client, {it}" for it in trial.modest.unexplained()))
        report.fail(*(f"{name}: of the greedy client, {it}" for it in trial.greedy.unexplained(*refusals)))
        trial.require(await trial.rig.is_drained(), "requests remain after all clients have gone")


async def run(report: Report, is_small: bool, only: list[str] | None) -> None:
    for name in only or (SMALL if is_small else TRIALS):
        await try_limit(name, report)
