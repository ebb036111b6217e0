"""Moves the calling thread, and what it starts later, into another network namespace."""

import ctypes
import os
import subprocess

# Python has `os.unshare` and `os.setns` only since 3.12.
_LIBC = ctypes.CDLL(None, use_errno=True)
_CLONE_NEWNET = 0x40000000


def enter_new() -> None:
    """The new namespace has only loopback."""
    _check(_LIBC.unshare(_CLONE_NEWNET), "create")
    subprocess.run(["ip", "link", "set", "lo", "up"], env={"PATH": f"{os.environ['PATH']}:/sbin:/usr/sbin"}, check=True)


def enter_that_of(pid: int) -> None:
    path = f"/proc/{pid}/ns/net"
    if not os.path.samefile(path, "/proc/thread-self/ns/net"):
        with open(path, "rb") as namespace:
            _check(_LIBC.setns(namespace.fileno(), _CLONE_NEWNET), "enter")


def _check(result: int, verb: str) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"cannot {verb} a network namespace: {os.strerror(number)}")
