"""Starts child processes with a log file, waits for conditions, and stops the processes."""

import os
import resource
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Self


class Process:
    """A child process whose output is appended to `log`. Leaving its context kills it.

    With `own_session` it leads a new session, and signals also reach its children. Without, it stays in the script's
    process group, so that a signal to that group stops it even if the script cannot clean up.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str | Path],
        log: Path,
        env: Mapping[str, str] | None = None,
        cwd: Path | None = None,
        own_session: bool = True,
    ) -> None:
        self.name, self.log = name, log
        # A gateway must neither store its orders in the user's home, nor find those of an earlier one on its port.
        state = log.absolute().with_name(f"state-{uuid.uuid4().hex}")
        env = {**(os.environ if env is None else env), "XDG_STATE_HOME": str(state)}
        with log.open("ab") as out:
            self._child = subprocess.Popen(
                command,
                env=env,
                cwd=cwd,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=own_session,
            )
        self.pid = self._child.pid
        self._kill = os.killpg if own_session else os.kill

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def is_running(self) -> bool:
        if self._child.returncode is not None:
            return False
        # Do not reap it here: its ID must not be reused until its group has exited.
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None

    def send_signal(self, number: int) -> None:
        if self._child.returncode is None:
            self._kill(self.pid, number)

    def wait(self, timeout_s: float | None = None) -> int:
        """Returns the exit status, or raises `subprocess.TimeoutExpired`."""
        return self._child.wait(timeout_s)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
        self.wait(10)

    def cpu_s(self) -> float:
        """CPU time so far (user and system), or 0 once the process has been waited for."""
        if self._child.returncode is not None:
            return 0
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def exact_cpu_s(self) -> float:
        """Reads the clock that clock_getcpuclockid(3) would name. `cpu_s` counts only in steps of 10 ms."""
        return time.clock_gettime(~self.pid << 3 | 2)

    def status(self, field: str) -> int:
        """A number from /proc/PID/status, such as `Threads`, or `VmHWM` in KiB."""
        return int(Path(f"/proc/{self.pid}/status").read_text().split(f"\n{field}:")[1].split()[0])

    def tail(self, lines: int = 25) -> str:
        text = self.log.read_text(errors="replace").splitlines()[-lines:]
        return "\n".join([f"--- {self.name}, the end of {self.log}", *text])


def raise_descriptor_limit() -> int:
    """Lets this process and its children hold thousands of connections, and returns the new limit."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return hard


def stop_all(processes: Sequence[Process], grace_s: float = 15) -> None:
    """Sends SIGTERM to all processes, and kills those that remain after `grace_s`."""
    for process in processes:
        process.send_signal(signal.SIGTERM)
    reached(lambda: not any(process.is_running() for process in processes), grace_s)
    for process in processes:
        process.kill()


def wait_until(condition: Callable[[], bool], timeout_s: float, what: str, needed: Sequence[Process] = ()) -> float:
    """Returns the seconds until the condition is true. Raises on a timeout, or if a needed process exits."""
    began = time.monotonic()
    while not condition():
        for process in needed:
            if not process.is_running():
                raise RuntimeError(f"{process.name} exited while waiting until {what}")
        if time.monotonic() - began > timeout_s:
            raise RuntimeError(f"timed out after {timeout_s:.0f} s waiting until {what}")
        time.sleep(0.2)
    return time.monotonic() - began


def reached(condition: Callable[[], object], timeout_s: float = 60) -> bool:
    """Whether the condition becomes true in time. An `OSError`, such as a refused connection, counts as false."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            if condition():
                return True
        except OSError:
            pass
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)


def until(what: str, condition: Callable[[], object]) -> None:
    """One step of a test: prints "ok" once the condition is true, or exits with "FAILED"."""
    if not reached(condition):
        sys.exit(f"FAILED: {what}")
    print(f"ok: {what}", flush=True)
