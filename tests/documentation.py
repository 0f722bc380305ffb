"""The blocks of code in the documentation, and what is typed in them.

A block says what it is: `sh` for commands, `console` for commands after a prompt with what they
print, any other word for what nobody types. Commands are run by `tests/e2e/test_documentation.py`,
page by page, and those of `ON_HOSTS` by `tests/network/test_documentation.py`, unless a comment before
the block says why not; one before the page's title is for all its blocks. What a reader has by then,
and the test has not, another comment makes:

    <!-- not run: needs a host of its own -->
    <!-- run first: echo hello >greeting -->

A block whose first line is a comment with a file's name is that file, for the commands after it.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from markdown_it import MarkdownIt

ROOT = Path(__file__).parents[1]
PAGES = sorted(
    [
        *ROOT.glob("docs/**/*.md"),
        *ROOT.glob("examples/*/README.md"),
        ROOT / "README.md",
        ROOT / "CONTRIBUTING.md",
        ROOT / "CHANGELOG.md",
        ROOT / "SECURITY.md",
        ROOT / "ansible" / "README.md",
        ROOT / "vagrant" / "README.md",
    ]
)
ON_HOSTS = (ROOT / "docs" / "explanation" / "packets.md", ROOT / "docs" / "how-to" / "networks.md")
"""Pages whose commands need hosts with engines, and show what is in their kernels, in the test's order."""

_REMARK = re.compile(r"<!-- (not run|run first):\s+(.+?)\s*-->", re.DOTALL)
_TYPED = re.compile(r"^[$#] ((?:.*\\\n)*.*\n)((?:(?![$#] ).*\n)*)", re.MULTILINE)
"""A command after its prompt, and the lines up to the next one."""
_HERE_DOCUMENT = re.compile(r"<<-?\s*'?(\w+)'?.*?\n.*?^\s*\1$", re.DOTALL | re.MULTILINE)
_COMMENT = re.compile(r"(?:^|(?<=\s))#.*", re.MULTILINE)
_ASSIGNMENT = re.compile(r"\w+=")
_BETWEEN = "();<>|&\n"
"""What ends a command, or what it is told."""
_FILE = re.compile(r"# ([\w.-]+\.\w+)\n")
_CHANGING = re.compile(r"(?=[a-z.:]*\d)[0-9a-z.:]{7,}|@if\d+|\d+\.\d+|\.{3}")
"""Addresses, ids, nodes, the kernel's numbers, times, and what a page leaves out."""


@dataclass(frozen=True)
class Typed:
    command: str
    shown: str
    """What the page has it print; empty where it does not say."""

    def shows(self, printed: str) -> bool:
        """Whether what was printed has this in it, but for what is different every time."""
        words = (r"[\w.:@]+".join(map(re.escape, _CHANGING.split(word))) for word in self.shown.split())
        return re.search(r"\s+".join(words), printed) is not None


@dataclass(frozen=True)
class Block:
    page: Path
    line: int
    language: str
    """Empty where the block does not say."""
    text: str
    not_run: str
    """Why its commands are not run; empty where they are."""
    run_first: str = ""

    def __str__(self) -> str:
        return f"{self.page.relative_to(ROOT)}:{self.line}"

    @property
    def typed(self) -> list[Typed]:
        if self.language == "sh":
            return [Typed(self.text, "")]
        return [Typed(*found) for found in _TYPED.findall(self.text)] if self.language == "console" else []

    @property
    def commands(self) -> str:
        """What is typed, as a shell reads it."""
        return "".join(each.command for each in self.typed)

    @property
    def file(self) -> str:
        """The name of the file that this is."""
        found = None if self.commands else _FILE.match(self.text)
        return found[1] if found else ""


def blocks(page: Path) -> Iterator[Block]:
    remarks: dict[str, str] = {}
    of_page = ""
    for token in MarkdownIt("commonmark").parse(page.read_text()):
        if token.type == "html_block":
            remarks = dict(_REMARK.findall(token.content))
        elif token.type == "heading_open" and token.tag == "h1":
            of_page = remarks.pop("not run", "")
        elif token.type in ("fence", "code_block"):
            line = (token.map or [0])[0] + 1
            why_not = remarks.get("not run", of_page)
            yield Block(page, line, token.info.strip(), token.content, why_not, remarks.get("run first", ""))
            remarks = {}


def command_lines(text: str, program: str = "swarmlet") -> Iterator[list[str]]:
    """Every call of the program in a shell's text: the words after its name."""
    text = _HERE_DOCUMENT.sub("", text).replace("\\\n", " ")
    text = _COMMENT.sub("", text)
    for inner in re.findall(r"\$\(([^()]*)\)", text):
        yield from command_lines(inner, program)
    reader = shlex.shlex(text, posix=True, punctuation_chars=_BETWEEN)
    reader.whitespace, reader.whitespace_split, reader.commenters = " \t", True, ""
    command: list[str] = []
    for word in [*reader, ";"]:
        if word.strip(_BETWEEN):
            if command or not _ASSIGNMENT.match(word):
                command.append(word)
            continue
        if command and Path(command[0]).name == program:
            yield command[1:]
        command = []
