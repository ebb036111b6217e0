"""Adds the programs in SEAM_BIN to the wheel, which makes it platform-specific."""

import os
import platform
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Programs(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        for name in ("seam-agent", "seamctl"):
            build_data["shared_scripts"][str(Path(os.environ["SEAM_BIN"], name))] = name
        build_data["pure_python"] = False
        # Nothing links against Python, so any version works.
        build_data["tag"] = f"py3-none-linux_{platform.machine()}"
