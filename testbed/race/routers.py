"""How each router is started, and how an engine is added to it while it runs."""

from pathlib import Path

from lib.agents import write_config
from processes import Processes, call
from shapes import MAX_SEQS, MODEL, Engine, Shape

PORT = 30000
MESH_PORT = 10000


class Router:
    # The protocol that its engines speak.
    engine_kind = "vllm"

    def __init__(self, program: Path, flags: list[str], shape: Shape, processes: Processes) -> None:
        self.program, self.flags, self.shape, self.processes = str(program), flags, shape, processes

    def start(self) -> None:
        raise NotImplementedError

    def add(self, engine: Engine) -> None:
        call(PORT, "POST", "/workers", {"url": engine.url})

    def engine_flags(self) -> list[str]:
        if not self.shape.prefill:
            return ["--worker-urls", *(engine.url for engine in self.shape.engines())]
        flags = []
        for engine in self.shape.engines():
            has_bootstrap_port = engine.role == "prefill" and self.engine_kind == "sglang"
            flags += [f"--{engine.role}", engine.url, *([str(engine.port)] if has_bootstrap_port else [])]
        return flags


class Seam(Router):
    """The one command with its defaults."""

    def start(self) -> None:
        changes = ["--allow-worker-changes"] if self.shape.added_engines() else []
        self.processes.start("router", [self.program, "--port", str(PORT), *changes, *self.engine_flags()])


class SeamAgents(Router):
    """A gateway that learns of the engines from an agent beside each."""

    def start(self) -> None:
        self.start_agent("router", "router", MESH_PORT, f"[gateway]\nbind = '127.0.0.1:{PORT}'")
        # The first agent creates the development CA.
        self.processes.wait_for_port(PORT)
        for engine in self.shape.engines():
            self.add(engine)

    def add(self, engine: Engine) -> None:
        role, tables = "prefill", f"[engine]\nurl = '{engine.url}'"
        if engine.role != "prefill":
            role = "decode"
            tables += f"\n[decode]\npool = 'a'\nmax_sessions = {MAX_SEQS * self.shape.ranks}"
        self.start_agent(f"agent-{engine.name}", role, MESH_PORT + engine.port, tables)

    def start_agent(self, name: str, role: str, port: int, tables: str) -> None:
        # On loopback, bulk probes would measure nothing but the CPU that they take.
        tables += "\n[probe]\nbulk = '0B'"
        config = write_config(self.processes.folder, name, role, tables, mesh=port, api=port, seeds=[MESH_PORT])
        self.processes.start(name, [self.program, "--config", str(config)])


class OtherRouter(Router):
    """The three routers share an ancestor, and most of their flags."""

    def launch(self, *arguments: str) -> None:
        common = f"--host 127.0.0.1 --port {PORT} --prometheus-host 127.0.0.1 --prometheus-port 29000"
        common += " --worker-startup-check-interval 1 --log-level error"
        # A model name that is also a folder keeps a router from trying to download a tokenizer.
        (self.processes.folder / MODEL).mkdir()
        self.processes.start("router", [self.program, *arguments, *common.split(), *self.flags], HF_HUB_OFFLINE="1")


class VllmRouter(OtherRouter):
    def start(self) -> None:
        mode = ["--vllm-pd-disaggregation"] if self.shape.prefill else []
        self.launch(*mode, *self.engine_flags(), "--intra-node-data-parallel-size", str(self.shape.ranks))


class SglangRouter(OtherRouter):
    """It speaks only SGLang's P/D protocol. With that, 0.3.2's --dp-aware takes the rank for the host."""

    engine_kind = "sglang"

    def start(self) -> None:
        self.launch("launch", *(["--pd-disaggregation"] if self.shape.prefill else []), *self.engine_flags())


class Smg(OtherRouter):
    """It moves KV only for engines that are registered with their connector. 1.13.0 skips --dp-aware for vLLM."""

    def start(self) -> None:
        mode = ["--pd-disaggregation"] if self.shape.prefill else []
        self.launch("launch", *mode, "--disable-tokenizer-autoload", "--load-monitor-interval", "1", "--enable-igw")
        self.processes.wait_for_port(PORT)
        for engine in self.shape.engines():
            self.add(engine)

    def add(self, engine: Engine) -> None:
        worker = {"url": engine.url, "runtime_type": "vllm", "worker_type": "regular"}
        if engine.role != "both":
            worker |= {"worker_type": engine.role, "kv_connector": "NixlConnector"}
        call(PORT, "POST", "/workers", worker)


KINDS: dict[str, type[Router]] = {
    "seam": Seam,
    "seam-agents": SeamAgents,
    "vllm-router": VllmRouter,
    "smg": Smg,
    "sglang-router": SglangRouter,
}
