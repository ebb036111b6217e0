"""Interrupts the streams of a scripted model behind vLLM's real parsers, and exits with status 1 on any flaw.

A stream survives, is broken (its client raises an error), or is WRONG (no error, and not the model's answer).
"""

import argparse
import asyncio
import contextlib
import sys
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import coding_agents
import fleet
import gaps
import gateway
import libraries
import script
from interrupter import Fault, Interrupter, abort, cut, kill
from libraries import Answer, Json

PARTS = ("phases", "sweep", "agents")
CONTEXT = 262144
HOLD = "gateway.hold_tool_calls=true"
# In milliseconds. An abort has to reach the engine before the response ends.
TOKEN_MS: dict[Fault, int] = {cut: 2, kill: 10, abort: 25}
# A tool call has to take several times the tolerance for gaps.
GAP_TOKEN_MS = 80
SWEEP_AT_ONCE = 4


@dataclass(frozen=True)
class Case:
    name: str
    question: str
    marks: Sequence[str]
    # Whether a chat moves without `gateway.hold_tool_calls`.
    moves: bool = False
    fault: Fault = cut
    extra: Json = field(default_factory=dict)
    routes: Sequence[str] = tuple(libraries.ROUTES)


OPENAI = ("chat", "responses")
REQUIRED = Case("required call", script.ONLY_CALLS, ["bridge"], extra={"tool_choice": "required"}, routes=OPENAI)
CASES = [
    Case("reasoning", script.CALLS, ["forest"], True),
    Case("text", script.CALLS, ["harbor"], True),
    Case("arguments", script.CALLS, ["bridge"]),
    Case("between calls", script.CALLS, ["bridge", '"run"']),
    Case("second call, no text", script.ONLY_CALLS, ["tunnel"]),
    REQUIRED,
    Case("required call", script.ONLY_CALLS, ["bridge"], extra={"tool_choice": {"type": "any"}}, routes=["messages"]),
    Case("reasoning before JSON", script.JSON, ["forest"], True),
    Case("JSON", script.JSON, ["castle"]),
    Case("presence_penalty", "Hello", ["harbor"], True, extra={"presence_penalty": 1.5}, routes=OPENAI),
    Case("abort in reasoning", script.CALLS, ["plan"], True, abort),
    Case("abort in arguments", script.CALLS, ["print"], False, abort),
]
SWEEPS = [
    Case("text and calls", script.CALLS, []),
    Case("required call", script.ONLY_CALLS, [], extra=REQUIRED.extra),
    Case("JSON", script.JSON, []),
    Case("limit within a call", script.CALLS, [], extra={"max_tokens": 100}),
]
AGENT_FAULTS = [(fault, mark) for fault in (cut, abort) for mark in ("forest", "harbor", "print")] + [(kill, "print")]


