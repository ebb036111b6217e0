"""The two routers, each in front of its own mock engines."""

import asyncio
import itertools
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from dataclasses import dataclass
from urllib.parse import quote

from incident import Incident, Period, Request, SetupError
from lib.loopback import HOST
from mocks import Mock
from rig import Rig
from wire import control

TENANT_HEADER = "x-tenant"
SETTINGS = {
    "no_retries": ["gateway.retries=0", "gateway.resume=off"],
    "max_sessions": ["decode.max_sessions={sessions}"],
    "reserve": ["gateway.reserve.interactive=0.3"],
    "stuck_after": ["engine.stuck_after=30s"],
    "always_split": ["gateway.local=false"],
    "engine_queue": ["gateway.queue=engine"],
}
HAPROXY_CONFIG = """
global
    nbthread 1
    maxconn {connections}
    # Only a request that fits in one buffer can be retried.
    tune.bufsize {buffer_bytes}
    stats socket ipv4@{host}:{admin_port} level admin
defaults
    mode http
    balance roundrobin
    retries {retries}
    retry-on all-retryable-errors
    option redispatch 1
    option http-buffer-request
    option abortonclose
    timeout connect 5s
    timeout client 1h
    timeout server 1h
"""
HAPROXY_POOL = """
frontend pool-{pool}
    bind {host}:{port}
    http-request return status 200 if {{ path /listening }}
    # Without a healthy engine, try all of them, as Envoy's panic mode does.
    use_backend panic-{pool} if {{ nbsrv(checked-{pool}) eq 0 }}
    default_backend checked-{pool}
backend checked-{pool}
    option httpchk GET {health}
    default-server check inter 1s fall 2 rise 2 observe layer7 error-limit 5 on-error mark-down
{servers}
backend panic-{pool}
{servers}
"""


class Front(ABC):
    def __init__(self, rig: Rig, incident: Incident) -> None:
        self.rig, self.incident = rig, incident
        pools = enumerate(incident.pools)
        self.mocks = [Mock(rig, incident, at, number) for at, pool in pools for number in range(pool.engines)]

    @abstractmethod
    async def start(self) -> None:
        """Returns once the router is ready. The engines are running by then."""

    @abstractmethod
    def pick_port(self, request: Request) -> int: ...

    @abstractmethod
    async def set_listed(self, mock: Mock, is_listed: bool) -> None: ...

    def events(self) -> list[Coroutine[None, None, None]]:
        """All that happens beside the traffic."""
        return [event for mock in self.mocks for event in (mock.play_faults(), self._play_listing(mock))]

    async def _play_listing(self, mock: Mock) -> None:
        is_listed = True
        for time_s in mock.change_times():
            if mock.has("unlisted", time_s) == is_listed:
                await self.rig.sleep_until(time_s)
                is_listed = not is_listed
                await self.set_listed(mock, is_listed)


class Haproxy(Front):
    def __init__(self, rig: Rig, incident: Incident) -> None:
        super().__init__(rig, incident)
        self._admin_port = next(rig.ports)
        self._ports = [next(rig.ports) for _ in incident.pools]

    async def start(self) -> None:
        text = HAPROXY_CONFIG.format(
            host=HOST,
            admin_port=self._admin_port,
            connections=len(self.incident.requests) + 10,
            buffer_bytes=16384 + 4 * max(request.prompt for request in self.incident.requests),
            retries=0 if "no_retries" in self.incident.settings else 3,
        )
        for at, pool in enumerate(self.incident.pools):
            servers = "\n".join(f"    server e{it.port} {HOST}:{it.port}" for it in self.mocks if it.pool_number == at)
            health = "/ready" if pool.server == "sglang" else "/health"
            text += HAPROXY_POOL.format(pool=at, host=HOST, port=self._ports[at], health=health, servers=servers)
        config = self.rig.folder / "haproxy.cfg"
        config.write_text(text)
        process = self.rig.start("haproxy", ["haproxy", "-db", "-f", config])
        await self.rig.wait_until_ready(process, self._ports[0], "/listening")

    def events(self) -> list[Coroutine[None, None, None]]:
        return [*super().events(), self.rig.probe_lag(self._ports[0], "/listening")]

    def pick_port(self, request: Request) -> int:
        return self._ports[request.pool]

    async def set_listed(self, mock: Mock, is_listed: bool) -> None:
        verb = "enable" if is_listed else "disable"
        command = ";".join(f"{verb} server {name}-{mock.pool_number}/e{mock.port}" for name in ("checked", "panic"))
        reader, writer = await asyncio.open_connection(HOST, self._admin_port)
        try:
            writer.write(f"{command}\n".encode())
            if error := (await reader.read()).strip():
                raise SetupError(f"HAProxy rejected `{command}`: {error.decode()}")
        finally:
            writer.close()


