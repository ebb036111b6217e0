"""Tests of src/journal/build.rs, as the build script of a scratch package whose program prints the build's name."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path


class BuildScriptTest(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for folder in ("types", "engines", "cores", "router", "snapshots", "journal"):
            (self.root / "src" / folder).mkdir(parents=True)
            (self.root / "src" / folder / "empty.rs").touch()
        journal = self.root / "src/journal"
        shutil.copy(Path(__file__).resolve().parents[1] / "src/journal/build.rs", journal)
        (self.root / "Cargo.toml").write_text('[workspace]\nmembers = ["src/journal"]\nresolver = "3"\n')
        manifest = '[package]\nname = "scratch"\nedition = "2024"\n[[bin]]\nname = "scratch"\npath = "main.rs"\n'
        (journal / "Cargo.toml").write_text(manifest)
        (journal / "main.rs").write_text('fn main() { print!(env!("SEAM_COMMIT")) }')
        self.output("cargo generate-lockfile --offline")
        self.output("git init")
        self.output("git add .")
        self.commit()

    def output(self, command: str) -> str:
        environment = {**os.environ, "GIT_CONFIG_GLOBAL": os.devnull, "SEAM_COMMIT": ""}
        return subprocess.check_output(command.split(), cwd=self.root, env=environment, stderr=subprocess.STDOUT, text=True)

    def commit(self) -> str:
        self.output("git -c user.name=test -c user.email=test@localhost commit --allow-empty --message change")
        return self.output("git rev-parse HEAD")[:12]

    def test_a_development_build_changes_with_its_sources_and_not_with_a_commit(self) -> None:
        name = self.output("cargo run --quiet")
        self.commit()
        self.assertNotIn("Compiling", self.output("cargo build"))
        (self.root / "src/router/empty.rs").write_text("// A change.")
        self.assertNotEqual(self.output("cargo run --quiet"), name)

    def test_an_edit_to_the_daemon_does_not_recompile_the_journal(self) -> None:
        self.output("cargo build")
        (self.root / "src/daemon").mkdir()
        (self.root / "src/daemon/lib.rs").touch()
        self.assertNotIn("Compiling", self.output("cargo build"))

    def test_a_release_build_names_its_commit_unless_the_sources_differ(self) -> None:
        for _ in range(2):
            self.assertEqual(self.commit(), self.output("cargo run --quiet --release"))
        (self.root / "src/new.rs").touch()
        self.assertRegex(self.output("cargo run --quiet --release"), "^src[0-9a-f]{9}$")


if __name__ == "__main__":
    unittest.main()
