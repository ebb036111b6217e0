"""Agents of Seam: one beside each engine, and one that is the gateway."""

import subprocess
from dataclasses import dataclass
from pathlib import Path

from engines import Engine
from loopback import HOST, get
from processes import Started

CONFIG = """\
[node]
name = "{name}"
roles = ["{role}"]
data_dir = "{state}/{name}"

[mesh]
bind = "{host}:{mesh}"
seeds = ["{host}:{seed}"]
size = "local"

[tls]
dev = true
dev_dir = "{state}/ca"

[api]
bind = "{host}:{api}"

{own}
"""


@dataclass
class Agent:
    url: str
    process: Started

    def has_joined(self) -> bool:
        return get(f"{self.url}/readyz") is not None


class Mesh:
    """Agents that know each other."""

    def __init__(self, programs: Path, state: Path) -> None:
        self._programs = programs
        self._state = state
        self._seed = 0

    def start_beside(self, engine: Engine, api: int, more: str) -> Agent:
        own = f'[engine]\nurl = "{engine.url}"\npriority = true\n{more}'
        return self._start(engine.name, engine.role, api, own)

    def start_gateway(self, name: str, port: int, api: int) -> Agent:
        return self._start(name, "router", api, f'[gateway]\nbind = "{HOST}:{port}"')

    def _start(self, name: str, role: str, api: int, own: str) -> Agent:
        # The mesh speaks UDP, so the same number will do.
        self._seed = self._seed or api
        places = {"mesh": api, "api": api, "seed": self._seed}
        config = self._state / f"{name}.toml"
        config.write_text(
            CONFIG.format(
                name=name, role=role, own=own, state=self._state, host=HOST, **places
            )
        )
        command: list[str | Path] = [self._programs / "seam-agent", "--config", config]
        process = Started(f"agent of {name}", command, self._state / f"{name}.log")
        return Agent(f"http://{HOST}:{places['api']}", process)

    def explain(self, request_id: str, agent: Agent) -> str:
        """What is known of a request, in words."""
        seamctl = self._programs / "seamctl"
        done = subprocess.run(
            [seamctl, "explain", "--agent", agent.url, request_id],
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
        )
        if done.returncode != 0 or not done.stdout.strip():
            said = done.stdout + done.stderr
            raise RuntimeError(f"seamctl explain {request_id} failed: {said}")
        return done.stdout.strip()
