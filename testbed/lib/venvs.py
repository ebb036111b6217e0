"""Installs other people's programs from PyPI."""

import subprocess
import sys
from pathlib import Path


def pinned_program(package: str, version: str) -> Path:
    """Returns the program that has the package's name, and installs it if necessary.

    Each package has its own venv, because sglang-router also installs an `smg`.
    """
    venv = Path.home() / ".cache/seam/race" / f"{package}-{version}"
    program = venv / "bin" / package
    if not program.exists():
        print(f"installing {package} {version} into {venv}", file=sys.stderr)
        subprocess.run([sys.executable, "-m", "venv", "--clear", venv], check=True)
        pip = [str(venv / "bin/pip"), "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, f"{package}=={version}"], check=True)
    return program
