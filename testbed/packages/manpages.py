"""Generates man pages for seam-agent, seamctl and each subcommand from their --help.

Usage: manpages.py FOLDER_OF_PROGRAMS FOLDER_OF_PAGES VERSION
"""

import os
import re
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

PROGRAMS = ("seam-agent", "seamctl")
COLUMNS = 100
HEADING = re.compile(r"([A-Z][\w ]*):")
# In long help, an entry's description follows below it, indented further than any entry.
ENTRY = re.compile(r" {2,6}(\S.*?)(?: {2,}(.*))?")
# Commands are listed under several headings. Unlike options and arguments, they start with a small letter.
COMMAND = re.compile(r"[a-z][a-z-]*")
FILES = {
    "/etc/seam/agent.toml": "The configuration that the unit seam-agent.service uses.",
    "/var/lib/seam": "What the agent keeps from one start to the next.",
}


@dataclass
class Help:
    """Parsed --help output: paragraphs, and lists of terms with their paragraphs."""

    about: list[str] = field(default_factory=list)
    usage: list[str] = field(default_factory=list)
    lists: dict[str, dict[str, list[str]]] = field(default_factory=dict)
    after: list[str] = field(default_factory=list)


def main(programs: Path, pages: Path, version: str) -> None:
    made = time.gmtime(int(os.environ.get("SOURCE_DATE_EPOCH", time.time())))
    footer = f'"{time.strftime("%Y-%m-%d", made)}" "Seam {version}" "Seam Manual"'
    pages.mkdir(parents=True, exist_ok=True)
    for program in PROGRAMS:
        for command, said in helps(programs, [program]):
            text = "\n".join(page(command, said, footer)) + "\n"
            (pages / f"{'-'.join(command)}.1").write_text(text, encoding="utf-8")


def helps(programs: Path, command: list[str]) -> Iterator[tuple[list[str], Help]]:
    """Yields the help of a command and of all its subcommands."""
    text = subprocess.check_output(
        [str(programs / command[0]), *command[1:], "--help"],
        # No other variables, because the help shows their values.
        env={"COLUMNS": str(COLUMNS)},
        encoding="utf-8",
    )
    said = parse(text)
    yield command, said
    for entries in said.lists.values():
        for name in filter(COMMAND.fullmatch, entries):
            yield from helps(programs, [*command, name])


def parse(text: str) -> Help:
    about, found, rest = text.partition("\nUsage: ")
    if not found:
        raise ValueError(f"a help without a line of usage: {text}")
    usage, _, rest = rest.partition("\n\n")
    said = Help(
        about=[" ".join(part.split()) for part in about.strip().split("\n\n")],
        usage=[" ".join(way.split()) for way in re.split(r"\n +(?=seam)", usage)],
    )
    entries: dict[str, list[str]] | None = None
    meaning: list[str] = []
    after = ""
    for before, line in pairwise(["", *rest.splitlines()]):
        heading = HEADING.fullmatch(line)
        if heading and heading[1] != "Examples" and not after:
            entries = said.lists.setdefault(heading[1], {})
        elif after or entries is None or line[:1].strip():
            after += (" " if is_wrapped(before, line) else "\n") + line
        elif entry := ENTRY.fullmatch(line.rstrip()):
            meaning = entries[entry[1]] = [entry[2]] if entry[2] else []
        elif is_wrapped(before, line) and meaning:
            meaning[-1] += " " + line.strip()
        elif line.strip():
            meaning.append(" ".join(line.split()))
    for entries in said.lists.values():
        entries.pop("help", None)
    said.after = after.strip().split("\n\n") if after else []
    return said


def is_wrapped(before: str, line: str) -> bool:
    """Whether a line break is only due to wrapping: the line's first word did not fit on the previous line."""
    words = line.split()
    if not words or words[0] == "-":
        return False
    return len(f"{before} {words[0]}") > COLUMNS


def page(command: list[str], said: Help, footer: str) -> Iterator[str]:
    name = "-".join(command)
    yield f".TH {name.upper()} 1 {footer}"
    # Disable hyphenation, since readers copy options and paths from the page.
    yield from (".nh", ".ad l")
    yield from (".SH NAME", f"{name} \\- {escape(said.about[0].rstrip('.'))}")
    yield ".SH SYNOPSIS"
    yield "\n.br\n".join(syntax(usage) for usage in said.usage)
    if said.about[1:]:
        yield ".SH DESCRIPTION"
        yield from map(paragraph, said.about[1:])
    for heading, entries in said.lists.items():
        yield f".SH {heading.upper()}"
        for term, meaning in entries.items():
            tag = link(f"{name}-{term}") if COMMAND.fullmatch(term) else syntax(term)
            yield from (".TP", tag, "\n.br\n".join(map(prose, meaning)))
    yield from closing(said.after)
    if command == ["seam-agent"]:
        yield ".SH FILES"
        for path, what in FILES.items():
            yield from (".TP", f".I {escape(path)}", prose(what))
    above = ["-".join(command[:length]) for length in range(1, len(command))]
    others = above or [program for program in PROGRAMS if program != name]
    yield from (".SH SEE ALSO", ",\n".join(map(link, others)))


def closing(paragraphs: list[str]) -> Iterator[str]:
    """Renders the text after the options. "Exit status: …" starts a section of that name."""
    for number, text in enumerate(paragraphs):
        if titled := re.match(r"(Exit status|Examples?):[ \n]", text):
            yield f".SH {titled[1].upper()}"
            text = text[titled.end() :]
        elif number == 0:
            yield ".SH NOTES"
        yield paragraph(text)


def paragraph(text: str) -> str:
    """Renders a paragraph, keeping the help's explicit line breaks."""
    return ".PP\n" + "\n.br\n".join(map(prose, textwrap.dedent(text).splitlines()))


def prose(text: str) -> str:
    text = re.sub(r"\[env: (\w+)=\]", r"[environment: `\1`]", text)
    return re.sub(r"`([^`]+)`", r"\\fB\1\\fR", escape(text))


def syntax(text: str) -> str:
    """Renders literal text in bold, and placeholders in italics."""

    def font(word: re.Match[str]) -> str:
        value = word[1] or word[2]
        return f"\\fI{escape(value)}\\fR" if value else f"\\fB{escape(word[0])}\\fR"

    return re.sub(r"<([^>]+)>|\b([A-Z][A-Z_]+)\b|[\w-]+", font, text)


def link(name: str) -> str:
    return f"\\fB{escape(name)}\\fR(1)"


def escape(text: str) -> str:
    text = text.replace("\\", "\\e").replace("-", "\\-").replace("'", "\\(aq")
    text = re.sub(r"[^\x00-\x7f]", lambda sign: f"\\[u{ord(sign[0]):04X}]", text)
    return re.sub(r"(?m)^\.", r"\\&.", text)


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    main(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3])
