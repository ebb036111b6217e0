"""`python -m seam_orchestrator.launch_router`: `seam-agent` with a trainer's settings."""

import os
import sys

from .._errors import Error
from ._command import command

try:
    arguments, environment = command(*sys.argv[1:])
    os.execve(arguments[0], arguments, environment)
except (Error, OSError) as error:
    sys.exit(f"seam_orchestrator.launch_router: {error}")
