"""Measures how busy the machine's CPUs are."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

SAMPLE_S = 0.5
# The length of the busiest period.
BUSIEST_SAMPLES = 20


@dataclass(frozen=True)
class Sample:
    at_s: float
    idle_ticks: int
    all_ticks: int


@contextmanager
def sampling() -> Iterator[list[Sample]]:
    samples: list[Sample] = []
    done = threading.Event()

    def sample() -> None:
        while not done.wait(SAMPLE_S):
            ticks = [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]
            samples.append(Sample(time.time(), ticks[3] + ticks[4], sum(ticks)))

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        yield samples
    finally:
        done.set()
        sampler.join()


def busiest_percent(samples: list[Sample]) -> int:
    periods = zip(samples, samples[min(BUSIEST_SAMPLES, len(samples) - 1) :])
    return max(mean_percent([first, last]) for first, last in periods)


def mean_percent(samples: list[Sample]) -> int:
    first, last = samples[0], samples[-1]
    return round(100 - 100 * (last.idle_ticks - first.idle_ticks) / max(1, last.all_ticks - first.all_ticks))
