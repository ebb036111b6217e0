"""Records what Seam reports during a heat: the findings of `seamctl status --all`, and the GFS of each pair."""

import json
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import blame
from lib import namespaces
from lib.loopback import get
from network import HOSTS, Host

API = "http://127.0.0.1:7980"
FINDINGS_EVERY_S = 0.5
GFS_EVERY_S = 2
GFS = re.compile(r"^seam_path_gfs\{(.*)\} (\S+)$", re.MULTILINE)
# Smaller changes of a GFS are not recorded.
GFS_STEP = 0.05
# A gateway names an engine without an agent by its address and port.
NAMES = {host.front: host.name for host in HOSTS.values()}


class Observer:
    def __init__(self) -> None:
        self._findings: list[list[Any]] = []
        self._open: dict[str, list[Any]] = {}
        self._gfs: dict[tuple[str, str], list[tuple[float, float]]] = {}
        self._blamed: list[tuple[float, list[str]]] = []
        self._done = threading.Event()
        self.polls = 0

    def findings(self, zero: float) -> list[list[Any]]:
        """`[first seen, last seen, text]` of each finding. One whose figures change keeps its first text."""
        return [[round(first - zero, 1), round(last - zero, 1), text] for first, last, text in self._findings]

    def blamed(self, zero: float) -> list[list[Any]]:
        """`[time, parts]` for the first poll, and for each at which the blamed parts changed."""
        return [[round(at - zero, 1), parts] for at, parts in self._blamed]

    def gfs(self, zero: float) -> list[list[Any]]:
        """`[pair, [[time, GFS], …]]` for each series that ever left zero."""
        series = sorted(self._gfs.items())
        return [[pair, [[round(at - zero), gfs] for at, gfs in points]] for (pair, _), points in series if points]

    @contextmanager
    def watching(self, gateways: Sequence[str], agents: Sequence[Host]) -> Iterator[None]:
        with ThreadPoolExecutor(1 + len(gateways) + len(agents)) as pool:
            tasks = [pool.submit(self._repeat, FINDINGS_EVERY_S, self._read_findings)]
            tasks += [pool.submit(self._watch_gfs, api, None) for api in gateways]
            tasks += [pool.submit(self._watch_gfs, API, host) for host in agents]
            try:
                yield
            finally:
                self._done.set()
            for task in tasks:
                task.result()

    def _repeat(self, every_s: float, action: Callable[[], None]) -> None:
        while not self._done.wait(every_s - time.monotonic() % every_s):
            action()

    def _read_findings(self) -> None:
        if not (body := get(f"{API}/v1/mesh")):
            return
        now, still_open = time.monotonic(), {}
        self.polls += 1
        for finding in json.loads(body)["findings"]:
            text = with_host_names(finding["text"])
            gist = re.sub(r"(?<![\w.])\d[\d.,:]*", "", text)
            if gist not in self._open:
                self._open[gist] = [now, now, text]
                self._findings.append(self._open[gist])
            still_open[gist] = self._open[gist]
            still_open[gist][1] = now
        self._open = still_open
        parts = sorted({part for _, _, text in still_open.values() for part in blame.parts(text)})
        if not self._blamed or parts != self._blamed[-1][1]:
            self._blamed.append((now, parts))

    def _watch_gfs(self, api: str, agent: Host | None) -> None:
        if agent:
            namespaces.enter_that_of(agent.pid)

        def read() -> None:
            for labels, value in GFS.findall(get(f"{api}/metrics") or ""):
                found = dict(re.findall(r'(\w+)="([^"]*)"', with_host_names(labels)))
                pair = f"{found.get('source') or (agent.name if agent else '')}>{found['peer']}"
                points, gfs = self._gfs.setdefault((pair, api + labels), []), round(float(value), 2)
                if abs(gfs - (points[-1][1] if points else 0)) >= GFS_STEP:
                    points.append((time.monotonic(), gfs))

        self._repeat(GFS_EVERY_S, read)


def with_host_names(text: str) -> str:
    return re.sub(r"\b(10\.1\.0\.\d+)-8000\b", lambda found: NAMES[found[1]], text)
