"""Joins the gateways of a run into one mesh, in the way that a user would."""

import subprocess
from pathlib import Path

from gateway import Gateway, GatewayError

ALIVE = 'seam_members{state="alive"}'


class Mesh:
    """Makes the shared secret. The first gateway is the seed of the others."""

    def __init__(self, programs: Path, scratch: Path) -> None:
        self.secret = scratch / "secret"
        self.secret.touch(mode=0o600)
        self.secret.write_bytes(subprocess.check_output([programs / "seamctl", "secret"]))

    def flags(self, number: int) -> list[str]:
        flags = [f"--secret-file={self.secret}", f"--set=mesh.bind={_address(number)}"]
        if number > 0:
            flags.append(f"--seed={_address(0)}")
        return flags


def _address(number: int) -> str:
    return f"127.0.0.1:{7981 + 10 * number}"


async def require_joined(gateways: list[Gateway]) -> None:
    """Raises an error unless each gateway sees all of them alive."""
    for gateway in gateways:
        metrics = await gateway.get("/metrics")
        if f"{ALIVE} {len(gateways)}" not in metrics.splitlines():
            raise GatewayError(gateway, f"does not see {len(gateways)} members of the mesh alive")
