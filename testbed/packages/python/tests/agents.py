"""Real agents on 127.0.0.1, each on ports that the system chooses.

The programs are those in SEAM_BIN, or else on the PATH.
"""

import json
import os
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Literal

TOKEN = "a-token-for-tests-alone"
# Only turns a hung test into a failure that says what it was waiting for.
PATIENCE_S = 60

CONFIG = """\
[node]
name = "{name}"
roles = ["{role}"]
data_dir = "{folder}/{name}"

[mesh]
bind = "127.0.0.1:0"
seeds = {seeds}

[tls]
dev = true
dev_dir = "{folder}/ca"

[[rails]]
name = "rail0"
bind = "127.0.0.1:0"

[probe]
interval = "100ms"
bulk = "0B"

[transfer]
mover = "engine"
lease_ttl = "1h"

# A class that is admitted however busy this machine is.
[[policy.workloads]]
name = "any"
criticality = 0.0
latency_sla = "1m"
jitter_tolerance = 1.0
on_no_admissible = "least_bad"

[api]
bind = "127.0.0.1:0"
socket = "{folder}/{name}.sock"
token_file = "{folder}/token"
{more}
"""

DECODE = """
[decode]
pool = "pool-a"
max_sessions = 64
kv_bytes = "1GiB"
engine.kind = "static"
"""


class Agent:
    """A running agent. `api` holds extra keys for its `[api]` table."""

    def __init__(
        self,
        folder: Path,
        role: Literal["prefill", "decode"],
        seed: "Agent | None" = None,
        api: str = "",
    ) -> None:
        self.name = f"{role}-0"
        self.socket = f"unix://{folder}/{self.name}.sock"
        self.token_file = folder / "token"
        self.token_file.write_text(f"{TOKEN}\n")
        config = folder / f"{self.name}.toml"
        config.write_text(
            CONFIG.format(
                name=self.name,
                role=role,
                folder=folder,
                seeds=json.dumps([seed.mesh_address()] if seed else []),
                more=api + (DECODE if role == "decode" else ""),
            )
        )
        self._process = subprocess.Popen(
            [program("seam-agent"), "--config", config, "--log-format", "json"],
            env=os.environ | {"RUST_LOG": "info"},
            stderr=subprocess.PIPE,
            text=True,
        )
        self._log: deque[str] = deque(maxlen=20)
        self._has_spoken = threading.Event()
        self.address = ""
        self._reader = threading.Thread(target=self._read_log)
        self._reader.start()
        self._has_spoken.wait(PATIENCE_S)
        if not self.address:
            self.kill()
            raise RuntimeError(f"{self.name} has not started:\n{''.join(self._log)}")
        self.url = f"http://{self.address}"

    def mesh_address(self) -> str:
        access = ["--agent", self.socket, "--token-file", str(self.token_file)]
        return str(json.loads(seamctl("status", "--json", *access))["mesh_addr"])

    def shut_down(self) -> None:
        self._process.terminate()
        self._process.wait()

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        self._reader.join()

    def _read_log(self) -> None:
        assert self._process.stderr
        with self._process.stderr as log:
            for line in log:
                self._log.append(line)
                if "the agent runs" in line:
                    self.address = json.loads(line)["fields"]["api"]
                    self._has_spoken.set()
        self._has_spoken.set()


def program(name: str) -> str:
    return os.path.join(os.environ.get("SEAM_BIN", ""), name)


def seamctl(*arguments: str | Path) -> str:
    return subprocess.check_output([program("seamctl"), *arguments], text=True)


def wait_until(holds: Callable[[], object], what: str) -> None:
    end = time.monotonic() + PATIENCE_S
    while not holds():
        if time.monotonic() > end:
            raise TimeoutError(f"still waiting until {what}")
        time.sleep(0.05)
