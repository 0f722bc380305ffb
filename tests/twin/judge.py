"""Compares what both sides show after a command, and decides which differences pass. Pure.

A difference passes if the command's output has the words of a row in the manual's table, and that row is
about this command and this kind of difference. It then passes for as long as it stays the same.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

TABLE = Path(__file__).parents[2] / "docs/reference/differences.md"

View = Mapping[tuple[str, str], str]
"""What services see, by service and subject: "replicas", "/etc/image", a variable, or "./PATH"."""
COMMAND = "(command)"
"""In place of a service: what `run` or `exec` saw, the command's "status", and the "order" of stopping."""

STATUS, ORDER, REPLICAS = "exit status", "stop order", "running services"
IMAGE, VARIABLES = "image", "variables"
PROJECT_FILES, IGNORED_FILES = "project files", "ignored files"
WRITTEN_FILES, KEPT_FILES = "written files", "kept files"
_SUBJECTS = {"status": STATUS, "order": ORDER, "replicas": REPLICAS, "/etc/image": IMAGE}
KINDS = {*_SUBJECTS.values(), VARIABLES, PROJECT_FILES, IGNORED_FILES, WRITTEN_FILES, KEPT_FILES}


@dataclass(frozen=True)
class Difference:
    service: str
    subject: str
    compose: str
    swarmlet: str
    """Both are empty for what is missing."""

    @property
    def kind(self) -> str:
        if not self.subject.startswith("./"):
            return _SUBJECTS.get(self.subject, VARIABLES)
        if "task-" in self.compose:
            return WRITTEN_FILES
        if "task-" in self.swarmlet:
            return KEPT_FILES
        return IGNORED_FILES if "local-" in self.compose + self.swarmlet else PROJECT_FILES

    def __str__(self) -> str:
        values = f"{self.compose or 'missing'} under Compose, {self.swarmlet or 'missing'} under Swarmlet"
        return f"{self.kind}: {self.service} {self.subject} is {values}"


@dataclass(frozen=True)
class Row:
    commands: Set[str]
    kinds: Set[str]
    words: str
    """Of one line. "..." is any text, and SERVICE, FILE, FOLDER and MOUNT are those of the difference."""
    is_in_advance: bool = False
    """Whether it is about what a program may do later, so that the words were those of an earlier command."""

    def covers(self, verb: str, output: str, difference: Difference) -> bool:
        path = PurePosixPath(difference.subject)
        names = {
            "...": ".*",
            "SERVICE": re.escape(difference.service),
            "FILE": re.escape(path.name),
            "FOLDER": rf"\b{re.escape(path.parent.name)}\b",
            "MOUNT": rf"\S*/{re.escape(path.parts[0])}\S*",
        }
        parts = re.split(r"(\.\.\.|SERVICE|FILE|FOLDER|MOUNT)", self.words)
        pattern = "".join(names.get(part) or re.escape(part) for part in parts)
        return verb in self.commands and difference.kind in self.kinds and bool(re.search(pattern, output))


def read_table(text: str) -> list[Row]:
    """Raises ValueError for a row with an unknown kind, or without words."""
    rows = []
    for line in re.findall(r"^\| `.*", text, re.MULTILINE):
        commands, kinds, _, words = (cell.strip() for cell in line.strip("|").split("|"))
        verbs = set(re.findall(r"`(\w+)`", commands))
        row = Row(verbs, set(kinds.split(", ")), words.strip("`"), commands.endswith("in advance"))
        if not row.kinds <= KINDS or len(re.findall(r"\b[a-z]+\b", row.words)) < 2:
            raise ValueError(f"this row needs known kinds, and words that the command prints: {line}")
        rows.append(row)
    return rows


def differences(compose: View, swarmlet: View) -> Iterator[Difference]:
    """Of a service that runs on one side alone, only that is a difference."""
    both = {service for service, _ in compose} & {service for service, _ in swarmlet}
    for key in sorted({*compose, *swarmlet}):
        service, subject = key
        if compose.get(key) != swarmlet.get(key) and (service in both or subject == "replicas"):
            yield Difference(service, subject, compose.get(key, ""), swarmlet.get(key, ""))


@dataclass(frozen=True)
class Outcome:
    """Of one command on both sides."""

    verb: str
    output: str
    """Swarmlet's."""
    compose: View
    swarmlet: View
    before: View = field(default_factory=dict)
    """Swarmlet's view before the command."""
    started: Set[str] = frozenset()
    """The services that the command was to start, or to bring up to date."""
    pulled: Set[str] = frozenset()
    """The names of the files that `git pull` has changed on the server so far."""


class Judge:
    """Judges the commands of one play."""

    def __init__(self, rows: list[Row]) -> None:
        self._rows = rows
        self._earlier: list[Outcome] = []
        self._known: set[tuple[str, str, str]] = set()

    def findings(self, outcome: Outcome) -> list[Difference]:
        return [each for each in self._news(outcome) if not self._row_for(outcome, each)]

    def accept(self, outcome: Outcome) -> list[Row]:
        """Remembers the differences, so that each is reported once. Returns the rows that were needed."""
        news = list(self._news(outcome))
        for each in news:
            # Each command that works with outdated files must say so, and `up` must then bring them.
            is_outdated = each.kind in (PROJECT_FILES, IGNORED_FILES) and outcome.verb != "up"
            is_passing = each.service == COMMAND and not each.subject.startswith("./")
            if not is_outdated and not is_passing:
                self._known.add((each.subject, each.compose, each.swarmlet))
        rows = [self._row_for(outcome, each) for each in news]
        self._earlier.append(outcome)
        return [row for row in self._rows if row in rows]

    def _row_for(self, outcome: Outcome, difference: Difference) -> Row | None:
        for row in self._rows:
            commands = [outcome, *self._earlier] if row.is_in_advance else [outcome]
            if any(row.covers(each.verb, each.output, difference) for each in commands):
                return row
        return None

    def _news(self, outcome: Outcome) -> Iterator[Difference]:
        for each in differences(outcome.compose, outcome.swarmlet):
            is_known = (each.subject, each.compose, each.swarmlet) in self._known
            is_due = (
                outcome.verb == "up" and each.service in outcome.started and each.kind in (IMAGE, VARIABLES)
            )
            if (is_due or not is_known) and not _awaits_deployment(outcome, each):
                yield each


def _awaits_deployment(outcome: Outcome, difference: Difference) -> bool:
    """Whether `git pull` made the difference, and not the command: it reaches all running containers."""
    return (
        difference.service not in (COMMAND, *outcome.started)
        and difference.kind in (PROJECT_FILES, IGNORED_FILES, KEPT_FILES)
        and PurePosixPath(difference.subject).name in outcome.pulled
        and outcome.before.get((difference.service, difference.subject), "") == difference.swarmlet
    )
