"""Starts the gateway in place of sglang-router or vllm-router."""

import ctypes
import os
import signal
import subprocess
import threading
from collections.abc import Callable

from .._errors import Error
from ._command import command, flags_of

__all__ = ["launch_router"]

_PR_SET_PDEATHSIG = 1


def launch_router(args: object, *flags: str) -> None:
    """Runs a gateway with a trainer's settings until SIGINT or SIGTERM.

    `args` is the `RouterArgs` of sglang-router or vllm-router. `flags` are further
    arguments of `seam-agent`, such as `"--set", "gateway.retries=2"`.

    Raises `Error` if the gateway fails. It prints the cause to standard error.
    """
    arguments, environment = command(*flags_of(args), *flags)
    gateway = subprocess.Popen(
        arguments,
        env=environment,
        # Ctrl-C must reach the gateway only once, since a second signal ends its drain.
        start_new_session=True,
        preexec_fn=_die_with_parent(),  # noqa: PLW1509 (it takes no lock)
    )
    is_main = threading.current_thread() is threading.main_thread()
    handlers = {
        number: signal.signal(number, lambda received, _: gateway.send_signal(received))
        for number in (signal.SIGINT, signal.SIGTERM)
        if is_main
    }
    try:
        status = gateway.wait()
    finally:
        gateway.kill()
        for number, handler in handlers.items():
            signal.signal(number, handler or signal.SIG_DFL)
    if status != 0:
        raise Error(f"seam-agent exited with status {status}; see its standard error")


def _die_with_parent() -> Callable[[], None]:
    """Trainers are often killed, and an orphaned gateway would keep their port."""
    prctl, parent = ctypes.CDLL(None).prctl, os.getpid()

    def in_child() -> None:
        prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        if os.getppid() != parent:
            os._exit(1)

    return in_child
