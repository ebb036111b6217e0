"""Starts the processes of a heat, calls their HTTP APIs, and kills them."""

import contextlib
import http.client
import json
import os
import time
from pathlib import Path
from typing import Any

from lib.processes import Process

START_TIMEOUT_S = 90


class HeatError(Exception):
    """The heat could not be run, so it has no result."""


class Processes:
    """Each process logs to a file in `folder`.

    It has its own session, and so its own share of the CPUs where Linux schedules by session (autogroup).
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.children: dict[str, Process] = {}

    def start(self, name: str, command: list[str], **variables: str) -> None:
        # The caller's proxies and Seam settings must not reach the programs under test.
        env = {"PATH": os.environ["PATH"], "HOME": str(self.folder), **variables}
        self.children[name] = Process(name, command, self.folder / f"{name}.log", env, cwd=self.folder)

    def check(self) -> None:
        for name, child in self.children.items():
            if not child.is_running():
                raise HeatError(f"{name} exited with status {child.wait()}")

    def wait_for_port(self, port: int) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            self.check()
            with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as to:
                return to.connect()
            time.sleep(0.1)
        raise HeatError(f"nothing listens on port {port} after {START_TIMEOUT_S} s")

    def cpu_s(self) -> float:
        return sum(child.cpu_s() for child in self.children.values())

    def close(self) -> None:
        for child in self.children.values():
            child.kill()


def machine_ticks() -> tuple[int, int]:
    """The clock ticks that all CPUs together have spent idle, and in total."""
    with open("/proc/stat") as stat:
        ticks = [int(field) for field in stat.readline().split()[1:9]]
    return ticks[3] + ticks[4], sum(ticks)


def call(port: int, method: str, path: str, body: object = None) -> Any:
    """Returns the JSON of a successful response."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as to:
        to.request(method, path, None if body is None else json.dumps(body), {"content-type": "application/json"})
        response = to.getresponse()
        text = response.read()
    if response.status >= 300:
        raise HeatError(f"{method} {path} on port {port}: status {response.status}: {text[:200]!r}")
    return json.loads(text)
