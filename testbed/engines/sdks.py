"""Checks how OpenAI's and Anthropic's SDKs take the gateway's keep-alives and errors. Run it with `sdks`."""

import json
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import anthropic
import openai

from lib.agents import programs_dir
from lib.loopback import HOST, call, free_port, get
from lib.processes import Process, wait_until

KEEP_ALIVE = b": keep-alive\n"
KEEP_ALIVE_MS = 100
FIRST_TOKEN_S = 2
MIN_KEEP_ALIVES = 3
MODEL = "tiny"
# About 100 tokens of the mock, which computes them in FIRST_TOKEN_S.
PROMPT = "word" * 100
MESSAGES = [{"role": "user", "content": PROMPT}]
WORDS = ["one", " two"]
REJECTION = "rejected after a while"


@dataclass
class Route:
    name: str
    resource: Callable[[str], Any]
    """The SDK's object for this route of a server."""
    body: dict[str, Any]
    text: Callable[[Any], str]
    """The text of one event."""

    def create(self, url: str, **more: Any) -> Any:
        return self.resource(url).create(model=MODEL, stream=True, **self.body, **more)

    def read(self, url: str, **more: Any) -> str:
        return "".join(map(self.text, self.create(url, **more)))

    def read_bytes(self, url: str, **more: Any) -> bytes:
        with self.resource(url).with_streaming_response.create(model=MODEL, stream=True, **self.body, **more) as reply:
            return bytes(reply.read())


def openai_at(url: str) -> Any:
    return openai.OpenAI(base_url=f"{url}/v1", api_key="none", timeout=60)


OPENAI_ROUTES = [
    Route(
        "chat",
        lambda url: openai_at(url).chat.completions,
        {"messages": MESSAGES, "max_tokens": 4},
        lambda event: "".join(choice.delta.content or "" for choice in event.choices),
    ),
    Route(
        "completions",
        lambda url: openai_at(url).completions,
        {"prompt": PROMPT, "max_tokens": 4},
        lambda event: "".join(choice.text for choice in event.choices),
    ),
    Route(
        "responses",
        lambda url: openai_at(url).responses,
        {"input": PROMPT, "max_output_tokens": 4},
        lambda event: event.delta if event.type == "response.output_text.delta" else "",
    ),
]
ANTHROPIC_ROUTE = Route(
    "messages",
    lambda url: anthropic.Anthropic(base_url=url, api_key="none", timeout=60).messages,
    {"messages": MESSAGES, "max_tokens": 4},
    lambda event: event.delta.text if event.type == "content_block_delta" else "",
)
ROUTES = [*OPENAI_ROUTES, ANTHROPIC_ROUTE]


class SlowServer(BaseHTTPRequestHandler):
    """What the mock engine lacks: `/v1/messages`, and with the header `x-reject`, an error that comes late."""

    def do_GET(self) -> None:
        status = 200 if self.path == "/v1/models" else 404
        self.respond(status, "application/json", json.dumps({"object": "list", "data": [{"id": MODEL}]}))

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        time.sleep(FIRST_TOKEN_S)
        if "x-reject" in self.headers:
            return self.respond(400, "application/json", json.dumps({"error": {"message": REJECTION}}))
        usage = {"input_tokens": 100, "output_tokens": len(WORDS)}
        message = {"id": "m", "type": "message", "role": "assistant", "model": MODEL, "content": [], "usage": usage}
        events: list[dict[str, Any]] = [
            {"type": "message_start", "message": message},
            {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
            *({"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": it}} for it in WORDS),
            {"type": "content_block_stop", "index": 0},
            {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": usage},
            {"type": "message_stop"},
        ]
        self.respond(200, "text/event-stream", "".join(f"event: {it['type']}\ndata: {json.dumps(it)}\n\n" for it in events))

    def respond(self, status: int, content_type: str, body: str) -> None:
        self.send_response(status)
        self.send_header("content-type", content_type)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_: Any) -> None:
        pass


def check(is_met: bool, what: str, found: object = "") -> None:
    if not is_met:
        sys.exit(f"FAILED: {what}: {found}")
    print(f"ok: {what}", flush=True)


