"""Streams that may move to another engine: the requests, a strict reader, and the comparison with one engine.

The reader parses the events itself, because the OpenAI client would hide a missing `[DONE]`, or events after it.
"""

import json
import random
import uuid
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from http.client import HTTPConnection, HTTPException
from os.path import commonprefix
from typing import Any

from agents import Gateway
from client import TIMEOUT_S, Answer, chat_messages, connect
from engines import Engine
from figures import row
from lib import sse
from load import Load
from prompts import Prompt, Request, periodic
from reference import LOGPROB_TOLERANCE, query_reference

# Two routes, three alphabets and five sets of options.
COMBINATIONS = 30
TOKENS = 16, 40
# The limit of a completion that names none.
DEFAULT_TOKENS = 16
MAX_STOP_BYTES = 10
# The requests that one reference engine gets at a time.
AT_ONCE = 15
LIMIT_S = 600
COUNTS = "prompt_tokens", "completion_tokens", "total_tokens"


@dataclass(frozen=True, eq=False)
class Case:
    prompt: Prompt
    options: Mapping[str, Any]
    needs_stop: bool = False
    """Its stop strings are still to be taken from its response."""

    @property
    def limit(self) -> int:
        return int(self.options.get("max_tokens", self.options.get("max_completion_tokens", DEFAULT_TOKENS)))


@dataclass
class Stream:
    """What a client has read so far."""

    case: Case
    request_id: str = field(default_factory=lambda: f"stream-{uuid.uuid4()}")
    events: int = 0
    ids: list[str] = field(default_factory=list)
    """The distinct response IDs."""
    roles: int = 0
    text: str = ""
    finishes: list[str] = field(default_factory=list)
    usages: list[dict[str, int]] = field(default_factory=list)
    has_token_ids: bool = False
    has_done: bool = False
    error_event: str | None = None
    error: str | None = None
    """A failure other than an error event."""
    is_over: bool = False

    def has_begun(self) -> bool:
        return bool(self.text) or self.is_over

    def read(self, url: str, model: str, **more: object) -> None:
        prompt = self.case.prompt
        body = {"model": model, "temperature": 0, "stream": True, "stream_options": {"include_usage": True}}
        body |= {"messages": chat_messages(prompt)} if prompt.chat else {"prompt": prompt.messages[0]}
        route = "/v1/chat/completions" if prompt.chat else "/v1/completions"
        headers = {"content-type": "application/json", "x-request-id": self.request_id}
        try:
            with closing(HTTPConnection(url.removeprefix("http://"), timeout=TIMEOUT_S)) as connection:
                connection.request("POST", route, json.dumps({**body, **self.case.options, **more}), headers)
                response = connection.getresponse()
                if response.status != 200:
                    raise ValueError(f"status {response.status}: {response.read()!r}")
                for line in response:
                    if (data := sse.data(line)) is not None:
                        self._record(data)
        except (OSError, HTTPException, ValueError, KeyError) as error:
            self.error = f"{type(error).__name__}: {error}"
        self.is_over = True

    def _record(self, data: bytes) -> None:
        if self.has_done:
            raise ValueError(f"an event after [DONE]: {data!r}")
        if data == sse.DONE:
            self.has_done = True
            return
        event = json.loads(data)
        if "error" in event:
            self.error_event = json.dumps(event["error"])
            return
        self.events += 1
        if event["id"] not in self.ids:
            self.ids.append(event["id"])
        if event.get("usage"):
            self.usages.append({name: event["usage"][name] for name in COUNTS})
        for part in event, *event["choices"]:
            self.has_token_ids |= any(part.get(name) is not None for name in ("token_ids", "prompt_token_ids"))
        for choice in event["choices"]:
            delta = choice.get("delta") or {}
            self.roles += bool(delta.get("role"))
            self.text += delta.get("content") or choice.get("text") or ""
            if choice.get("finish_reason"):
                self.finishes.append(choice["finish_reason"])

    def defect(self) -> str | None:
        """The reason why this is not one complete and well-formed response, if there is one."""
        rules = [
            (self.error_event is None, f"an error event: {self.error_event}"),
            (self.error is None, str(self.error)),
            (self.has_done, "no [DONE]"),
            (len(self.ids) == 1, f"the IDs {self.ids}"),
            (self.roles == int(self.case.prompt.chat), f"{self.roles} events with a role"),
            (not self.has_token_ids, "token ids that the client did not ask for"),
            (len(self.finishes) == 1, f"the finish reasons {self.finishes}"),
            (len(self.usages) == 1, f"the usages {self.usages}"),
        ]
        return next((defect for is_met, defect in rules if not is_met), None)

    def result(self) -> tuple[object, ...]:
        return self.text, *self.finishes, *self.usages


