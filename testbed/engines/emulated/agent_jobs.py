"""Runs heats of the shape `agents` side by side. Each job is a process with its own network namespace and fleet."""

import multiprocessing
import os
import signal
import time
from collections.abc import Sequence
from multiprocessing.synchronize import Barrier
from pathlib import Path

import agent_heat
import agent_report
import fleet
from lib import jsonl, namespaces, orphans
from shapes import AGENTS

CONTEXT = 262_144
# Each further renderer would have its own copy of the tokenizer.
FLAGS = ["--block-size", str(AGENTS.block_tokens), "--renderer-num-workers", "1"]


def run(heats: Sequence[agent_heat.Heat], count: int, installed: Path, programs: Path, results: Path) -> bool:
    """Runs `count` consecutive heats at a time, and returns whether all could be run."""
    count = min(count, len(heats))
    began = time.monotonic()

    def job(own: Sequence[agent_heat.Heat], launcher: Path, ready: Barrier) -> None:
        orphans.signal_when_parent_exits(signal.SIGTERM)
        try:
            namespaces.enter_new()
            with fleet.running(installed, AGENTS.kv_tokens, FLAGS, context=CONTEXT, launcher=launcher) as started:
                state, engines = started
                # A fleet that is still starting would take the CPUs from the others' heats.
                if ready.wait(fleet.START_TIMEOUT_S) == 0:
                    print(f"the engines started in {time.monotonic() - began:.0f} s", flush=True)
                for heat in own:
                    figures = agent_heat.run(heat, engines, state, programs, results.parent) | {"jobs": count}
                    jsonl.append(results, figures)
                    print(agent_report.line(figures), flush=True)
        finally:
            ready.abort()

    # Threads that wake each other at every step then do not preempt each other. All children inherit the policy.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    with fleet.launching(installed, ["--long-prompts", "--preload"]) as launcher:
        fork = multiprocessing.get_context("fork")
        ready = fork.Barrier(count)
        jobs = [fork.Process(target=job, args=(heats[at::count], launcher, ready), daemon=True) for at in range(count)]
        for process in jobs:
            process.start()
        for process in jobs:
            process.join()
    return all(process.exitcode == 0 for process in jobs)
