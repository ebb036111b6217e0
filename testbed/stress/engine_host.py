"""One process that hosts many fake engines, and takes commands as JSON lines. `Engines` starts and commands it."""

import asyncio
import dataclasses
import json
import sys
from pathlib import Path
from typing import Any

from engine import Engine, Settings
from lib.loopback import HOST, free_port
from lib.processes import Process, wait_until

READY = "listening"


class Engines:
    """The driver's side. An engine is known by its port."""

    def __init__(self, folder: Path) -> None:
        self._port = free_port()
        command = [sys.executable, "-B", __file__, str(self._port)]
        self.process = Process("the fake engines", command, folder / "engines.log", own_session=False)
        wait_until(lambda: READY in self.process.log.read_text(), 60, "it listens", [self.process])

    async def start(self, ports: list[int], settings: Settings) -> None:
        await self._call("start", ports, dataclasses.asdict(settings))

    async def kill(self, ports: list[int]) -> None:
        await self._call("kill", ports, {})

    async def change(self, ports: list[int], **settings: float) -> None:
        await self._call("change", ports, settings)

    async def ranks(self) -> list[dict[str, int]]:
        """Each rank's `port`, its `requests` now, and its `prompt_tokens` since its start."""
        return await self._call("report", [], {})

    async def _call(self, command: str, ports: list[int], settings: dict[str, Any]) -> list[dict[str, int]]:
        reader, writer = await asyncio.open_connection(HOST, self._port)
        writer.write(json.dumps([command, ports, settings]).encode() + b"\n")
        ranks: list[dict[str, int]] = json.loads(await reader.read())
        writer.close()
        return ranks


async def host(control_port: int) -> None:
    engines: dict[int, Engine] = {}

    async def obey(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            command, ports, settings = json.loads(await reader.readline())
            for port in ports:
                if command == "start":
                    engines[port] = Engine(port, Settings(**settings))
                    await engines[port].start()
                elif command == "kill":
                    engines.pop(port).kill()
                else:
                    engines[port].settings = dataclasses.replace(engines[port].settings, **settings)
            ranks = [
                {"port": port, "requests": len(rank.running) + len(rank.waiting), "prompt_tokens": rank.prompt_tokens}
                for port, engine in engines.items()
                for rank in engine.ranks
            ]
            writer.write(json.dumps(ranks).encode())
        finally:
            writer.close()

    server = await asyncio.start_server(obey, HOST, control_port)
    print(READY, flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(host(int(sys.argv[1])))
