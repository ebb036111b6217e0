"""Starts a gateway, and an agent on each host, by the commands of docs/mesh.md."""

import json
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from lib.loopback import get
from lib.processes import Process
from network import HEAD, Host
from observer import API


def start(programs: Path, hosts: Sequence[Host], flags: Sequence[str], logs: Path, stack: ExitStack) -> list[Process]:
    """`flags` go to the agents."""
    secret = subprocess.check_output([programs / "seamctl", "secret"], text=True).strip()
    member: list[str | Path] = ["env", f"SEAM_SECRET={secret}", programs / "seam-agent", "--seed", HEAD]
    commands = {"gateway": [*member, "--host", "0.0.0.0"]}
    for host in hosts:
        engine = ["--role", host.role, "--engine", "http://127.0.0.1:8000"]
        commands[f"{host.name}-agent"] = [*host.enter, *member, *engine, *flags]
    processes = []
    for name, command in commands.items():
        processes.append(Process(name, command, logs / f"{name}.log"))
        stack.callback(processes[-1].kill)
    return processes


def overview() -> dict[str, Any]:
    """What `seamctl status --all` shows."""
    return {"findings": [], "kv_network": {}} | dict(json.loads(get(f"{API}/v1/mesh") or "{}"))


def with_idle_rdma_ports(sysfs: Path, count: int) -> str:
    """Writes the sysfs tree of a host whose RDMA ports carry nothing. Returns the flag that makes an agent read it."""
    files = {"state": "4: ACTIVE", "link_layer": "InfiniBand", "rate": "400 Gb/sec", "counters/port_rcv_data": "0"}
    for number in range(count):
        port = sysfs / f"class/infiniband/mlx5_{number}/ports/1"
        (port / "counters").mkdir(parents=True)
        for name, text in files.items():
            (port / name).write_text(text)
    return f"--set=nics.sysfs={sysfs}"
