"""Keeps a process from outliving a parent that is killed."""

import ctypes
import signal

_PR_SET_PDEATHSIG = 1


def signal_when_parent_exits(number: signal.Signals) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(number))
