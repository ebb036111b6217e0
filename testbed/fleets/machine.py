"""What a run of the real gateway needs of the machine: programs, and a network namespace."""

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

PROGRAMS = Path(os.environ.get("SEAM_BIN") or Path(__file__).resolve().parents[2] / "target/release").absolute()
_PATH = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
_UNSHARE = ["unshare", "-rn" if os.getuid() else "-n"]


def require(parser: argparse.ArgumentParser) -> None:
    """Exits with status 2 if something is missing."""
    for name in "seam-agent", "seamctl":
        if not shutil.which(PROGRAMS / name):
            parser.error(f"there is no program {PROGRAMS / name}; build it, or set SEAM_BIN to its directory")
    for name in "cc", "ip", "setpriv", "unshare":
        if not shutil.which(name, path=_PATH):
            parser.error(f"{name} is not installed")
    probe = subprocess.run([*_UNSHARE, "true"], capture_output=True, text=True, check=False)
    if probe.returncode:
        parser.error(f"cannot create a network namespace: {probe.stderr.strip()}")


def isolate() -> None:
    """Starts this script again in a network namespace that has only loopback."""
    if "FLEETS_ISOLATED" in os.environ:
        return
    # A delayed acknowledgement would wait for the real clock.
    routes = [f"ip route replace local {it} dev lo table local quickack 1" for it in ("127.0.0.0/8", "127.0.0.1")]
    script = " && ".join(["ip link set lo up", *routes, 'exec "$@"'])
    command = [*_UNSHARE, "sh", "-c", script, "-", sys.executable, *sys.orig_argv[1:]]
    os.execvpe(command[0], command, os.environ | {"FLEETS_ISOLATED": "1", "PATH": _PATH})
