"""Tests of `instructions check` and `record`: a copy of the script runs with stubs for cargo and valgrind."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

STUBS = {
    "cargo": """echo '{"executable":"/stub/instructions-0"}'""",
    "rustc": "echo rustc",
    "valgrind": 'echo "1 1"; echo "Collected : $COUNT"',
}


class InstructionsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.bench = Path(self.enterContext(tempfile.TemporaryDirectory())) / "testbed/bench"
        self.bench.mkdir(parents=True)
        shutil.copy(Path(__file__).with_name("instructions"), self.bench)
        for name, body in STUBS.items():
            (self.bench / name).write_text(f"#!/bin/sh\n{body}\n")
            (self.bench / name).chmod(0o755)
        for suffix in "recorded", "released":
            self.write(suffix, "decision 8 1000")

    def write(self, suffix: str, line: str) -> None:
        (self.bench / f"instructions.{suffix}").write_text(f"# {os.uname().machine}\n{line}")

    def expect(self, command: str, count: int, status: int, text: str) -> None:
        environment = {**os.environ, "PATH": f"{self.bench}:{os.environ['PATH']}", "COUNT": str(count)}
        done = subprocess.run(["instructions", command], env=environment, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        self.assertIn(text, done.stdout)

    def test_small_steps_add_up(self) -> None:
        self.expect("record", 1080, 0, "+8 %: ok")
        self.expect("check", 1100, 0, "+10 %: ok")
        for command in "check", "record", "compare":
            self.expect(command, 1101, 1, "above the limit of 1100")

    def test_an_improvement_only_has_to_be_recorded(self) -> None:
        self.expect("check", 500, 1, "more than 10 % off")
        self.expect("record", 500, 0, "-50 %: ok")
        self.expect("check", 500, 0, "-50 %: ok")

    def test_a_higher_limit_needs_a_reason(self) -> None:
        for rest in "1300", "one more rule":
            self.write("released", f"decision 8 1000 {rest}")
            self.expect("record", 1300, 1, "allowed a limit in instructions and its reason")
        self.write("released", "decision 8 1000 1300 one more rule")
        self.expect("check", 1300, 0, "+30 %: ok (one more rule)")
        self.expect("check", 1301, 1, "above the limit of 1300")

    def test_a_released_subject_cannot_be_dropped(self) -> None:
        self.write("recorded", "decision 16 1000")
        self.expect("check", 1000, 1, "it was not counted")


if __name__ == "__main__":
    unittest.main()
