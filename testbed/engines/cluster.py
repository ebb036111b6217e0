"""Prefill and decode engines, an agent beside each, and the gateway."""

import json
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import SubprocessError

import openai

import engines
from agents import Mesh
from engines import Engine, Role
from loopback import HOST, free_ports, get
from processes import Started, end_all, wait_until

ROLES: dict[str, Role] = {
    "prefill-0": "prefill",
    "decode-0": "decode",
    "decode-1": "decode",
}
ENGINE_STARTS_S = 240
AGENT_STARTS_S = 30


class Cluster:
    def __init__(
        self,
        installed: Path,
        programs: Path,
        state: Path,
        stand_ins: dict[str, Role] | None,
    ) -> None:
        self.engines: dict[str, Engine] = {}
        self.processes: list[Started] = []
        """All that were ever started."""
        self.installed = installed
        self.state = state
        self._programs = programs
        self._roles = stand_ins or ROLES
        self._start = engines.start_stand_in if stand_ins else engines.start
        ports = free_ports(len(self._roles))
        self._engine_ports = dict(zip(self._roles, ports, strict=True))

    @property
    def decode(self) -> list[Engine]:
        return [engine for engine in self.engines.values() if engine.role == "decode"]

    def start_engines(self) -> None:
        for engine in [self.start_engine(name) for name in self._roles]:
            self.wait_for(engine)

    def start_engine(self, name: str) -> Engine:
        """Starts it, or starts it again at the same address."""
        port = self._engine_ports[name]
        engine = self._start(name, self._roles[name], port, self.installed, self.state)
        self.engines[name] = engine
        self.processes.append(engine.process)
        return engine

    def wait_for(self, engine: Engine) -> float:
        """Until it is healthy: how many seconds that took."""
        what = f"{engine.name} is healthy"
        return wait_until(engine.healthy, ENGINE_STARTS_S, what, [engine.process])

    def start_agents(self, without: str | None = None) -> list[Started]:
        """A new mesh, with all engines but that one."""
        known = [engine for engine in self.engines.values() if engine.name != without]
        port, *ports = free_ports(1 + 2 * (len(known) + 1))
        self.gateway = f"http://{HOST}:{port}"
        self._mesh = Mesh(self._programs, Path(tempfile.mkdtemp(dir=self.state)), ports)
        agents = [self._mesh.start_beside(engine) for engine in known]
        self._agents = list(agents)
        self._gateway_agent = self._mesh.start_gateway(port)
        agents.append(self._gateway_agent)
        started = [agent.process for agent in agents]
        self.processes += started
        wait_until(
            lambda: all(agent.has_joined() for agent in agents),
            AGENT_STARTS_S,
            "all agents have joined",
            started,
        )
        all_up = f'seam_gateway_engines{{state="up"}} {len(known)}'
        wait_until(
            lambda: all_up in (get(f"{self._gateway_agent.url}/metrics") or ""),
            AGENT_STARTS_S,
            "the gateway knows every engine",
            started,
        )
        return started

    def explain(self, request_id: str) -> str:
        return self._mesh.explain(request_id, self._gateway_agent)

    def decisions(self) -> list[object]:
        """The newest of each agent beside an engine."""
        said = (get(f"{agent.url}/v1/decisions?limit=1000") for agent in self._agents)
        return [record for text in said for record in json.loads(text or "[]")]

    def end(self) -> None:
        end_all(self.processes)


@contextmanager
def running(
    installed: Path, programs: Path, stand_ins: dict[str, Role] | None = None
) -> Iterator[Cluster]:
    """A cluster of which nothing is left afterwards. A failure ends the program."""
    # Both end all that was started.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="seam-engines-") as state:
        cluster = Cluster(installed, programs, Path(state), stand_ins)
        try:
            yield cluster
        except KeyboardInterrupt:
            sys.exit(130)
        except (RuntimeError, OSError, SubprocessError, openai.OpenAIError) as error:
            for process in cluster.processes:
                print(process.tail(), file=sys.stderr)
            print(f"FAILED: {error}", file=sys.stderr)
            sys.exit(1)
        finally:
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            cluster.end()
