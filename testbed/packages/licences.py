"""Collects the licence texts of everything that is linked statically into Seam's programs.

Usage: licences.py FOLDER [CARGO_OPTION...]

Writes THIRD-PARTY-LICENSES.txt and the Rust standard library's own notice into FOLDER. The options
select the features, as for `cargo build`.

A crate that ships no licence file gets the standard text of the licence that it declares, with a note
in the output and on standard error. If there is no such text either, nothing is written and this fails.
"""

import json
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

CRATES_FILE = "THIRD-PARTY-LICENSES.txt"
STD_FILE = "RUST-STD-COPYRIGHT.html"
STD_LICENCE = "(MIT OR Apache-2.0) AND Unicode-3.0"
LICENCE_NAME = re.compile(r"(un)?licen[cs]e|copying", re.IGNORECASE)
# These must be passed on too, but grant no licence.
NOTICE_NAME = re.compile(r"notice|copyright", re.IGNORECASE)
NOT_LINKED = {"tests", "benches", "examples"}
HEAD = """\
Seam's programs contain the software below. Each entry says where its source code is available.
"""

Package = dict[str, Any]


class MissingText(Exception):
    """A component has no licence text."""


@dataclass
class Component:
    title: str
    facts: list[str]
    # By file name.
    texts: dict[str, str]


def linked_packages(metadata: dict[str, Any]) -> list[Package]:
    """The root's transitive dependencies, without Seam's crates and those that run only in builds or tests."""
    packages = {package["id"]: package for package in metadata["packages"]}
    dependencies = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
    linked: dict[str, Package] = {}
    pending = [metadata["resolve"]["root"]]
    while pending:
        for dependency in dependencies[pending.pop()]:
            package = packages[dependency["pkg"]]
            is_normal = any(kind["kind"] is None for kind in dependency["dep_kinds"])
            is_macro = any("proc-macro" in target["kind"] for target in package["targets"])
            if is_normal and not is_macro and package["id"] not in linked:
                linked[package["id"]] = package
                pending.append(package["id"])
    # Seam's own crates have no source other than their path.
    foreign = [package for package in linked.values() if package["source"] is not None]
    return sorted(foreign, key=lambda package: (package["name"], package["version"]))


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8-sig", errors="replace").strip("\n")


def shipped_texts(root: Path) -> dict[str, str]:
    """A crate's licence files and notices, including those of the code that it vendors."""
    texts = {}
    for path in sorted(root.rglob("*")):
        name = path.relative_to(root)
        is_legal = any(LICENCE_NAME.match(part) or NOTICE_NAME.match(part) for part in name.parts)
        if is_legal and path.is_file() and path.suffix != ".rs" and name.parts[0] not in NOT_LINKED:
            texts[str(name)] = read(path)
    return {name: text for name, text in texts.items() if text.strip()}


def standard_texts(title: str, licence: str | None, folder: Path) -> dict[str, str]:
    """The texts for an SPDX expression. Of a plain choice between licences one is enough."""
    words = re.findall(r"[\w.+-]+", licence or "")
    names = [word for word in words if word not in ("AND", "OR", "WITH")]
    texts = {name: read(path) for name in names if (path := folder / f"{name}.txt").is_file()}
    needs_all = "AND" in words or "WITH" in words
    if not texts or (needs_all and set(texts) != set(names)):
        raise MissingText(
            f"{title} ships no licence file, and {folder} has no text for its licence ({licence or 'none declared'})"
        )
    return texts


def describe(package: Package, standard: Path) -> Component:
    name, version, licence = package["name"], package["version"], package["license"]
    title = f"{name} {version}"
    root = Path(package["manifest_path"]).parent
    texts = shipped_texts(root)
    if declared := package["license_file"]:
        texts[declared] = read(root / declared)
    facts = [f"Licence: {licence or declared}", f"Source: https://crates.io/crates/{name}/{version}"]
    if package["authors"]:
        facts.append(f"Authors: {', '.join(package['authors'])}")
    # The licence of vendored code, in a subdirectory, is not the crate's own.
    if not declared and not any(LICENCE_NAME.match(file) for file in texts):
        texts |= standard_texts(title, licence, standard)
        facts.append("This crate ships no licence file. The standard text follows; its authors hold the copyright.")
        print(f"licences: {title} ships no licence file; using the standard text of {licence}", file=sys.stderr)
    return Component(title, facts, texts)


def render(components: list[Component]) -> str:
    """Prints each distinct text once, since most crates have the same copy of the Apache licence."""
    parts = [HEAD]
    first_use: dict[str, str] = {}
    for component in components:
        parts.append("\n".join([f"==== {component.title}", *component.facts, ""]))
        for file, text in component.texts.items():
            earlier = first_use.get(text)
            parts.append(f"---- {file}: identical to {earlier}, above\n" if earlier else f"---- {file}\n\n{text}\n")
            first_use.setdefault(text, f"{file} of {component.title}")
    return "\n".join(parts)


def output_of(*command: str) -> str:
    # In the project, so that rustup picks the toolchain that builds it.
    return subprocess.check_output(command, cwd=Path(__file__).resolve().parents[2], encoding="utf-8").strip()


def main(folder: Path, cargo_options: list[str]) -> None:
    rustc = dict(line.split(": ", 1) for line in output_of("rustc", "-vV").splitlines()[1:])
    docs = Path(output_of("rustc", "--print", "sysroot"), "share/doc/rust")
    std_notice, standard = docs / "COPYRIGHT-library.html", docs / "licenses"
    if not std_notice.is_file():
        raise MissingText(f"the standard library's notice {std_notice} is missing; use a toolchain from rustup")
    title = f"Rust standard library {rustc['release']}"
    facts = [f"Licence: {STD_LICENCE}", "Source: https://github.com/rust-lang/rust"]
    facts.append(f"{STD_FILE} has its copyright holders and the licences of its dependencies.")
    std = Component(title, facts, standard_texts(title, STD_LICENCE, standard))

    command = ["cargo", "metadata", "--quiet", "--locked", "--format-version=1", f"--filter-platform={rustc['host']}"]
    metadata = json.loads(output_of(*command, *cargo_options))
    crates = [describe(package, standard) for package in linked_packages(metadata)]

    folder.mkdir(parents=True, exist_ok=True)
    (folder / CRATES_FILE).write_text(render([*crates, std]), encoding="utf-8")
    shutil.copyfile(std_notice, folder / STD_FILE)


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        print(__doc__, file=sys.stderr)
        sys.exit(2)
    try:
        main(Path(sys.argv[1]), sys.argv[2:])
    except (MissingText, OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"licences: {error}")
