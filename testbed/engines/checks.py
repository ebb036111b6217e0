"""Checks that every kind of real engine must pass."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterable, Mapping
from typing import Literal

from agents import Gateway
from client import Answer
from engines import ROOT, Engine
from figures import row
from prompts import Prompt
from reference import LOGPROB_TOLERANCE, Reference

Expected = Mapping[Prompt, Reference]
Fleet = Literal["vllm", "sglang"]


def compare(answers: Iterable[Answer], expected: Expected) -> None:
    """Fails unless every response matches the reference engine's."""
    same, leads, wrong = 0, [], []
    for answer in answers:
        reference = expected[answer.request.prompt]
        lead = None if answer.error else reference.lead(answer)
        if lead == 0:
            same += 1
        elif lead is not None and lead < LOGPROB_TOLERANCE:
            leads.append(lead)
        else:
            wrong.append(
                f"{answer.request_id}: {answer.error or repr(answer.text)}"
                f" instead of {reference.text!r}"
            )
    row("  with the same text", same)
    row("  with another token that is equally likely", len(leads))
    if leads:
        row("    largest logprob lead of the expected token", f"{max(leads):.4f}")
    if wrong:
        raise RuntimeError("\n  ".join([f"{len(wrong)} wrong responses:", *wrong[:10]]))


def check_table(
    name: str, fleet: Fleet, reference: Engine, gateway: Gateway, model: str
) -> None:
    """The gateway answers each case of the table as the reference engine does."""
    cargo = shutil.which("cargo")
    if cargo is None:
        print("skipped: the table of request kinds needs cargo", flush=True)
        return
    test = [cargo, "test", "--locked", "--quiet", "--test", "gateway"]
    subprocess.run([*test, "--no-run"], cwd=ROOT, check=True, timeout=1800)
    done = subprocess.run(
        [*test, "--", "--ignored", "--nocapture", "one_real_engine"],
        cwd=ROOT,
        env=os.environ
        | {
            "SEAM_ENGINE": reference.url,
            "SEAM_FLEET": fleet,
            "SEAM_GATEWAY": gateway.url,
            "SEAM_MODEL": model,
            "RUST_BACKTRACE": "0",
        },
        capture_output=True,
        text=True,
        timeout=900,
        check=False,
    )
    count = re.search(r"^cases: (\d+)$", done.stdout, re.MULTILINE)
    if done.returncode != 0 or count is None:
        raise RuntimeError(
            f"responses differ, {name}:\n{done.stdout[-9000:]}{done.stderr[-20000:]}"
        )
    row(name, count[1])
