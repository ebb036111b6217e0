"""The gateways under comparison. Each fronts the same engines for one round."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster import Cluster
from lib.loopback import HOST, free_ports, get
from lib.processes import Process, stop_all, wait_until

POLICIES = ["cache_aware", "round_robin", "power_of_two"]
ROUTER_STARTS_S = 120


@contextmanager
def seam(cluster: Cluster, without: str | None, more: str = "") -> Iterator[str]:
    """Yields the gateway URL of fresh agents, with no state from earlier rounds."""
    agents = cluster.start_agents(without, more=more)
    yield cluster.gateway
    stop_all(agents)


@contextmanager
def router(cluster: Cluster, policy: str) -> Iterator[str]:
    """The URL of a vllm-router with its defaults."""
    port, metrics = free_ports(2)
    command: list[str | Path] = [
        cluster.installed / "bin" / "vllm-router",
        "--policy", policy, "--log-level", "warning",
        "--host", HOST, "--port", str(port),
        "--prometheus-host", HOST, "--prometheus-port", str(metrics),
    ]  # fmt: skip
    if cluster.decode:
        command.append("--vllm-pd-disaggregation")
        for engine in cluster.engines.values():
            command += [f"--{engine.role}", engine.url]
    else:
        command += ["--worker-urls", *(it.url for it in cluster.engines.values())]
    process = Process("vllm-router", command, cluster.state / f"{policy}.log")
    cluster.processes.append(process)
    url = f"http://{HOST}:{port}"
    wait_until(
        lambda: get(f"{url}/health") is not None,
        ROUTER_STARTS_S,
        "vllm-router can serve",
        [process],
    )
    yield url
    process.kill()
