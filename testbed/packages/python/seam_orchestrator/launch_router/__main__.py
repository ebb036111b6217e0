"""`python -m seam_orchestrator.launch_router`: `seam-agent` with a trainer's settings."""

import os
import sys

from .._errors import Error
from ._command import command

try:
    arguments = command(*sys.argv[1:])
    os.execv(arguments[0], arguments)
except (Error, OSError) as error:
    sys.exit(f"seam_orchestrator.launch_router: {error}")
