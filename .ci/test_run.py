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
GATE = re.findall(r"^GATE=\((.*)\)$", (CI / "run").read_text(), re.MULTILINE)[0].split()
IN_FULL = [name for name in GATE if ":" not in name]
IN_PART = sorted(name.partition(":")[0] for name in GATE if ":" in name)
ALL = [*IN_FULL, *sorted(["a", "b", "c", *IN_PART])]


class DriverTest(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.root / ".ci/stages").mkdir(parents=True)
        for name in "run", "common.sh":
            shutil.copy(CI / name, self.root / ".ci")
        for name in *GATE, "a", "b", "c":
            self.stage(name)
        self.git("init", "--quiet")
        self.commit()

    def stage(self, name: str, body: str = "", minutes: str = "2") -> None:
        """Writes a stage. A name of the form STAGE:PART gives it that part."""
        name, _, part = name.partition(":")
        path = self.root / ".ci/stages" / name
        header = f"# Checks {name}.\n# minutes: {minutes}\n# covers: src/{name}*\n# covers: docs/{name}"
        if part:
            header += f"\n# part: {part} 1 Checks {name}:{part}."
        path.write_text(f"#!/usr/bin/env bash\n{header}\n{body}\n")
        path.chmod(0o755)

    def git(self, *arguments: str) -> None:
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@localhost", *arguments]
        subprocess.run(command, cwd=self.root, env={**os.environ, "GIT_CONFIG_GLOBAL": os.devnull}, check=True)

    def commit(self) -> None:
        self.git("add", "--all")
        self.git("commit", "--quiet", "--allow-empty", "--message", "change")

    def touch(self, path: str) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text("changed")

    def run_ci(self, *arguments: str, status: int = 0, env: dict[str, str] | None = None) -> list[str]:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("SEAM_CI_")}
        command = ["bash", f"{self.root}/.ci/run", *arguments]
        done = subprocess.run(command, env=environment | (env or {}), capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        self.output = done.stdout + done.stderr
        return re.findall(r"^== (?!summary)(\S+)$", done.stdout, re.MULTILINE)

    def touched(self, *base: str) -> list[str]:
        self.assertEqual(self.run_ci("--touched", *base), [])
        return self.output.split()

    def test_the_gate_is_the_same_for_any_change_and_without_history(self) -> None:
        self.assertEqual(self.run_ci(), GATE)
        self.touch("src/a.rs")
        self.commit()
        self.assertEqual(self.run_ci(), GATE)
        shutil.rmtree(self.root / ".git")
        self.assertEqual(self.run_ci(), GATE)

    def test_only_a_named_stage_runs_on_another_engine_release(self) -> None:
        self.stage("emulated:short", 'echo "release: $SEAM_ENGINE_RELEASE"')
        for arguments, release in ([], "newest"), (["emulated"], "older"):
            self.run_ci(*arguments, env={"SEAM_ENGINE_RELEASE": "older"})
            self.assertIn(f"release: {release}", self.output)

    def test_a_stage_runs_in_full_unless_a_part_is_named(self) -> None:
        self.stage("a:one", '. .ci/common.sh; for it in one two; do ! runs_part $it || echo "ran $it"; done')
        for name, parts in ("a", ["one", "two"]), ("a:one", ["one"]):
            self.assertEqual(self.run_ci(name), [name])
            self.assertEqual(re.findall(r"^ran (.*)", self.output, re.MULTILINE), parts)

    def test_touched_lists_a_stage_of_which_the_gate_runs_only_a_part(self) -> None:
        self.touch("src/emulated.rs")
        self.assertEqual(self.touched("HEAD"), ["emulated"])

    def test_the_plan_shows_the_gate_and_runs_nothing(self) -> None:
        self.assertEqual(self.run_ci("--plan"), [])
        expected = [f"{name} {1 if ':' in name else 2} min Checks {name}." for name in GATE]
        expected.append(f"total {2 * len(IN_FULL) + len(IN_PART)} min")
        self.assertEqual([" ".join(line.split()) for line in self.output.splitlines()], expected)

    def test_touched_lists_the_other_stages_that_cover_a_change(self) -> None:
        self.git("update-ref", "refs/remotes/origin/main", "HEAD")
        self.touch("src/lint.rs")
        self.assertEqual(self.touched(), [])
        self.touch("src/a/deep/file.rs")
        self.commit()
        self.touch("docs/b")
        self.stage("c", "true")
        self.assertEqual(self.touched(), ["a", "b", "c"])
        self.assertEqual(self.touched("HEAD"), ["b", "c"])

    def test_a_stage_that_hangs_fails_at_the_limit(self) -> None:
        self.stage("lint", "exec sleep 600")
        self.assertEqual(self.run_ci(env={"SEAM_CI_MINUTES": "0"}, status=1), ["lint"])
        self.assertRegex(self.output, r"\nlint +FAILED: stopped at the time limit.*\ndocs +not run")
        self.assertRegex(self.output, rf"\nFAILED after \d+ s; NOT RUN: {' '.join(GATE[1:])}\n")

    def test_a_signal_fails_the_run_after_the_stage_has_cleaned_up(self) -> None:
        self.stage("a", "trap 'touch cleaned; exit 1' TERM; sleep 600 & echo started; wait")
        for number in signal.SIGHUP, signal.SIGTERM:
            # A shell cannot trap a signal that it inherits as ignored, as under nohup.
            command = ["env", "--default-signal", "bash", f"{self.root}/.ci/run", "a"]
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as run:
                assert run.stdout
                self.assertIn("started\n", iter(run.stdout.readline, ""))
                run.send_signal(number)
                self.assertRegex(run.stdout.read(), r"\na +interrupted\nFAILED")
            self.assertEqual(run.returncode, 128 + number)
            (self.root / "cleaned").unlink()

    def test_a_bad_estimate_is_named_and_a_backup_file_is_no_stage(self) -> None:
        self.stage("a~", minutes="")
        self.assertEqual(self.run_ci("all"), ALL)
        self.stage("a", minutes="0.5")
        self.assertEqual(self.run_ci("b", status=2), [])
        self.assertIn(".ci/stages/a: found '0.5' after '# minutes:'", self.output)

    def test_the_run_continues_after_a_failure_and_reports_each(self) -> None:
        self.stage("lint", "exit 3")
        self.stage("test", "exit 124")
        self.assertEqual(self.run_ci(status=1), GATE)
        self.assertRegex(self.output, r"\nlint +FAILED with status 3.*\ndocs +passed.*\ntest +FAILED with status 124")

    def test_a_stage_continues_after_a_failed_step_and_fails_however_it_ends(self) -> None:
        steps = ". .ci/common.sh; early() { false; true; }; step one early; step two false; step three true"
        for end in "", "step four exit 77":
            self.stage("a", f"{steps}; {end}")
            self.run_ci("a", status=1)
            self.assertRegex(self.output, r"\na +FAILED.*\n +failed step: one\n +failed step: two\nFAILED")

    def test_what_the_machine_lacks_is_in_the_summary(self) -> None:
        self.stage("a", "echo 'skipped: no Docker'; exit 77")
        self.stage("b", "echo 'skipped: no trace'")
        self.assertEqual(self.run_ci("a", "b"), ["a", "b"])
        self.assertRegex(self.output, r"\na +not run.*\n +skipped: no Docker\nb +passed.*\n +skipped: no trace\n")

    def test_the_last_line_names_the_stages_that_did_not_run(self) -> None:
        self.run_ci("a")
        self.assertRegex(self.output, r"\npassed in \d+ s\n\Z")
        self.stage("emulated", "exit 77")
        self.stage("containers", "exit 77")
        self.run_ci()
        self.assertRegex(self.output, r"\npassed in \d+ s; NOT RUN: emulated:short containers:short\n\Z")

    def test_a_release_is_built_once_from_its_commit(self) -> None:
        def build(cargo: str, commit: str, status: int) -> None:
            self.stage("a", f". .ci/common.sh; cargo() {{ {cargo}; }}; build_release {commit} target/old")
            self.run_ci("a", status=status)

        (self.root / "source").write_text("released")
        self.commit()
        self.touch("source")
        build("true", "0123abc", status=1)
        self.assertIn("git fetch --unshallow", self.output)
        build("false", "HEAD", status=1)
        build("mkdir -p target/debug; tee target/debug/{seam-agent,seamctl} <source", "HEAD", status=0)
        build("false", "HEAD", status=0)
        self.assertEqual((self.root / "target/old/seamctl").read_text(), "released")
        self.assertEqual(os.listdir(self.root / "target"), ["old"])

    def test_all_and_list_have_every_stage(self) -> None:
        self.assertEqual(self.run_ci("all"), ALL)
        self.run_ci("--list")
        self.assertEqual(self.output.split(), ALL)

    def test_bad_input_is_named_before_anything_runs(self) -> None:
        for arguments, variables, message in [
            (["lint", "nope"], {}, f"unknown stage 'nope'; the stages are: {' '.join(ALL)}"),
            (["a:one"], {}, "the stage a has no parts"),
            (["emulated:"], {}, "unknown part 'emulated:'; the parts are: short"),
            ([""], {}, "unknown stage ''"),
            ([], {"SEAM_CI_MINUTES": "1h"}, "SEAM_CI_MINUTES: found '1h'"),
            (["--touched", "nope"], {}, "--touched: found 'nope'"),
        ]:
            self.assertEqual(self.run_ci(*arguments, status=2, env=variables), [])
            self.assertIn(message, self.output)


class StagesTest(unittest.TestCase):
    """The project's own stages."""

    def test_each_has_an_estimate_and_is_documented(self) -> None:
        for stage in (CI / "stages").iterdir():
            self.assertRegex(stage.read_text(), r"\n# minutes: [1-9]\d*\n", stage.name)
            self.assertTrue(os.access(stage, os.X_OK), f"{stage.name} is not executable")
            self.assertRegex(stage.read_text(), r"\A#!.*\n# (?!minutes:)\S", f"{stage.name} lacks a description")

    def test_each_part_that_the_gate_or_a_stage_names_is_declared(self) -> None:
        """Otherwise a misspelt part would silently run nothing."""
        declared, named = set(), set(GATE) - set(IN_FULL)
        for stage in (CI / "stages").iterdir():
            text = stage.read_text()
            declared |= {f"{stage.name}:{part}" for part in re.findall(r"\n# part: (\S+) [1-9]\d* \S", text)}
            named |= {f"{stage.name}:{part}" for part in re.findall(r"runs_part (\w+)", text)}
        self.assertEqual(declared, named)

    def test_each_covered_pattern_matches_a_file(self) -> None:
        """Otherwise moving a module would silently take it out of its stage."""
        for stage in (CI / "stages").iterdir():
            patterns = " ".join(re.findall(r"^# covers: (.*)", stage.read_text(), re.MULTILINE)).split()
            self.assertEqual(bool(patterns), stage.name not in GATE, stage.name)
            for pattern in patterns:
                files = subprocess.check_output(["git", "ls-files", "--", pattern.removeprefix(":!")], cwd=CI.parent)
                self.assertTrue(files, f"{stage.name} covers {pattern}, which matches no file")


if __name__ == "__main__":
    unittest.main()