@dataclass
class Rig:
    args: argparse.Namespace
    parser: str
    engines: Sequence[fleet.Engine]
    log: Path
    interrupter: Interrupter = field(default_factory=Interrupter)
    flaws: int = 0

    @contextlib.asynccontextmanager
    async def seam(self, fault: Fault, *settings: str) -> AsyncIterator[str]:
        """A new gateway, which holds no earlier fault against an engine."""
        for engine in self.engines:
            engine.set_factor(TOKEN_MS[fault])
        # The scripted model cannot answer the output check.
        flags = [f"--set={setting}" for setting in ("gateway.output_check=off", *settings)]
        with contextlib.ExitStack() as stack:
            serving = gateway.serving(self.args.programs, [*self.interrupter.urls, *flags], self.log, len(self.engines))
            yield await asyncio.to_thread(stack.enter_context, serving)

    def report(self, what: str, verdict: str, detail: str, is_expected: bool) -> None:
        self.flaws += not is_expected
        print(f"{self.parser:12} {what:46} {verdict:9}", "" if is_expected else f"FLAW: {detail[:900]}", flush=True)

    async def ask(self, url: str, route: str, case: Case, marks: Sequence[str]) -> tuple[str, str, Answer | None]:
        """Returns the verdict, its reason, and the answer if there was one."""
        tag, trap = self.interrupter.arm(marks, case.fault)
        try:
            answer = await libraries.ROUTES[route](url, f"{case.question} {tag}", case.extra)
        except libraries.ClosedBadCall as error:
            return "WRONG", f"it closed the call {error}", None
        except Exception as error:  # noqa: BLE001 The libraries also pass on the errors of their HTTP client.
            return "missed" if trap.marks else "broken", f"{type(error).__name__}: {error}", None
        flaw = libraries.flaw(case.question, answer)
        return "missed" if trap.marks else "WRONG" if flaw else "survives", flaw or "", answer

    async def phases(self) -> None:
        async with self.seam(cut) as url:
            for route in libraries.ROUTES:
                # If its API server falls behind, vLLM itself loses the end of a call on /v1/responses.
                for engine in self.engines:
                    engine.set_factor(GAP_TOKEN_MS if route == "responses" else TOKEN_MS[cut])
                case = Case("unbroken", script.CALLS, [], extra={"temperature": 0})
                direct, proxied = [await self.ask(it, route, case, []) for it in (self.engines[0].url, url)]
                is_same = proxied[2] is not None and proxied == direct
                self.report(f"{route}, unbroken", "same" if is_same else "differs", f"{proxied} {direct}", is_same)
        for route, settings in [*((route, []) for route in libraries.ROUTES), ("chat", [HOLD])]:
            await self.compare_gaps(route, settings)
            for case in (case for case in CASES if route in case.routes):
                async with self.seam(case.fault, *settings) as url:
                    verdict, detail, _ = await self.ask(url, route, case, case.marks)
                expected = "survives" if route == "chat" and (case.moves or settings) else "broken"
                self.report(f"{route}{', held' if settings else ''}: {case.name}", verdict, detail, verdict == expected)

    async def compare_gaps(self, route: str, settings: Sequence[str]) -> None:
        """A stream must not be quieter through the gateway than straight from its engine."""
        async with self.seam(cut, *settings) as url:
            for engine in self.engines:
                engine.set_factor(GAP_TOKEN_MS)
            both = [asyncio.to_thread(gaps.longest, it, route) for it in (self.engines[0].url, url)]
            direct, proxied = await asyncio.gather(*both)
        what, is_quieter = f"{route}{', held' if settings else ''}: longest gap", proxied.exceed(direct)
        self.report(what, "longer" if is_quieter else "same", f"{proxied}, and directly {direct}", not is_quieter)

    async def sweep(self) -> None:
        """Cuts a held chat after each event in turn. At temperature 0 it must equal the unbroken one."""
        async with self.seam(cut, HOLD) as url:
            for case in SWEEPS:
                greedy = Case(case.name, case.question, [], extra=case.extra | {"temperature": 0})
                whole = (await self.ask(url, "chat", greedy, []))[2]
                if whole is None:
                    raise RuntimeError(f"the unbroken chat has failed: {case.name}")
                limit, verdicts = asyncio.Semaphore(SWEEP_AT_ONCE), Counter[str]()
                most = whole.usage[1] + 3
                cuts = [self.cut_after(url, (case, greedy), events, whole, limit) for events in range(most)]
                for verdict in await asyncio.gather(*cuts):
                    verdicts.update(verdict)
                is_expected = verdicts["survives"] > 0 and set(verdicts) <= {"survives", "missed"}
                self.report(f"sweep: {case.name}", f"{verdicts['survives']} survive", str(verdicts), is_expected)

    async def cut_after(
        self, url: str, cases: tuple[Case, Case], events: int, whole: Answer, limit: asyncio.Semaphore
    ) -> list[str]:
        """Even cuts are greedy. In the odd ones the engines word their answers differently, unless there is a limit."""
        is_greedy = events % 2 == 0 or "max_tokens" in cases[0].extra
        async with limit:
            verdict, detail, answer = await self.ask(url, "chat", cases[is_greedy], [""] * (events + 2))
        if answer and is_greedy and verdict != "missed":
            # The tag of the case has a different number of tokens each time.
            is_same = abs(answer.usage[0] - whole.usage[0]) <= 1
            answer.usage = (whole.usage[0], answer.usage[1])
            verdict, detail = "survives" if is_same and answer == whole else "WRONG", f"{answer} and not {whole}"
        return [verdict if verdict in ("survives", "missed") else f"{verdict} after {events} events: {detail}"]

    async def agents(self) -> None:
        for name in coding_agents.PROGRAMS:
            for fault, mark in AGENT_FAULTS:
                async with self.seam(fault) as url:
                    tag, trap = self.interrupter.arm([mark], fault)
                    flaw = await coding_agents.flaw(self.args.installed, name, url, tag)
                flaw = flaw or ("the fault never came" if trap.marks else None)
                what = f"{name}: {fault.__name__} at '{mark}'"
                self.report(what, "fails" if flaw else "finishes", flaw or "", not flaw)
                for engine in (engine for engine in self.engines if not engine.is_started()):
                    engine.start()
                    await asyncio.to_thread(engine.wait_until_healthy)

    async def run(self) -> int:
        for engine in self.engines:
            await self.interrupter.add(engine)
        for part in self.args.parts:
            await getattr(self, part)()
        return self.flaws


def main() -> None:
    parser = argparse.ArgumentParser(prog="streams", description=__doc__, allow_abbrev=False)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS[:1])
    parser.add_argument("--parsers", nargs="+", choices=script.PARSERS, default=script.PARSERS)
    parser.add_argument("--installed", type=Path, required=True, help=argparse.SUPPRESS)
    parser.add_argument("--programs", type=Path, required=True, help=argparse.SUPPRESS)
    args = parser.parse_args()
    flags = ["--reasoning-parser", "qwen3", "--enable-auto-tool-choice", "--no-async-scheduling"]
    flags += ["--stream-interval", "1", *(["--enable-prompt-token-ids"] if fleet.needs_ids_flag() else [])]
    flags += ["--sse-keep-alive-interval", "1"]
    flaws = 0
    with fleet.launching(args.installed, ["--preload"]) as launcher, asyncio.Runner() as runner:
        for name in args.parsers:
            own = [*flags, "--tool-call-parser", name]
            write = partial(script.write_model, parser=name)
            two = fleet.running(args.installed, 2 * CONTEXT, own, "scripted", fleet.PORTS[:2], CONTEXT, launcher, write)
            with two as (state, engines):
                flaws += runner.run(Rig(args, name, engines, state / "seam.log").run())
    print(f"{flaws} flaws")
    sys.exit(flaws > 0)


if __name__ == "__main__":
    main()
