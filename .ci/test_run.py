"""Tests of .ci/run: a copy of it runs stub stages in a scratch repository."""

import os
import re
import shutil
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

CI = Path(__file__).resolve().parent
REQUIRED = ["lint", "docs", "test", "api"]
HOUR = 3600


class DriverTest(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.root / ".ci/stages").mkdir(parents=True)
        shutil.copy(CI / "run", self.root / ".ci")
        for name in REQUIRED:
            self.stage(name, minutes=10)
        # Each is longer than the target, so that only a change or its turn lets it run.
        for name in "a", "b", "c":
            self.stage(name, minutes=50)
        self.clock = 1_700_000_000
        self.git("init", "--quiet")
        self.commit()
        self.commit(hours_later=24)

    def stage(self, name, minutes, body=""):
        path = self.root / ".ci/stages" / name
        path.write_text(f"#!/bin/sh\n# minutes: {minutes}\n# covers: src/{name}*\n# covers: docs/{name}\n{body}\n")
        path.chmod(0o755)

    def git(self, *arguments):
        environment = {**os.environ, "GIT_COMMITTER_DATE": f"{self.clock} +0000", "GIT_CONFIG_GLOBAL": os.devnull}
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@localhost", *arguments]
        subprocess.run(command, cwd=self.root, env=environment, check=True)

    def commit(self, hours_later=0):
        self.clock += hours_later * HOUR
        self.git("add", "--all")
        self.git("commit", "--quiet", "--allow-empty", "--message", "change")

    def touch(self, path):
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text("changed")

    def run_ci(self, *arguments, status=0, **variables):
        environment = {name: value for name, value in os.environ.items() if not name.startswith("SEAM_CI_")}
        command = ["bash", self.root / ".ci/run", *arguments]
        done = subprocess.run(command, env=environment | variables, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        self.output = done.stdout + done.stderr
        return re.findall(r"^== (?!summary)(\w+)$", done.stdout, re.MULTILINE)

    def changed_stages(self, **variables):
        return sorted(self.run_ci(SEAM_CI_TARGET="0", **variables)[len(REQUIRED) :])

    def test_required_stages_always_run_and_the_others_have_a_reason(self):
        self.assertEqual(self.run_ci(SEAM_CI_TARGET="0"), REQUIRED)
        for name in "a", "b", "c":
            self.assertRegex(self.output, rf"\n{name} +not run: unchanged, and its 50 min would pass the target")

    def test_recent_commits_select_stages_and_old_ones_do_not(self):
        self.touch("src/a/deep/file.rs")
        self.commit(hours_later=1)
        self.touch("docs/b")
        self.commit(hours_later=7)
        self.assertEqual(self.changed_stages(), ["a", "b"])
        self.assertEqual(self.changed_stages(SEAM_CI_BASE="HEAD~1"), ["b"])
        self.commit(hours_later=2)
        self.assertEqual(self.changed_stages(), ["b"])

    def test_uncommitted_files_and_a_stages_own_script_select_it(self):
        self.touch("src/a.rs")
        self.stage("c", minutes=1)
        self.assertEqual(self.changed_stages(), ["a", "c"])

    def test_without_history_everything_counts_as_changed(self):
        shutil.rmtree(self.root / ".git")
        self.assertEqual(self.changed_stages(), ["a", "b", "c"])

    def test_unchanged_stages_take_turns(self):
        turns = []
        for _ in range(3):
            turns += self.run_ci()[len(REQUIRED) :]
            self.commit()
        self.assertEqual(sorted(turns), ["a", "b", "c"])

    def test_a_stage_that_cannot_run_passes_its_turn_on(self):
        for name in "a", "b":
            self.stage(name, minutes=50, body="exit 77")
        self.commit()
        for _ in range(3):
            self.commit(hours_later=24)
            self.assertIn("c", self.run_ci())

    def test_unchanged_stages_fill_the_target(self):
        self.assertEqual(sorted(self.run_ci(SEAM_CI_TARGET="60")), sorted([*REQUIRED, "a", "b", "c"]))

    def test_a_changed_stage_does_not_start_near_the_limit(self):
        self.touch("src/a.rs")
        self.assertEqual(self.run_ci(SEAM_CI_MINUTES="60"), REQUIRED)
        self.assertRegex(self.output, r"\na +not run: its 50 min might pass the limit of 60 min")

    def test_a_stage_that_hangs_fails_at_the_limit(self):
        self.stage("lint", minutes=1, body="exec sleep 600")
        self.assertEqual(self.run_ci(SEAM_CI_MINUTES="0", status=1), ["lint"])
        self.assertRegex(self.output, r"\nlint +FAILED: stopped at the time limit")

    def test_a_signal_fails_the_run_after_the_stage_has_cleaned_up(self):
        self.stage("a", minutes=1, body="trap 'touch cleaned; exit 1' TERM; sleep 600 & echo started; wait")
        for number in signal.SIGHUP, signal.SIGTERM:
            # A shell cannot trap a signal that it inherits as ignored, as under nohup.
            command = ["env", "--default-signal", "bash", self.root / ".ci/run", "a"]
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as run:
                self.assertIn("started\n", iter(run.stdout.readline, ""))
                run.send_signal(number)
                self.assertRegex(run.stdout.read(), r"\na +interrupted\nFAILED")
            self.assertEqual(run.returncode, 128 + number)
            (self.root / "cleaned").unlink()

    def test_a_bad_estimate_is_named_and_a_backup_file_is_no_stage(self):
        self.stage("a~", minutes="")
        self.assertEqual(self.run_ci("all"), [*REQUIRED, "a", "b", "c"])
        self.stage("a", minutes=0.5)
        self.assertEqual(self.run_ci("b", status=2), [])
        self.assertIn(".ci/stages/a: found '0.5' after '# minutes:'", self.output)

    def test_a_failure_ends_the_run(self):
        self.stage("docs", minutes=1, body="echo broken link; exit 3")
        self.assertEqual(self.run_ci(status=1), ["lint", "docs"])
        self.assertRegex(self.output, r"(?s)broken link.*\ndocs +FAILED with status 3.*\ntest +not run: the run ended early")

    def test_what_the_machine_lacks_is_in_the_summary(self):
        self.stage("a", minutes=1, body="echo 'skipped: no Docker'; exit 77")
        self.stage("b", minutes=1, body="echo 'skipped: no trace'")
        self.assertEqual(self.run_ci("a", "b"), ["a", "b"])
        self.assertRegex(self.output, r"\na +not run.*\n +skipped: no Docker\nb +passed.*\n +skipped: no trace\n")

    def test_all_and_list_have_every_stage(self):
        self.assertEqual(self.run_ci("all"), [*REQUIRED, "a", "b", "c"])
        self.run_ci("--list")
        self.assertEqual(self.output.split(), [*REQUIRED, "a", "b", "c"])

    def test_bad_input_is_named_before_anything_runs(self):
        for arguments, variables, message in [
            (["lint", "nope"], {}, "unknown stage 'nope'; the stages are: lint docs test api a b c"),
            ([""], {}, "unknown stage ''"),
            ([], {"SEAM_CI_MINUTES": "1h"}, "SEAM_CI_MINUTES: found '1h'"),
            ([], {"SEAM_CI_BASE": "nope"}, "SEAM_CI_BASE: found 'nope'"),
        ]:
            self.assertEqual(self.run_ci(*arguments, status=2, **variables), [])
            self.assertIn(message, self.output)


class StagesTest(unittest.TestCase):
    """The project's own stages."""

    def test_each_has_an_estimate_and_is_documented(self):
        manual = (CI.parent / "docs/design/contributing.md").read_text()
        for stage in (CI / "stages").iterdir():
            self.assertRegex(stage.read_text(), r"\n# minutes: [1-9]\d*\n", stage.name)
            self.assertTrue(os.access(stage, os.X_OK), f"{stage.name} is not executable")
            self.assertTrue(f"| `{stage.name}` |" in manual, f"contributing.md lacks the stage {stage.name}")

    def test_each_covered_pattern_matches_a_file(self):
        """Otherwise moving a module would silently take it out of its stage."""
        for stage in (CI / "stages").iterdir():
            patterns = " ".join(re.findall(r"^# covers: (.*)", stage.read_text(), re.MULTILINE)).split()
            self.assertEqual(bool(patterns), stage.name not in REQUIRED, stage.name)
            for pattern in patterns:
                files = subprocess.check_output(["git", "ls-files", "--", pattern], cwd=CI.parent)
                self.assertTrue(files, f"{stage.name} covers {pattern}, which matches no file")


if __name__ == "__main__":
    unittest.main()
