"""One heat: a round's requests through one router."""

import os
import secrets
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import load
import servers
from lib.loopback import HOST, call, free_ports
from lib.processes import Process, reached, stop_all, wait_until
from servers import Server
from traffic import Session

START_TIMEOUT_S = 60


@dataclass(frozen=True)
class Race:
    model: str
    engines: list[Server]
    router: Server
    seam_command: list[str]
    is_split: bool
    should_flush: bool
    out: Path


def run(race: Race, is_seam: bool, sessions: list[Session]) -> dict[str, Any]:
    """Returns the heat's figures. They have no URL, key or prompt, except what an error message may quote."""
    with _seam(race) if is_seam else nullcontext(race.router) as router:
        warm_up(race, router)
        unflushed = [reason for engine in race.engines if race.should_flush and (reason := servers.flush(engine))]
        # A decode engine counts the tokens that it has fetched as cached.
        counted = [] if race.is_split else race.engines
        before = servers.cache_counts(counted)
        start_s = time.monotonic()
        start_cpu_s = time.process_time()
        outcomes, late_s = load.play(router, race.model, sessions, salt=secrets.token_hex(8))
        seconds = time.monotonic() - start_s
        cpu_s = time.process_time() - start_cpu_s
        after = servers.cache_counts(counted)
    hit_percent = []
    if before and after and after[1] > before[1]:
        hit_percent.append(round(100 * (after[0] - before[0]) / (after[1] - before[1]), 1))
    served = [it for _, it in outcomes if not it.error]
    output_tokens = sum(it.tokens("completion") for it in served)
    return {
        "requests": len(outcomes),
        "failed": len(outcomes) - len(served),
        "errors": dict(Counter(it.error for _, it in outcomes if it.error).most_common(3)),
        "unflushed": unflushed,
        "late_s": round(late_s, 3),
        "client_cpu_percent": round(100 * cpu_s / seconds),
        "hit_percent": hit_percent,
        "engine_prompt_tokens": after[1] - before[1] if before and after else 0,
        "output_tokens": output_tokens,
        "tokens_per_s": round(output_tokens / seconds, 1),
        "first_ms": [_ms(it.first_s) for it in served],
        "new_first_ms": [_ms(it.first_s) for is_first_turn, it in outcomes if is_first_turn and not it.error],
        "whole_ms": [_ms(it.last_s) for it in served],
    }


def _ms(seconds: float | None) -> float | None:
    return seconds and round(1000 * seconds, 2)


def warm_up(race: Race, router: Server) -> None:
    """Sends as many short requests as there are engines, and raises `RuntimeError` if none is served."""
    errors = [load.send(router, race.model, secrets.token_hex(8), 2).error for _ in race.engines]
    if all(errors):
        name = f"--router {router.url}" if router is race.router else "Seam"
        raise RuntimeError(f"{name} serves no request: {errors[0]}")


@contextmanager
def _seam(race: Race) -> Iterator[Server]:
    """Seam runs only during its own heats, so that its polls and checks cost the other router nothing."""
    port, api_port = free_ports(2)
    command = [*race.seam_command, f"--host={HOST}", f"--port={port}", f"--set=api.bind={HOST}:{api_port}"]
    # With a secret, the gateway would open a port for the mesh.
    environment = {name: value for name, value in os.environ.items() if name != "SEAM_SECRET"}
    process = Process("seam-agent", command, race.out / "seam.log", environment, own_session=False)
    gateway = Server(f"http://{HOST}:{port}", race.engines[0].key)
    try:
        try:
            # It prints the clients' URL once it has polled every engine.
            wait_until(lambda: f"{gateway.url}/v1" in process.log.read_text(), START_TIMEOUT_S, "it serves", [process])
        except RuntimeError as error:
            raise RuntimeError(f"{error}\n{process.tail()}") from error
        _finish_checks(f"http://{HOST}:{api_port}/v1/checks")
        yield gateway
    finally:
        stop_all([process], grace_s=2)


def _finish_checks(url: str) -> None:
    """A new gateway checks every engine's output at once, which would block the flush and slow the first requests."""
    # The API refuses if the check is off.
    with suppress(HTTPError):
        call(url, {})
        reached(lambda: not call(url)["is_pending"], START_TIMEOUT_S)
