"""Processes that the run started: each leads a group, and is ended by its id."""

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
        # It is not reaped here: until its group has ended, nobody else may get its id.
        if self._leader.returncode is not None:
            return False
        return (
            os.waitid(os.P_PID, self._leader.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            is None
        )

    def ask_to_end(self) -> None:
        self.signal(signal.SIGTERM)

    def kill(self) -> None:
        """Ends the whole group at once."""
        self.signal(signal.SIGKILL)
        self._leader.wait(10)

    def signal(self, number: int) -> None:
        """To the whole group."""
        if self._leader.returncode is None:
            os.killpg(self._leader.pid, number)

    def tail(self, lines: int = 25) -> str:
        text = self.log.read_text(errors="replace").splitlines()[-lines:]
        return "\n".join([f"--- {self.name}, the end of {self.log}", *text])


def end_all(processes: Sequence[Started], patience_s: float = 15) -> None:
    """Asks all to end, and kills what is left of them after a while."""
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
    """How many seconds it took. All that are needed for it must go on running."""
    began = time.monotonic()
    while not holds():
        for process in needed:
            if not process.runs():
                raise RuntimeError(f"{process.name} ended while waiting: {what}")
        if time.monotonic() - began > timeout_s:
            raise RuntimeError(f"not within {timeout_s:.0f} s: {what}")
        time.sleep(0.2)
    return time.monotonic() - began
