"""A mesh of agents on default thresholds, with its load generator."""

import json
import math
import os
import random
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from cases import Case, Sizes
from lib.agents import start_agent, write_config
from lib.loopback import HOST, call, free_port, get
from lib.processes import Process, wait_until

RAIL = "r0"
# With this scale, a token of the load generator's default model has 1,000 bytes.
KV_SCALE = 1_000 / 131_072
START_LIMIT_S = 120


class Mesh:
    def __init__(self, programs: Path, folder: Path, case: Case, has_journal: bool) -> None:
        self.programs = programs
        self.folder = folder
        self.case = case
        self.has_journal = has_journal
        self.prefill = ["p0"] if case.hosts == 2 else ["p0", "p1"]
        self.decode = [f"d{number}" for number in range(case.hosts - len(self.prefill))]
        self.ports = {name: free_port() for name in self.prefill + self.decode}

    def url(self, name: str) -> str:
        return f"http://{HOST}:{self.ports[name]}"

    def call(self, name: str, path: str, body: dict[str, Any] | None = None, method: str | None = None) -> Any:
        return call(f"{self.url(name)}/v1/{path}", body, method)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Starts the busy loops and then the agents, and waits until every path has enough samples."""
        with ExitStack() as stack:
            for _ in range(self.case.busy_loops):
                # Without setsid, the loop shares a scheduler autogroup with the agents, and competes with them.
                loop = [sys.executable, "-c", "while True: pass"]
                stack.enter_context(Process("a busy loop", loop, self.folder / "busy.log", own_session=False))
            agents = []
            for name in self.ports:
                agents.append(stack.enter_context(start_agent(self.programs, self.configure(name))))
                wait_until(partial(self.is_up, name), START_LIMIT_S, f"{name} is up", agents)
            wait_until(self.is_measured, START_LIMIT_S, "every path is measured", agents)
            yield

    def configure(self, name: str) -> Path:
        role = "prefill" if name in self.prefill else "decode"
        more = f"""
            [arena]
            path = "{self.folder / name}.arena"
            size = "512MiB"
            [[rails]]
            name = "{RAIL}"
            backend = "{self.case.backend}"
            bind = "{HOST}:0"
            bandwidth_gbps = {self.case.gbps}.0
            allow_faults = true
        """
        library = os.environ.get(f"SEAM_{self.case.backend.upper()}_LIBRARY")
        if library:
            more += f'[rails.{self.case.backend}]\nlibrary = "{library}"\n'
        if role == "decode":
            more += '[decode]\npool = "pool"\nmax_sessions = 64\nkv_bytes = "512MiB"\n'
        elif self.has_journal:
            more += f'[journal]\ndir = "{self.folder / "journals" / name}"\n'
        port = self.ports[name]
        return write_config(self.folder, name, role, more, mesh=port, api=port, seeds=[self.ports["p0"]])

    def is_up(self, name: str) -> bool:
        return get(f"{self.url(name)}/v1/status") is not None

    def is_measured(self) -> bool:
        paths = [path for name in self.prefill for path in self.call(name, "paths")]
        proven = [path for path in paths if path["health"]["sample_count"] >= 3]
        return len(proven) == len(self.prefill) * len(self.decode)

    def start_load(self, sizes: Sizes, seconds: float, seed: int) -> "subprocess.Popen[str]":
        """Starts `seamctl load`, which ends by itself and prints its summary as JSON."""
        draw = random.Random(seed)
        rows = ["arrival_s,input_tokens,output_tokens"]
        arrival_s = 0.0
        while arrival_s < seconds:
            size = math.exp(draw.uniform(math.log(sizes.least), math.log(sizes.most)))
            rows.append(f"{arrival_s:.4f},{round(size / 1_000)},1")
            arrival_s += draw.expovariate(sizes.per_s)
        rows.append(f"{arrival_s:.4f},1,1")
        trace = self.folder / f"trace-{seed}.csv"
        trace.write_text("\n".join(rows) + "\n")
        command = [str(self.programs / "seamctl"), "load", "--json", f"--trace={trace}", f"--kv-scale={KV_SCALE}"]
        command += [f"--duration={seconds}s", f"--seed={seed}", *(f"--agent={self.url(name)}" for name in self.ports)]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)

    def findings(self) -> list[dict[str, Any]]:
        """Each finding of the mesh, together with its diagnosis."""
        overview = self.call("p0", "mesh")
        pairs = zip(overview["diagnoses"], overview["findings"], strict=True)
        return [diagnosis | finding for diagnosis, finding in pairs]

    def decisions(self) -> list[dict[str, Any]]:
        return [record for name in self.prefill for record in self.call(name, "decisions?limit=1000")]


def summary_of(load: "subprocess.Popen[str]") -> dict[str, Any]:
    summary: dict[str, Any] = json.loads(load.communicate()[0])
    return summary
