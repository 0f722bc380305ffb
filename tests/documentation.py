"""Extracts the code blocks of the documentation, and the commands in them.

Each block names its language: `sh` for commands, `console` for commands with a prompt and output, and any
other for text that is not run. `tests/e2e/test_documentation.py` runs the commands page by page, and
`tests/network/test_documentation.py` those of `ON_HOSTS`. A comment before a block skips it or gives a setup
command. A "not run" comment before the title skips the whole page:

    <!-- not run: needs a host of its own -->
    <!-- run first: echo hello >greeting -->

A block whose first line is a comment with a file name provides that file to later commands.
"""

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
"""The shell characters that end a command or its arguments."""
_FILE = re.compile(r"# ([\w.-]+\.\w+)\n")
_CHANGING = re.compile(r"(?=[a-z.:]*\d)[0-9a-z.:]{7,}|@if\d+|\d+\.\d+|\.{3}")
"""Addresses, ids, nodes, the kernel's numbers, times, and what a page leaves out."""


@dataclass(frozen=True)
class Typed:
    """A command in the documentation, with its documented output."""

    command: str
    shown: str
    """The documented output; empty if the page shows none."""

    def shows(self, printed: str) -> bool:
        """Whether `printed` contains the documented output, ignoring ids, addresses and times."""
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
        """The block's commands as a shell script, without prompts and output."""
        return "".join(step.command for step in self.typed)

    @property
    def file(self) -> str:
        """The file name in the block's leading comment; empty if the block is not a file."""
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
    """Yields the arguments of each call of `program` in a shell script."""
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
