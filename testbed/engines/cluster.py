"""The engines, agents and gateways of one run."""

import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import SubprocessError

import openai

import engines
from agents import LOCAL_BELOW_TOKENS, Gateway, Mesh, start_one_command
from engines import Engine, Role
from lib.loopback import HOST, free_port
from lib.processes import Process, stop_all, wait_until

ROLES: dict[str, Role] = {
    "prefill-0": "prefill",
    "decode-0": "decode",
    "decode-1": "decode",
}
ENGINE_STARTS_S = 600
AGENT_STARTS_S = 30


class Cluster:
    def __init__(self, installed: Path, programs: Path, state: Path) -> None:
        self.engines: dict[str, Engine] = {}
        self.processes: list[Process] = []
        """Every process started so far."""
        self.installed = installed
        self.state = state
        self._programs = programs
        self.reporting: str | None = None
        """The engine that reports each KV fetch to its agent."""
        self._engine_ports = {name: free_port() for name in ROLES}
        self._agent_ports = {name: free_port() for name in ROLES}

    @property
    def decode(self) -> list[Engine]:
        return [engine for engine in self.engines.values() if engine.role == "decode"]

    def start_engines(self) -> None:
        for engine in [self.start_engine(name) for name in ROLES]:
            self.wait_for(engine)

    def start_engine(self, name: str) -> Engine:
        """Starts an engine, or restarts it at the same address."""
        agent = f"http://{HOST}:{self._agent_ports[name]}" if name == self.reporting else None
        engine = engines.start(name, ROLES[name], self._engine_ports[name], self.installed, self.state, agent)
        self.engines[name] = engine
        self.processes.append(engine.process)
        return engine

    def wait_for(self, engine: Engine) -> float:
        """Waits until the engine is healthy, and returns the elapsed seconds."""
        what = f"{engine.name} is healthy"
        return wait_until(engine.healthy, ENGINE_STARTS_S, what, [engine.process])

    def start_agents(self, more: str) -> Gateway:
        """Starts a mesh of a gateway and an agent beside each engine. `more` has keys for `[gateway]`."""
        mesh = Mesh(self._programs, Path(tempfile.mkdtemp(dir=self.state)))
        agents = [mesh.start_beside(engine, self._agent_ports[name]) for name, engine in self.engines.items()]
        gateway = mesh.start_gateway("gateway-0", free_port(), free_port(), more)
        agents.append(gateway.agent)
        started = [agent.process for agent in agents]
        self.processes += started
        wait_until(
            lambda: all(agent.has_joined() for agent in agents),
            AGENT_STARTS_S,
            "all agents have joined",
            started,
        )
        wait_until(
            lambda: gateway.engines_up() == len(self.engines),
            AGENT_STARTS_S,
            "the gateway knows every engine",
            started,
        )
        return gateway

    def start_one_command(
        self, served: list[Engine], *more: str, local_below_tokens: int = LOCAL_BELOW_TOKENS
    ) -> Gateway:
        """Starts a gateway that watches these engines itself, and waits for it."""
        flags = list(more)
        for engine in served:
            flag = "--worker-urls" if engine.role == "both" else f"--{engine.role}"
            flags += [flag, engine.url]
            if engine.bootstrap_port:
                flags.append(str(engine.bootstrap_port))
        gateway = start_one_command(self._programs, self.state, flags, local_below_tokens)
        self.processes.append(gateway.agent.process)
        wait_until(
            lambda: gateway.engines_up() == len(served),
            AGENT_STARTS_S,
            "the one-command gateway reports every engine as up",
            [gateway.agent.process],
        )
        return gateway

    def end(self) -> None:
        stop_all(self.processes)


@contextmanager
def running(installed: Path, programs: Path) -> Iterator[Cluster]:
    """Yields a cluster and cleans it up afterwards. A failure exits the program."""
    # Both signals stop all started processes.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="seam-engines-") as state:
        cluster = Cluster(installed, programs, Path(state))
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