def mixed_cases(count: int, draw: random.Random) -> list[Case]:
    """Cases with various lengths and options. They repeat their combination after `COMBINATIONS`."""
    cases = []
    for number in range(count):
        prompt = periodic(draw, chat=number % 2 == 0, alphabet=number % 3)
        limit = {"max_tokens": draw.randint(*TOKENS)}
        kinds = [
            Case(prompt, limit),
            Case(prompt, {"max_tokens": TOKENS[1]}, needs_stop=True),
            Case(prompt, limit | {"min_tokens": limit["max_tokens"] // 2}, needs_stop=True),
            Case(prompt, limit | {"repetition_penalty": 1.1}),
            # A chat without a limit would fill the context.
            Case(prompt, {"max_completion_tokens": limit["max_tokens"]} if prompt.chat else {}),
        ]
        cases.append(kinds[number % len(kinds)])
    return cases


def long_cases(chats: int, completions: int, tokens: int) -> list[Case]:
    """Cases whose responses have exactly this many tokens. The chats come first."""
    draw, options = random.Random(1), {"max_tokens": tokens, "ignore_eos": True}
    return [Case(periodic(draw, n < chats, n % 3), options) for n in range(chats + completions)]


def with_stops(case: Case, text: str) -> Case:
    """Adds one stop string that occurs in the case's response `text`, and one of which only the beginning does."""

    def stop_at(start: int) -> str:
        return text[start:].encode()[:MAX_STOP_BYTES].decode(errors="ignore")

    starts = [at for at in range(len(text)) if text.find(stop_at(at)) == at and "\ufffd" not in stop_at(at)]
    if not starts:
        return replace(case, needs_stop=False)
    # The text is periodic, so `min_tokens` skips an early stop string, which then occurs again.
    start = starts[0] if "min_tokens" in case.options else starts[-1]
    decoy = stop_at(starts[len(starts) // 2])[:2] + "§"
    return Case(case.prompt, {**case.options, "stop": [stop_at(start), decoy]})


class Streams:
    """Reads streams in the background, `at_once` at a time."""

    def __init__(self, url: str, model: str, cases: Iterable[Case], at_once: int, **more: object) -> None:
        self.started: list[Stream] = []

        def read(case: Case) -> Stream:
            stream = Stream(case)
            self.started.append(stream)
            stream.read(url, model, **more)
            return stream

        self._load = Load(read, cases, at_once)

    def begun(self) -> int:
        return sum(stream.has_begun() for stream in self.started)

    def events(self) -> int:
        return sum(stream.events for stream in self.started)

    def wait(self, timeout_s: float = LIMIT_S) -> list[Stream]:
        return self._load.wait(timeout_s)


@dataclass
class Comparison:
    same: int = 0
    ties: int = 0
    retokenized: int = 0
    wrong: list[tuple[Stream, str]] = field(default_factory=list)

    def require(self, gateway: Gateway) -> None:
        """Fails if a stream was wrong, and shows the first ones' attempts."""
        details = (
            f"{dict(stream.case.options)}, after {stream.events} events: {why}\n{gateway.explain(stream.request_id)}"
            for stream, why in self.wrong[:5]
        )
        if self.wrong:
            raise RuntimeError("\n\n".join([f"{len(self.wrong)} wrong streams:", *details]))


class Baseline:
    """The unbroken stream of each case, from engines that are queried directly. The first must stay alive.

    `moves_by_text` says that a moved chat continues from its text instead of its tokens, as on SGLang.
    """

    def __init__(
        self, engines: Sequence[Engine], model: str, cases: Sequence[Case], moves_by_text: bool = False
    ) -> None:
        self._engines, self._model, self._moves_by_text = engines, model, moves_by_text
        found = self._read(cases)
        stopped = {case: with_stops(case, found[case].text) for case in cases if case.needs_stop}
        self._streams = found | self._read(list(stopped.values()))
        self.cases = [stopped.get(case, case) for case in cases]

    def _read(self, cases: Sequence[Case]) -> dict[Case, Stream]:
        # The salt keeps later requests from hitting this KV cache.
        loads = [
            Streams(engine.url, self._model, cases[n :: len(self._engines)], AT_ONCE, cache_salt="alone")
            for n, engine in enumerate(self._engines)
        ]
        streams = {stream.case: stream for load in loads for stream in load.wait()}
        for case, stream in streams.items():
            if defect := stream.defect():
                raise RuntimeError(f"the reference for {dict(case.options)} has {defect}")
        return streams

    def __getitem__(self, case: Case) -> Stream:
        return self._streams[case]

    def compare(self, streams: Iterable[Stream]) -> Comparison:
        comparison = Comparison()
        for stream in streams:
            expected = self[stream.case]
            if defect := stream.defect():
                comparison.wrong.append((stream, defect))
            elif stream.result() == expected.result():
                comparison.same += 1
            elif self._continues_after_line_break(stream):
                comparison.retokenized += 1
            elif stream.text != expected.text and self._is_tie(stream):
                comparison.ties += 1
            else:
                comparison.wrong.append((stream, f"{stream.result()} instead of {expected.result()}"))
        return comparison

    def _continues_after_line_break(self, stream: Stream) -> bool:
        """Whether a chat has the text that the engine itself appends to one of its line breaks.

        Line breaks at the end of a text become one token, whereas the model has generated one token for each. A chat
        that moves by its text at such a point can therefore take another course.
        """
        case, expected = stream.case, self[stream.case]
        if not (self._moves_by_text and case.prompt.chat) or stream.result()[1:] != expected.result()[1:]:
            return False
        same = commonprefix([stream.text, expected.text])
        for start in (same[: at + 1] for at, character in enumerate(same) if character == "\n"):
            # The prompt's growth is the number of tokens in `start`. The model has generated up to one for each break.
            tokens = self._continue(case, start, 1).usages[0]["prompt_tokens"] - expected.usages[0]["prompt_tokens"]
            breaks = len(start) - len(start.rstrip("\n"))
            limits = (case.limit - generated for generated in range(tokens, min(tokens + breaks, case.limit)))
            if any(start + self._continue(case, start, limit).text == stream.text for limit in limits):
                return True
        return False

    def _continue(self, case: Case, start: str, tokens: int) -> Stream:
        """The engine's continuation of a chat whose response begins with `start`."""
        messages = [*chat_messages(case.prompt), {"role": "assistant", "content": start}]
        rest = Stream(case)
        rest.read(self._engines[0].url, self._model, messages=messages, continue_final_message=True, max_tokens=tokens)
        if defect := rest.defect():
            raise RuntimeError(f"the reference's continuation of {start!r} has {defect}")
        return rest

    def _is_tie(self, stream: Stream) -> bool:
        """Whether the stream's first other token was as likely as the expected one."""
        case = stream.case
        options = {**case.options, "max_tokens": case.limit}
        reference = query_reference(connect(self._engines[0].url), case.prompt, self._model, options)
        # This query may have broken the tie either way.
        leads = (
            reference.lead(Answer(Request(case.prompt, stream=True), one.request_id, one.text, one.finishes[0]))
            for one in (stream, self[case])
        )
        return any(lead is not None and 0 < lead < LOGPROB_TOLERANCE for lead in leads)


def check_streams(gateway: Gateway, baseline: Baseline, streams: Sequence[Stream]) -> int:
    """Fails unless every stream equals its unbroken one. Returns how many of them have moved."""
    comparison = baseline.compare(streams)
    moved = sum(bool(gateway.cuts(stream.request_id)) for stream in streams)
    row("  continued on another engine", moved)
    row("  with the same text and usage", comparison.same)
    row("  with another token that is equally likely", comparison.ties)
    if comparison.retokenized:
        row("  with the engine's own continuation of a line break", comparison.retokenized)
    comparison.require(gateway)
    return moved
