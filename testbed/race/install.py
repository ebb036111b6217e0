"""Finds or builds Seam's programs, and installs the other routers from PyPI."""

import hashlib
import os
import subprocess
from pathlib import Path

from lib.venvs import pinned_program
from settings import VERSIONS

ROOT = Path(__file__).resolve().parents[2]


def seam_programs() -> Path:
    if "SEAM_BIN" in os.environ:
        folder = Path(os.environ["SEAM_BIN"]).resolve()
    else:
        subprocess.run(["cargo", "build", "--locked", "--release", "--bins"], cwd=ROOT, check=True)
        folder = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "release"
    for name in "seam-agent", "seamctl":
        if not os.access(folder / name, os.X_OK):
            raise SystemExit(f"{folder / name} is missing: build it, or name its folder in SEAM_BIN")
    return folder


def seam_version(programs: Path) -> str:
    """The version with a hash of the program, which tells builds apart."""
    agent = programs / "seam-agent"
    version = subprocess.run([agent, "--version"], check=True, capture_output=True, text=True).stdout.split()[1]
    with agent.open("rb") as file:
        return f"{version}+{hashlib.file_digest(file, 'sha256').hexdigest()[:8]}"


def router_program(router: str) -> Path:
    return pinned_program(router, VERSIONS[router])
