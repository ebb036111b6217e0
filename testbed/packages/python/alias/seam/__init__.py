"""Makes `seam` an alias of `seam_orchestrator`, unless another package has that name.

An unrelated SDK on PyPI installs site-packages/seam, and pip overwrites files without
a warning. So the wheel keeps this package in a directory of its own, which
seam_orchestrator.pth appends to `sys.path`.
"""

import importlib
import importlib.util
import sys
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from seam_orchestrator import *


def _replace_this_module() -> None:
    # The other package may be later on the path, as in the system's site-packages.
    here, path = str(Path(__file__).parents[1]), sys.path[:]
    del sys.modules["seam"]
    sys.path[:] = [entry for entry in path if entry != here]
    try:
        other = importlib.util.find_spec("seam")
    finally:
        sys.path[:] = path

    # A mere directory of that name, such as a clone, has no origin.
    if other and other.origin and other.loader:
        sys.modules["seam"] = importlib.util.module_from_spec(other)
        other.loader.exec_module(sys.modules["seam"])
        return

    # Submodules get aliases too, or each exception class would exist twice.
    importlib.import_module("seam_orchestrator")
    for name, module in sys.modules.copy().items():
        package, dot, rest = name.partition(".")
        if package == "seam_orchestrator":
            sys.modules[f"seam{dot}{rest}"] = module


_replace_this_module()
