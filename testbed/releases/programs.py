"""Finds and runs the programs of a release."""

import subprocess
import sys
import tarfile
from pathlib import Path


def earlier(folder: Path, into: Path) -> Path:
    """Returns the directory of a release's programs, unpacking them if `folder` has an archive."""
    archive = folder / "programs.tar.xz"
    if not archive.exists():
        return folder
    with tarfile.open(archive) as programs:
        programs.extractall(into, filter="data")
    return into


def seamctl(programs: Path, *arguments: str | Path) -> bytes:
    """Returns the output of `seamctl`, which must exit with status 0."""
    command = [programs / "seamctl", *arguments]
    done = subprocess.run(command, capture_output=True, check=False, timeout=300)
    if done.returncode != 0:
        output = (done.stderr or done.stdout).decode().strip()
        sys.exit(f"FAILED: seamctl {' '.join(map(str, arguments))}: status {done.returncode}: {output}")
    return done.stdout
