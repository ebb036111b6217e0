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
        (self.bench / "instructions.recorded").write_text(f"# {os.uname().machine}\ndecision 8 1000\n")

    def expect(self, command: str, count: int, status: int, text: str) -> None:
        environment = {**os.environ, "PATH": f"{self.bench}:{os.environ['PATH']}", "COUNT": str(count)}
        done = subprocess.run(["instructions", command], env=environment, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        self.assertIn(text, done.stdout)

    def test_a_count_may_be_a_tenth_off(self) -> None:
        for count in 900, 1100:
            self.expect("check", count, 0, ": ok")
        for count in 899, 1101:
            self.expect("check", count, 1, "more than 10 % off")

    def test_a_recorded_count_is_accepted(self) -> None:
        self.expect("record", 500, 0, "decision 8 500")
        self.expect("check", 500, 0, ": ok")


if __name__ == "__main__":
    unittest.main()