@dataclass(frozen=True)
class Gateway:
    period: Period
    port: int
    api_port: int
    """Also the mesh's port, which is UDP."""


class Seam(Front):
    """Clients take turns among the gateways. One that has left gets no more requests, and finishes those it has."""

    def __init__(self, rig: Rig, incident: Incident) -> None:
        super().__init__(rig, incident)
        self._gateways = [Gateway(period, next(rig.ports), next(rig.ports)) for period in incident.gateways]
        self._ready: list[Gateway] = []
        self._listed = list(self.mocks)
        # Keeps a starting gateway from missing a change of the list.
        self._listing = asyncio.Lock()
        self._turns = itertools.count()
        self._secret = rig.folder / "mesh.secret"

    async def start(self) -> None:
        if len(self._gateways) > 1:
            secret = await asyncio.to_thread(lambda: subprocess.check_output([self.rig.options.seamctl, "secret"]))
            self._secret.touch(0o600)
            self._secret.write_bytes(secret)
        for gateway in self._gateways:
            if gateway.period.from_s == 0:
                await self._start_gateway(gateway, len(self.mocks))

    def events(self) -> list[Coroutine[None, None, None]]:
        return super().events() + [self._join(gateway) for gateway in self._gateways if gateway.period.from_s]

    async def _join(self, gateway: Gateway) -> None:
        await self.rig.sleep_until(gateway.period.from_s)
        async with self._listing:
            await self._start_gateway(gateway, 0)

    async def _start_gateway(self, gateway: Gateway, engines_up: int) -> None:
        name, pool = f"gateway-{gateway.port}", self.incident.pools[0]
        settings = [f"node.name={name}", f"node.data_dir={self.rig.folder / name}"]
        settings += [f"api.bind={HOST}:{gateway.api_port}", f"gateway.tenant_header={TENANT_HEADER}"]
        settings += [
            it.format(sessions=pool.ranks * pool.slots) for key in self.incident.settings for it in SETTINGS[key]
        ]
        flags = [f"--port={gateway.port}", "--allow-worker-changes", "--worker-urls", *(it.url for it in self._listed)]
        if len(self._gateways) > 1:
            settings.append(f"mesh.bind={HOST}:{gateway.api_port}")
            flags += [f"--secret-file={self._secret}", f"--seed={HOST}:{self._gateways[0].api_port}"]
        process = self.rig.start(name, [self.rig.options.agent, *flags, *(f"--set={it}" for it in settings)])
        await self.rig.wait_until_ready(
            process,
            gateway.api_port,
            "/v1/engines",
            lambda views: sum(it["state"] == "up" for it in views) >= engines_up,
        )
        self._ready.append(gateway)

    def pick_port(self, request: Request) -> int:
        now_s = self.rig.now_s()
        # As in the simulator, a new gateway has a second to poll its engines.
        serving = [it for it in self._ready if it.period.covers(now_s) and it.period.covers(max(0, now_s - 1))]
        return serving[next(self._turns) % len(serving)].port

    async def set_listed(self, mock: Mock, is_listed: bool) -> None:
        async with self._listing:
            if is_listed:
                self._listed.append(mock)
            else:
                self._listed.remove(mock)
            for gateway in self._ready:
                if is_listed:
                    await control(gateway.port, "POST /workers", {"url": mock.url})
                else:
                    await control(gateway.port, f"DELETE /workers/{quote(mock.url, safe='')}")
