"""Starts seam-agent: as a mesh with one agent per engine, or as one command."""

import json
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from engines import Engine
from lib.agents import start_agent, write_config
from lib.loopback import HOST, call, free_ports, get, metric
from lib.processes import Process, wait_until

# Prompts are short so that a CPU computes them quickly, but must still be split.
LOCAL_BELOW_TOKENS = 64
# For tests that follow their requests in the engines' own counters, where output checks would count too.
NO_CHECKS = ("--set", "gateway.output_check=off")


@dataclass
class Agent:
    url: str
    process: Process

    def has_joined(self) -> bool:
        return get(f"{self.url}/readyz") is not None


@dataclass
class Gateway:
    """An agent that serves clients."""

    url: str
    agent: Agent
    programs: Path

    def metric(self, name: str, label: str = "") -> int:
        return int(metric(self.agent.url, name, label))

    def engines_up(self) -> int:
        return self.metric("seam_gateway_engines", 'state="up"')

    def is_idle(self) -> bool:
        return self.agent.has_joined() and not self.metric("seam_gateway_requests")

    def checks(self) -> Any:
        return call(f"{self.agent.url}/v1/checks")

    def wait_for_checks(self, seconds: float) -> None:
        wait_until(lambda: not self.checks()["is_pending"], seconds, "no output check is pending")

    def moves(self) -> dict[tuple[str, str], int]:
        """The moves of streams so far, by cause and result."""
        counts = {}
        for line in (get(f"{self.agent.url}/metrics") or "").splitlines():
            if line.startswith("seam_gateway_moves_total{"):
                labels = dict(re.findall(r'(\w+)="([^"]*)"', line))
                counts[labels["cause"], labels["result"]] = int(float(line.rsplit(" ", 1)[1]))
        return {key: count for key, count in sorted(counts.items()) if count}

    def engines(self) -> Any:
        return json.loads(self.seamctl("engines", "--json"))

    def engine(self, engine: Engine) -> Any:
        """The gateway's view of one engine."""
        [view] = (view for view in self.engines() if view["url"].rstrip("/") == engine.url)
        return view

    def explain(self, request_id: str) -> str:
        return self.seamctl("explain", request_id, "--verbose")

    def attempts(self, request_id: str) -> Any:
        [record] = json.loads(self.seamctl("explain", request_id, "--json"))["requests"]
        return record["tries"]

    def cuts(self, request_id: str) -> list[int]:
        """For each move of the request's stream, the output tokens before it."""
        return [it["moved_after_tokens"] for it in self.attempts(request_id) if "moved_after_tokens" in it]

    def seamctl(self, *arguments: str) -> str:
        done = subprocess.run(
            [self.programs / "seamctl", *arguments, "--agent", self.agent.url],
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
        )
        if done.returncode != 0 or not done.stdout.strip():
            output = done.stdout + done.stderr
            raise RuntimeError(f"seamctl {' '.join(arguments)} failed: {output}")
        return done.stdout.strip()


def start_one_command(programs: Path, state: Path, flags: list[str], local_below_tokens: int) -> Gateway:
    """Starts a gateway from flags alone, with no file and no other agents."""
    port, api = free_ports(2)
    command: list[str | Path] = [
        programs / "seam-agent", *flags,
        "--port", str(port), "--set", f"api.bind={HOST}:{api}",
        "--set", f"gateway.local_below_tokens={local_below_tokens}",
    ]  # fmt: skip
    process = Process("one-command gateway", command, state / f"gateway-{port}.log")
    agent = Agent(f"http://{HOST}:{api}", process)
    return Gateway(f"http://{HOST}:{port}", agent, programs)


class Mesh:
    """A mesh of agents."""

    def __init__(self, programs: Path, state: Path) -> None:
        self._programs = programs
        self._state = state
        self._seed = 0

    def start_beside(self, engine: Engine, api: int) -> Agent:
        tables = f'[engine]\nurl = "{engine.url}"\npriority = true'
        return self._start(engine.name, engine.role, api, tables)

    def start_gateway(self, name: str, port: int, api: int, more: str) -> Gateway:
        tables = f'[gateway]\nbind = "{HOST}:{port}"\n'
        tables += f"local_below_tokens = {LOCAL_BELOW_TOKENS}\n{more}"
        agent = self._start(name, "router", api, tables)
        return Gateway(f"http://{HOST}:{port}", agent, self._programs)

    def _start(self, name: str, role: str, api: int, tables: str) -> Agent:
        # The mesh uses UDP, so it can share the port number.
        self._seed = self._seed or api
        config = write_config(
            self._state, name, role, tables, mesh=api, api=api, seeds=[self._seed], size="local"
        )
        process = start_agent(self._programs, config, own_session=True)
        return Agent(f"http://{HOST}:{api}", process)
