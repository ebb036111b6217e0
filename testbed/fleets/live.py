"""Plays a load through the real `seam-agent`."""

import asyncio
import contextlib
import gc
import json
import os
import re
import subprocess
import time
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from clock import Clock, Loop
from findings import Poll
from fleet import TICK_S, Fleet
from gateway import Gateway, GatewayError
from load import DRAIN_S, Request
from mesh import Mesh, require_joined
from server import CHAT, MODEL, Connection, Json

STARTUP_S = 6
READY_TIMEOUT_S = 20
# A run in overtime ends after this many polls without a finding about a path.
QUIET_POLLS = 5


@dataclass
class Run:
    fleet: Fleet
    programs: Path
    folder: Path
    """Takes the gateways' logs, and their status and metrics."""
    scratch: Path
    clock: Clock | None
    """Without it, the run takes real time."""
    overtime_s: int = 0
    """How much longer the load may go on while a finding about a path remains."""
    load_ends_at: int = field(init=False)
    names: dict[str, str] = field(default_factory=dict)
    """Our name for each of the gateway's engines."""
    findings: list[Poll] = field(default_factory=list)
    """The findings of `seamctl status --all` on each serving gateway, once a second."""
    gateways: list[Gateway] = field(default_factory=list)
    serving: list[Gateway] = field(default_factory=list)
    """The gateways that take turns at new requests."""
    mesh: Mesh | None = None

    def play(self, requests: list[Request], flags: list[str]) -> Json:
        with asyncio.Runner(loop_factory=partial(Loop, self.clock) if self.clock else None) as runner:
            return runner.run(self._play(requests, flags))

    async def _play(self, requests: list[Request], flags: list[str]) -> Json:
        scenario = self.fleet.scenario
        if scenario.decode_sessions:
            ranks_per_url = 1 if scenario.url_per_rank else scenario.ranks
            flags = [f"--set=decode.max_sessions={scenario.decode_sessions * ranks_per_url}", *flags]
        if scenario.ttft_target_s:
            target = f"ttft_target='{round(1e3 * scenario.ttft_target_s)}ms'"
            flags = [f"--set=policy.workloads=[{{name='interactive', {target}}}]", *flags]
        flags = [*await self._listen(), *flags]
        if scenario.gateways > 1:
            self.mesh = Mesh(self.programs, self.scratch)
        # A collection would pause all engines at once.
        gc.disable()
        try:
            self.serving = [self._start(flags) for _ in range(scenario.gateways)]
            lags, figures, _, _ = await asyncio.gather(
                self._drive(deque(requests)), self._measure(), self._watch(), self._restart(flags)
            )
        finally:
            self.fleet.is_stopped = True
            for gateway in self.gateways:
                gateway.kill()
        return figures | {"lag_ms": [round(1e3 * lags[at]) for at in (-len(lags) // 100, -1)]}

    def _start(self, flags: list[str]) -> Gateway:
        number = len(self.gateways)
        command = [str(self.programs / "seam-agent"), f"--set=node.data_dir={self.scratch}/data-{number}", *flags]
        if self.mesh:
            command += self.mesh.flags(number)
        self.gateways.append(Gateway(number, command, self.folder, self.clock))
        return self.gateways[-1]

    async def _restart(self, flags: list[str]) -> None:
        """A rolling update: once the new gateway is ready it takes the place of the first, which gets SIGTERM."""
        if (at := self.fleet.scenario.restart_at) is None:
            return
        await self._until(at)
        old, new = self.serving[0], self._start(flags)
        while not await new.is_ready():
            if self.fleet.is_stopped or self.fleet.now > at + READY_TIMEOUT_S:
                raise GatewayError(new, "did not become ready")
            await asyncio.sleep(0.1)
        self.serving[0] = new
        old.process.terminate()

    async def _listen(self) -> list[str]:
        flags, entries, is_split = [], [], self.fleet.scenario.url_per_rank
        for host, engine in enumerate(self.fleet.engines, 1):
            for ranks in [[rank] for rank in engine.ranks] if is_split else [engine.ranks]:
                first, address, port = ranks[0], f"127.0.1.{host}", 8000 + ranks[0].number
                await asyncio.get_running_loop().create_server(partial(Connection, self.fleet, ranks), address, port)
                self.names[f"{address}-{port}"] = first.name if is_split else first.engine
                role, url = "prefill" if first in self.fleet.prefills else "decode", f"http://{address}:{port}"
                flags += [f"--{role}", url]
                entries.append(f'{{url="{url}", role="{role}", rack="{first.rack}"}}')
        return [f"--set=engines=[{', '.join(entries)}]"] if self.fleet.scenario.has_rack_labels else flags

    async def _drive(self, due: deque[Request]) -> list[float]:
        """Returns how late the ticks were, in rising order."""
        fleet, clients, lags = self.fleet, set[asyncio.Task[None]](), []
        now = asyncio.get_running_loop().time
        zero, self.load_ends_at = now() - fleet.now, sum(fleet.scenario.seconds[1:])
        latest_end = self.load_ends_at + self.overtime_s
        while fleet.now < self.load_ends_at + 1 + (DRAIN_S if clients else 0):
            await asyncio.sleep(zero + fleet.now + TICK_S - now())
            fleet.tick()
            lags.append(now() - zero - fleet.now)
            if self.load_ends_at <= fleet.now < latest_end:
                if any(poll.path_findings() for poll in self.findings[-QUIET_POLLS:]):
                    self.load_ends_at += 1
                else:
                    latest_end = self.load_ends_at
            while due and due[0].at <= min(fleet.now, self.load_ends_at):
                clients.add(client := asyncio.create_task(self._send(due.popleft())))
                client.add_done_callback(clients.discard)
        fleet.is_stopped = True
        return sorted(lags[round(STARTUP_S / TICK_S) :])

    async def _send(self, request: Request) -> None:
        messages = [{"role": "user", "content": turn} for turn in request.turns]
        limit, workload = self.fleet.scenario.output_tokens, "interactive" if request.is_strict else "batch"
        body = json.dumps({"model": MODEL, "messages": messages, "max_tokens": limit, "stream": True})
        head = f"POST {CHAT} HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: close\r\ncontent-type: application/json\r\n"
        head += f"x-seam-workload: {workload}\r\nx-request-id: r{request.number}\r\ncontent-length: {len(body)}\r\n\r\n"
        gateway = self.serving[request.number % len(self.serving)]
        # A request without `done_at` counts as failed.
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            reader, writer = await asyncio.open_connection("127.0.0.1", gateway.port)
            with contextlib.closing(writer):
                writer.write((head + body).encode())
                await reader.readuntil(b'"content"')
                request.first_at = self.fleet.now
                if b'"length"' in await reader.read():
                    request.done_at = self.fleet.now

    async def _until(self, at: float) -> None:
        while self.fleet.now < at:
            await asyncio.sleep(max(TICK_S, at - self.fleet.now))

    def _renamed(self, text: str) -> str:
        return re.sub(r"127\.0\.1\.\d+-\d+", lambda found: self.names[found[0]], text)

    async def _watch(self) -> None:
        await self._until(-self.fleet.scenario.seconds[0])
        if self.mesh:
            await require_joined(self.serving)
        while not self.fleet.is_stopped:
            texts = [await self._findings_of(gateway) for gateway in self.serving]
            self.findings.append(Poll(self.fleet.now, texts))
            await asyncio.sleep(1)

    async def _findings_of(self, gateway: Gateway) -> list[str]:
        found = json.loads(await gateway.get("/v1/mesh"))["findings"]
        return [self._renamed(finding["text"]) for finding in found]

    async def _measure(self) -> Json:
        """Takes the CPU time during the fault, and keeps the first gateway's status and metrics near its end."""

        def cpu_s() -> tuple[float, float]:
            return sum(gateway.cpu_s() for gateway in self.gateways), time.process_time()

        await self._until(0)
        before, seconds = cpu_s(), self.fleet.scenario.seconds[1] - 1
        await self._until(seconds)
        gateway, harness = (round(100 * (new - old) / seconds, 1) for old, new in zip(before, cpu_s()))
        first = self.serving[0]
        command = [str(self.programs / "seamctl"), "--agent", f"http://127.0.0.1:{first.api_port}", "status"]
        with self.clock.held() if self.clock else contextlib.nullcontext():
            status = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        (self.folder / "status.txt").write_text(self._renamed(status.stdout + status.stderr))
        (self.folder / "metrics.txt").write_text(self._renamed(await first.get("/metrics")))
        return {"gateway_cpu_pct": gateway, "harness_cpu_pct": harness, "loadavg": round(os.getloadavg()[0], 1)}
