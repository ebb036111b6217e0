"""Closed-loop load: a fixed number of concurrent tasks."""

import threading
import time
from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

Task = TypeVar("Task")
Result = TypeVar("Result")


class Load(Generic[Task, Result]):
    def __init__(
        self, do: Callable[[Task], Result], tasks: Iterable[Task], at_once: int
    ) -> None:
        self._do = do
        self._tasks = iter(tasks)
        self._results: list[Result] = []
        self._error: Exception | None = None
        self._lock = threading.Lock()
        # Daemon threads, so that an aborted run does not wait for them.
        self._workers = [
            threading.Thread(target=self._work, daemon=True) for _ in range(at_once)
        ]
        for worker in self._workers:
            worker.start()

    def _work(self) -> None:
        while (task := self._next()) is not None:
            try:
                result = self._do(task)
            except Exception as error:  # noqa: BLE001 (`wait` raises it)
                self._error = error
                self.stop()
            else:
                with self._lock:
                    self._results.append(result)

    def _next(self) -> Task | None:
        with self._lock:
            return next(self._tasks, None)

    def results(self) -> list[Result]:
        """The results so far."""
        with self._lock:
            return list(self._results)

    def stop(self) -> None:
        """Stops starting new tasks."""
        with self._lock:
            self._tasks = iter(())

    def wait(self, timeout_s: float) -> list[Result]:
        """Waits for the last task, and returns all results in completion order."""
        end = time.monotonic() + timeout_s
        for worker in self._workers:
            worker.join(max(0, end - time.monotonic()))
            if worker.is_alive():
                raise RuntimeError(f"some tasks are still running after {timeout_s:.0f} s")
        if self._error:
            raise self._error
        return self._results