@contextmanager
def serving(program: str, *flags: str) -> Iterator[str]:
    """Yields the URL of one of Seam's programs, once it is healthy."""
    port = free_port()
    url, command = f"http://{HOST}:{port}", [str(programs_dir() / program), *flags, f"--port={port}"]
    with tempfile.TemporaryDirectory() as state:
        process = Process(program, command, Path(state) / "log", own_session=False)
        try:
            wait_until(lambda: get(f"{url}/health") is not None, 60, f"{program} is healthy", [process])
            yield url
        except BaseException:
            print(process.tail(), file=sys.stderr)
            raise
        finally:
            process.kill()


def gateway_flags(engine: str, *settings: str) -> list[str]:
    always = f"api.bind={HOST}:0", f"gateway.keep_alive={KEEP_ALIVE_MS}ms"
    return ["--worker-urls", engine, *(f"--set={setting}" for setting in (*always, *settings))]


def check_keep_alives(route: Route, gateway: str, **more: Any) -> None:
    stream = route.read_bytes(gateway, **more)
    check(stream.startswith(KEEP_ALIVE * MIN_KEEP_ALIVES), f"{route.name}: the stream begins with keep-alives", stream)
    # OpenAI's Go SDK before 3.43 ends an event at every blank line, and fails if that event has no JSON.
    events = stream.removesuffix(b"\n\n").split(b"\n\n")
    have_data = all(b"\ndata:" in b"\n" + event and not event.startswith(b"\n") for event in events)
    check(have_data, f"{route.name}: every blank line ends an event with data", stream)


def check_stream(route: Route, gateway: str, engine: str) -> None:
    check_keep_alives(route, gateway)
    text = route.read(gateway)
    check(text != "" and text == route.read(engine), f"{route.name}: the SDK reads the engine's text after them", text)


def error_of(route: Route, gateway: str, headers: dict[str, str]) -> Any:
    try:
        text = route.read(gateway, extra_headers=headers)
    except (openai.APIError, anthropic.APIError) as error:
        return error
    sys.exit(f"FAILED: {route.name}: the SDK raised no error, and read {text!r}")


def check_late_error(route: Route, gateway: str) -> None:
    check_keep_alives(route, gateway, extra_headers={"x-reject": "1"})
    error = error_of(route, gateway, {"x-reject": "1"})
    check(REJECTION in str(error), f"{route.name}: the SDK raises an error that follows keep-alives", error)


def check_retries(route: Route, gateway: str) -> None:
    """The gateway's only engine must be asleep."""
    for headers, expected in ({"x-seam-deadline-ms": "50"}, (504, 0)), ({}, (503, 2)):
        error = error_of(route, gateway, headers)
        found = error.status_code, int(error.request.headers["x-stainless-retry-count"])
        check(found == expected, f"{route.name}: the SDK retries a {expected[0]} {expected[1]} times", (found, error))
        check(bool(error.request_id), f"{route.name}: the error has the request's id")


def main() -> None:
    print(f"openai {openai.__version__}, anthropic {anthropic.__version__}")
    with serving("seamctl", "mock-engine", "--no-prefix-cache", f"--prefill-ms={FIRST_TOKEN_S * 10_000}") as engine:
        with serving("seam-agent", *gateway_flags(engine)) as gateway:
            for route in OPENAI_ROUTES:
                check_stream(route, gateway, engine)
        with serving("seam-agent", *gateway_flags(engine, "gateway.wait=500ms")) as gateway:
            call(f"{engine}/mock/faults", {"sleep": True}, "PUT")
            wait_until(lambda: not call(f"{gateway}/workers")["workers"][0]["is_healthy"], 60, "the engine is asleep")
            for route in OPENAI_ROUTES[0], ANTHROPIC_ROUTE:
                check_retries(route, gateway)
    with ThreadingHTTPServer((HOST, 0), SlowServer) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        engine = f"http://{HOST}:{server.server_port}"
        with serving("seam-agent", *gateway_flags(engine, "engine.kind=openai")) as gateway:
            check_stream(ANTHROPIC_ROUTE, gateway, engine)
            for route in ROUTES:
                check_late_error(route, gateway)
        server.shutdown()


if __name__ == "__main__":
    main()
