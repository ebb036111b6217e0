"""Runs the mesh of docs/tutorial.md in one shell, and checks that the page's story happens."""

import re
import subprocess
from collections.abc import Callable
from pathlib import Path

from lib.processes import Process

END_OF_BLOCK = "--- end of block ---"


def run_page(
    page: list[tuple[str, str]], state: Path, started: list[Process], require: Callable[[str, str], None]
) -> None:
    """`page` has the language and text of each code block. `require` compares a shown output with the real one."""
    commands = [text for language, text in page if language == "sh"]
    shown = [text for language, text in page if language == "text"]
    script = "".join(f"{text}echo '{END_OF_BLOCK}'\n" for text in commands)
    shell = Process("the shell", ["bash", "-ec", script], state / "first-mesh.log", cwd=state)
    started.append(shell)
    try:
        status = shell.wait(180)
    except subprocess.TimeoutExpired:
        status = None
    if status != 0:
        raise RuntimeError(f"the commands of the page ended with status {status}")
    outputs = shell.log.read_text().split(END_OF_BLOCK)[:-1]
    for expected, output in zip(shown, outputs, strict=True):
        require(expected, output)
    _, healthy, jittery, decisions, scores, _ = outputs
    # `require` accepts any count, so the counts that matter are checked here.
    if any("; 0 refused, 0 failed" not in output for output in (healthy, jittery)):
        raise RuntimeError(f"requests were refused or failed:\n{healthy}{jittery}")
    if set(re.findall(r" interactive .* (d\d) ", decisions)) != {"d0"}:
        raise RuntimeError(f"strict requests did not leave the jittery path:\n{decisions}")
    *_, d0, d1 = (float(score) for score in re.findall(r'destination"\} (\S+)', scores))
    if d0 >= d1:
        raise RuntimeError(f"the jittery host does not have the higher GFS:\n{scores}")
