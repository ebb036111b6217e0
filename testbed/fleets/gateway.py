"""One `seam-agent` process."""

import asyncio
import contextlib
import os
import subprocess
from pathlib import Path

from clock import Clock

RESPONSE_TIMEOUT_S = 10


class Gateway:
    """Starts the process. Each number has its own ports and log."""

    def __init__(self, number: int, command: list[str], folder: Path, clock: Clock | None) -> None:
        self.api_port, self.port = 7980 + 10 * number, 7985 + 10 * number
        self.log = folder / (f"gateway-{number}.log" if number else "gateway.log")
        ports = [f"--port={self.port}", f"--set=api.bind=127.0.0.1:{self.api_port}"]
        command = ["setpriv", "--pdeathsig=KILL", *command, *ports]
        with self.log.open("w") as log:
            start = clock.start if clock else subprocess.Popen
            self.process = start(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    async def is_ready(self) -> bool:
        return await _get(self.port, "/readiness") is not None

    async def get(self, path: str) -> str:
        """Returns a page of the agent's API."""
        if (body := await _get(self.api_port, path)) is None:
            raise GatewayError(self, f"did not serve {path}")
        return body

    def cpu_s(self) -> float:
        """Also works after the process has exited, until it is reaped."""
        user, system = Path(f"/proc/{self.process.pid}/stat").read_text().split()[13:15]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class GatewayError(Exception):
    def __init__(self, gateway: Gateway, symptom: str) -> None:
        if (status := gateway.process.poll()) is not None:
            symptom = f"exited with status {status}"
        last_lines = gateway.log.read_text().splitlines()[-10:]
        super().__init__("\n".join([f"the gateway {symptom}; its log ends with:", *last_lines]))
        self.is_bad_usage = status == 2


async def _get(port: int, path: str) -> str | None:
    """Returns the body if the response has status 200."""
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with contextlib.closing(writer):
            writer.write(f"GET {path} HTTP/1.0\r\nhost: 127.0.0.1\r\n\r\n".encode())
            response = await asyncio.wait_for(reader.read(), RESPONSE_TIMEOUT_S)
    except (ConnectionError, TimeoutError):
        return None
    head, _, body = response.decode().partition("\r\n\r\n")
    return body if head.split()[1:2] == ["200"] else None
