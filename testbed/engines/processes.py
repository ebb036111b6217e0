"""Child processes of a run. Each leads a process group, and is stopped by its ID."""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path


class Started:
    """A process with its children and its log."""

    def __init__(
        self,
        name: str,
        command: Sequence[str | Path],
        log: Path,
        env: Mapping[str, str] | None = None,
    ) -> None:
        self.name = name
        self.log = log
        with log.open("wb") as out:
            self._leader = subprocess.Popen(
                command,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def runs(self) -> bool:
        # Do not reap it here: its ID must not be reused until its group has exited.
        if self._leader.returncode is not None:
            return False
        return (
            os.waitid(os.P_PID, self._leader.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            is None
        )

    def ask_to_end(self) -> None:
        self.signal(signal.SIGTERM)

    def kill(self) -> None:
        """Kills the whole group."""
        self.signal(signal.SIGKILL)
        self._leader.wait(10)

    def signal(self, number: int) -> None:
        """Sends a signal to the whole group."""
        if self._leader.returncode is None:
            os.killpg(self._leader.pid, number)

    def tail(self, lines: int = 25) -> str:
        text = self.log.read_text(errors="replace").splitlines()[-lines:]
        return "\n".join([f"--- {self.name}, the end of {self.log}", *text])


def end_all(processes: Sequence[Started], patience_s: float = 15) -> None:
    """Asks all processes to exit, and kills those that remain after `patience_s`."""
    for process in processes:
        process.ask_to_end()
    end = time.monotonic() + patience_s
    while time.monotonic() < end and any(process.runs() for process in processes):
        time.sleep(0.1)
    for process in processes:
        process.kill()


def wait_until(
    holds: Callable[[], bool],
    timeout_s: float,
    what: str,
    needed: Sequence[Started] = (),
) -> float:
    """Waits for a condition and returns the seconds. Needed processes must not exit."""
    began = time.monotonic()
    while not holds():
        for process in needed:
            if not process.runs():
                raise RuntimeError(f"{process.name} ended while waiting: {what}")
        if time.monotonic() - began > timeout_s:
            raise RuntimeError(f"not within {timeout_s:.0f} s: {what}")
        time.sleep(0.2)
    return time.monotonic() - began
