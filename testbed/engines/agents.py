"""Starts seam-agent: as a mesh with one agent per engine, or as one command."""

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from engines import Engine
from lib.agents import start_agent, write_config
from lib.loopback import HOST, free_ports, get, metric
from lib.processes import Process

# Prompts are short so that a CPU computes them quickly, but must still be split.
LOCAL_BELOW_TOKENS = 64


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

    def engines(self) -> Any:
        return json.loads(self._seamctl("engines", "--json"))

    def explain(self, request_id: str) -> str:
        return self._seamctl("explain", request_id)

    def decode_engine(self, request_id: str) -> str:
        """The name of the engine that the last attempt's response came from."""
        [record] = json.loads(self._seamctl("explain", request_id, "--json"))[
            "requests"
        ]
        return str(record["tries"][-1]["decode"])

    def _seamctl(self, *arguments: str) -> str:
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


def start_one_command(programs: Path, state: Path, flags: list[str]) -> Gateway:
    """Starts a gateway from flags alone, with no file and no other agents."""
    port, api = free_ports(2)
    command: list[str | Path] = [
        programs / "seam-agent", *flags,
        "--port", str(port), "--set", f"api.bind={HOST}:{api}",
        "--set", f"gateway.local_below_tokens={LOCAL_BELOW_TOKENS}",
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

    def start_beside(self, engine: Engine, api: int, more: str) -> Agent:
        tables = f'[engine]\nurl = "{engine.url}"\npriority = true\n{more}'
        return self._start(engine.name, engine.role, api, tables)

    def start_gateway(self, name: str, port: int, api: int) -> Gateway:
        tables = f'[gateway]\nbind = "{HOST}:{port}"\n'
        tables += f"local_below_tokens = {LOCAL_BELOW_TOKENS}"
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
