"""A mesh with a gateway, and a set of simultaneous faults to inject into it."""

import json
import signal
import sys
import time
import urllib.request
from typing import Any

from lib.agents import Mesh, programs_dir
from lib.loopback import free_port, open_url
from lib.processes import until

PREFILL = ["prefill-0", "prefill-1", "prefill-2"]
DECODE = ["decode-0", "decode-1", "decode-2", "decode-3", "decode-4"]
SLOW, DEAD, RECOVERING, DRAINED = DECODE[1:]
SLOW_NIC = "mlx5_3"
TOKEN = "a-token-for-tests"
RAIL = """
    [probe]
    interval = "200ms"
    [[rails]]
    name = "r0"
    backend = "mock"
    bind = "127.0.0.1:0"
    """


class Incident(Mesh):
    """The test mesh. Only the agent `guarded` requires a token."""

    def __init__(self) -> None:
        super().__init__([*PREFILL, *DECODE, "gateway", "guarded"])
        self.gateway = f"127.0.0.1:{free_port()}"

    def begin(self) -> None:
        """Starts all agents, without faults."""
        for name in PREFILL + DECODE:
            self.configure_sidecar(name, self.start_engine(name.split("-")[0], ranks=4 if name in DECODE else 1, time_scale=1))
        # Without engine reports, a host stays in recovery for as long as its leases could last.
        no_engine = '[transfer]\nmover = "engine"\nlease_ttl = "10m"'
        capacity = '[decode]\npool = "default"\nmax_sessions = 8\nkv_bytes = "1GiB"'
        self.configure(RECOVERING, "decode", f"{no_engine}\n{capacity}{RAIL}")
        self.configure("gateway", "router", f'[gateway]\nbind = "{self.gateway}"')
        (self.state / "token").write_text(TOKEN)
        self.configure("guarded", "router", f'token_file = "{self.state}/token"')
        for name in self.api:
            self.start(programs_dir(), name)
        until("all agents are ready", lambda: self.conditions() == ["ready"] * len(self.api))

    def configure_sidecar(self, name: str, url: str) -> None:
        for number in range(4):
            self.set_nic(name, f"mlx5_{number}", state="4: ACTIVE", link_layer="InfiniBand", rate="400 Gb/sec (4X NDR)")
        nics = f'[nics]\nsysfs = "{self.state}/sys-{name}"'
        self.configure(name, name.split("-")[0], f'[engine]\nurl = "{url}"\n{nics}{RAIL}')

    def set_nic(self, host: str, nic: str, **files: str) -> None:
        """Writes the files of a port into the host's mock of sysfs."""
        port = self.state / f"sys-{host}/class/infiniband/{nic}/ports/1"
        port.mkdir(parents=True, exist_ok=True)
        for file, content in files.items():
            (port / file).write_text(content)

    def slow_down_nic(self) -> None:
        self.set_nic(SLOW, SLOW_NIC, rate="100 Gb/sec (1X NDR)")

    def overview(self) -> Any:
        return self.call("gateway", "GET", "mesh")

    def conditions(self) -> list[str]:
        return [host["condition"] for host in self.overview()["hosts"]]

    def request(self, name: str, repeats: int = 200) -> None:
        body = {"model": "tiny", "prompt": "a system prompt " * 70 + f"{name} a prompt " * repeats, "stream": True}
        headers = {"content-type": "application/json", "x-request-id": name}
        url = f"http://{self.gateway}/v1/completions"
        request = urllib.request.Request(url, json.dumps(body).encode(), headers)
        with open_url(request, timeout=30) as answer:
            answer.read()

    def inject_faults(self) -> None:
        """Injects the faults: a host with bad paths from all peers, a dead engine, a killed agent, a drained host."""
        others = [name for name in DECODE if name != RECOVERING]
        route = {"workload": "batch", "kv_bytes": 4096, "exclude": others}
        until(
            f"{RECOVERING} grants a lease",
            lambda: self.call(PREFILL[0], "POST", "route", route)["lease"],
        )
        self.stop(RECOVERING, signal.SIGKILL)
        self.start(programs_dir(), RECOVERING)
        self.stop(DEAD)
        self.configure_sidecar(DEAD, f"http://127.0.0.1:{free_port()}")
        self.start(programs_dir(), DEAD)
        faults = {"rail": "r0", "mode": "clean", "base_ms": 25, "peers": [SLOW]}
        for name in PREFILL:
            self.call(name, "PUT", "faults", faults)
        drain = {"action": "drain", "host": DRAINED, "ttl": "1h", "reason": "new fans"}
        self.call("gateway", "POST", "orders", drain)
        wanted = ["ready", "ready", "engine_down", "recovering", "empty"]
        until("the console shows every fault", lambda: self.conditions()[:5] == wanted)


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with Incident() as incident:
        incident.begin()
        incident.inject_faults()
        incident.slow_down_nic()
        print(*(f"{name}: {url}" for name, url in incident.api.items()), sep="\n")
        print(f"guarded needs the token {TOKEN}; requests are request-1, request-2, …")
        sys.stdout.flush()
        try:
            for number in range(1, 3_600):
                incident.request(f"request-{number}")
                time.sleep(1)
        except KeyboardInterrupt:
            pass


if __name__ == "__main__":
    main()
