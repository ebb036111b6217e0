"""Tests of licences.py, on made-up crates."""

import contextlib
import io
import tempfile
import unittest
from pathlib import Path
from typing import Any

from licences import Component, MissingText, describe, linked_packages, render


def describe_crate(licence: str | None, files: dict[str, str]) -> tuple[Component, str]:
    """The crate's entry, and what was printed on standard error. Only MIT has a standard text."""
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stderr(io.StringIO()) as stderr:
        root = Path(folder)
        (root / "MIT.txt").write_text("standard MIT")
        for name, text in files.items():
            (root / "crate" / name).parent.mkdir(parents=True, exist_ok=True)
            (root / "crate" / name).write_text(text)
        package = {
            "name": "a",
            "version": "1.0.0",
            "license": licence,
            "license_file": None,
            "authors": ["Ann"],
            "manifest_path": str(root / "crate/Cargo.toml"),
        }
        return describe(package, root), stderr.getvalue()


class Licences(unittest.TestCase):
    def test_notices_and_vendored_licences_are_included(self) -> None:
        legal = {"LICENSE-MIT": "own", "NOTICE": "notice", "c/zlib/COPYING": "vendored"}
        crate, stderr = describe_crate("MIT", legal | {"src/license.rs": "code", "tests/LICENSE": "data"})
        self.assertEqual((crate.texts, stderr), (legal, ""))

    def test_a_crate_without_its_own_text_gets_the_standard_one_and_is_reported(self) -> None:
        crate, stderr = describe_crate("Zlib OR MIT", {"LICENSE": "\n", "c/LICENSE": "vendored"})
        self.assertEqual(crate.texts, {"c/LICENSE": "vendored", "MIT": "standard MIT"})
        self.assertIn("Authors: Ann", crate.facts)
        self.assertIn("a 1.0.0 ships no licence file", stderr)

    def test_a_crate_without_any_text_is_an_error(self) -> None:
        for licence in (None, "Zlib", "MIT AND Zlib"):
            with self.subTest(licence), self.assertRaisesRegex(MissingText, "a 1.0.0 ships no licence file"):
                describe_crate(licence, {"NOTICE": "notice"})

    def test_only_linked_crates_are_listed(self) -> None:
        edges: dict[str, dict[str, str | None]] = {
            "root": {"own": None, "macro": None, "tool": "build", "test": "dev"},
            "own": {"direct": None},
            "direct": {"indirect": None},
            "macro": {"parser": None},
        }
        names = ["root", "own", "direct", "indirect", "macro", "parser", "tool", "test"]

        def package(name: str) -> dict[str, Any]:
            kind = "proc-macro" if name == "macro" else "lib"
            source = None if name == "own" else "registry"
            return {"id": name, "name": name, "version": "1", "source": source, "targets": [{"kind": [kind]}]}

        def node(name: str) -> dict[str, Any]:
            deps = [{"pkg": to, "dep_kinds": [{"kind": kind}]} for to, kind in edges.get(name, {}).items()]
            return {"id": name, "deps": deps}

        metadata = {"packages": map(package, names), "resolve": {"root": "root", "nodes": map(node, names)}}
        self.assertEqual([crate["name"] for crate in linked_packages(metadata)], ["direct", "indirect"])

    def test_a_repeated_text_points_to_its_first_use(self) -> None:
        text = render([Component("a 1", [], {"LICENSE": "terms"}), Component("b 2", [], {"COPYING": "terms"})])
        self.assertEqual(text.count("terms"), 1)
        self.assertIn("---- COPYING: identical to LICENSE of a 1, above", text)


if __name__ == "__main__":
    unittest.main()
