"""The engines, agents and gateways of one run."""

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
from agents import LOCAL_BELOW_TOKENS, Gateway, Mesh, start_one_command
from engines import Engine, Role
from lib.loopback import HOST, free_ports, get
from lib.processes import Process, stop_all, wait_until

ROLES: dict[str, Role] = {
    "prefill-0": "prefill",
    "decode-0": "decode",
    "decode-1": "decode",
}
MOCKS: dict[str, Role] = {
    "prefill-0": "prefill",
    "prefill-1": "prefill",
    "decode-0": "decode",
    "decode-1": "decode",
}
ENGINE_STARTS_S = 600
AGENT_STARTS_S = 30
MAX_GATEWAYS = 3


class Cluster:
    def __init__(
        self,
        installed: Path,
        programs: Path,
        state: Path,
        mocks: dict[str, Role] | None,
    ) -> None:
        self.engines: dict[str, Engine] = {}
        self.processes: list[Process] = []
        """Every process started so far."""
        self.installed = installed
        self.state = state
        self._programs = programs
        self._roles = mocks or ROLES
        self._is_real = not mocks
        self.reporting: str | None = None
        """The engine that reports each KV fetch to its agent."""
        self.more: dict[Role, str] = {"prefill": "", "decode": ""}
        """Extra agent configuration, by role."""
        ports = iter(free_ports(2 * len(self._roles) + 2 * MAX_GATEWAYS))
        self._engine_ports = {name: next(ports) for name in self._roles}
        self._agent_ports = {name: next(ports) for name in self._roles}
        self._gateway_ports = list(zip(ports, ports, strict=True))

    @property
    def decode(self) -> list[Engine]:
        return [engine for engine in self.engines.values() if engine.role == "decode"]

    def start_engines(self) -> None:
        for engine in [self.start_engine(name) for name in self._roles]:
            self.wait_for(engine)

    def start_engine(self, name: str) -> Engine:
        """Starts an engine, or restarts it at the same address."""
        where = self._roles[name], self._engine_ports[name]
        agent = f"http://{HOST}:{self._agent_ports[name]}"
        if self._is_real:
            reports_to = agent if name == self.reporting else None
            engine = engines.start(name, *where, self.installed, self.state, reports_to)
        else:
            engine = engines.start_mock(name, *where, self._programs, self.state)
        self.engines[name] = engine
        self.processes.append(engine.process)
        return engine

    def wait_for(self, engine: Engine) -> float:
        """Waits until the engine is healthy, and returns the elapsed seconds."""
        what = f"{engine.name} is healthy"
        return wait_until(engine.healthy, ENGINE_STARTS_S, what, [engine.process])

    def start_agents(
        self, without: str | None = None, gateways: int = 1, more: str = ""
    ) -> list[Process]:
        """Starts a new mesh, with all engines except `without`. `more` has keys for `[gateway]`."""
        known = [engine for engine in self.engines.values() if engine.name != without]
        self._mesh = Mesh(self._programs, Path(tempfile.mkdtemp(dir=self.state)))
        self._agents = [
            self._mesh.start_beside(
                one, self._agent_ports[one.name], self.more[one.role]
            )
            for one in known
        ]
        self.gateways = [
            self._mesh.start_gateway(f"gateway-{at}", port, api, more)
            for at, (port, api) in enumerate(self._gateway_ports[:gateways])
        ]
        self.gateway = self.gateways[0].url
        agents = [*self._agents, *(gateway.agent for gateway in self.gateways)]
        started = [agent.process for agent in agents]
        self.processes += started
        wait_until(
            lambda: all(agent.has_joined() for agent in agents),
            AGENT_STARTS_S,
            "all agents have joined",
            started,
        )
        wait_until(
            lambda: all(one.engines_up() == len(known) for one in self.gateways),
            AGENT_STARTS_S,
            "the gateway knows every engine",
            started,
        )
        return started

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

    def decisions(self) -> list[object]:
        """Returns the latest decisions of each engine's agent."""
        texts = (get(f"{agent.url}/v1/decisions?limit=1000") for agent in self._agents)
        return [record for text in texts for record in json.loads(text or "[]")]

    def end(self) -> None:
        stop_all(self.processes)


@contextmanager
def running(
    installed: Path, programs: Path, mocks: dict[str, Role] | None = None
) -> Iterator[Cluster]:
    """Yields a cluster and cleans it up afterwards. A failure exits the program."""
    # Both signals stop all started processes.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="seam-engines-") as state:
        cluster = Cluster(installed, programs, Path(state), mocks)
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
