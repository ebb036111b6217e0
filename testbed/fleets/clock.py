"""A clock shared with the gateways. It moves only while they and the harness are idle, so busy CPUs delay nothing."""

import asyncio
import math
import mmap
import os
import selectors
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

NEVER = 2**62


class Clock(selectors.EpollSelector):
    """A selector that advances the time where another would sleep. `clock.c` is the gateways' side of it."""

    def __init__(self, scratch: Path) -> None:
        super().__init__()
        self.library = scratch / "clock.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", self.library, Path(__file__).with_suffix(".c")], check=True)
        self.memory, self.alarm = os.memfd_create("clock"), os.eventfd(0)
        os.ftruncate(self.memory, 16)
        # The time, and the next timer of any gateway, in nanoseconds.
        self.shared = memoryview(mmap.mmap(self.memory, 16)).cast("q")
        self.shared[0] = self.start_ns = time.time_ns()
        self.is_held = False
        self.pids: list[int] = []

    def start(self, command: list[str], **options: Any) -> subprocess.Popen[bytes]:
        env = {"LD_PRELOAD": str(self.library), "CLOCK_MEMORY": str(self.memory), "CLOCK_ALARM": str(self.alarm)}
        process = subprocess.Popen(command, env=os.environ | env, pass_fds=(self.memory, self.alarm), **options)
        self.pids.append(process.pid)
        return process

    @contextmanager
    def held(self) -> Iterator[None]:
        """Stops the time, for work in a process that does not share the clock."""
        self.is_held = True
        try:
            yield
        finally:
            self.is_held = False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if not timeout or self.is_held:
            return super().select(timeout)
        pause_s = 0.0007
        while not _are_idle(self.pids):
            time.sleep(pause_s)
            pause_s = min(3 * pause_s, 0.01)
        if events := super().select(0):
            return events
        self.shared[0] += math.ceil(timeout * 1e9)
        if self.shared[0] >= self.shared[1]:
            self.shared[1] = NEVER
            os.eventfd_write(self.alarm, 1)
        return []


def _are_idle(pids: list[int]) -> bool:
    """A gateway may wake one that was just found idle, and then sleep. So none of several may have run meanwhile."""
    if len(pids) == 1:
        return not _is_busy(pids[0])
    before = [_cpu_ns(pid) for pid in pids]
    if any(map(_is_busy, pids)):
        return False
    return before == [_cpu_ns(pid) for pid in pids]


def _cpu_ns(pid: int) -> int:
    """The CPU time of a process, or 0 once it is gone."""
    # This is how clock_getcpuclockid(3), which Python lacks, numbers the clock of a process.
    clock_id = (~pid << 3) | 2
    try:
        return time.clock_gettime_ns(clock_id)
    except OSError:
        return 0


def _is_busy(pid: int) -> bool:
    """Whether a thread is runnable or waits for the disk."""
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except FileNotFoundError:
        return False
    for thread in threads:
        try:
            with open(f"/proc/{pid}/task/{thread}/stat", "rb", buffering=0) as stat:
                if stat.read(64).rpartition(b") ")[2][0] in b"RD":
                    return True
        except (FileNotFoundError, ProcessLookupError):
            # The thread has just exited, and may have woken another.
            return True
    return False


class Loop(asyncio.SelectorEventLoop):
    def __init__(self, clock: Clock) -> None:
        super().__init__(clock)
        self.clock = clock

    def time(self) -> float:
        return (self.clock.shared[0] - self.clock.start_ns) / 1e9
