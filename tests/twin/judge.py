"""Compares what both sides show after a command, and decides which differences pass. Pure.

A difference passes if one line of the command's output has the words of a row in the manual's table, and that
row is about this command and this kind of difference. For a file, the line must name it or a folder around
it. The difference then passes for as long as it stays the same, but each `up` must name again what the
checkout has and a service does not see. No row can excuse a file that was lost.
"""

import re
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePosixPath

TABLE = Path(__file__).parents[2] / "docs/reference/differences.md"

type View = Mapping[tuple[str, str], str]
"""What services see, by service and subject: "replicas", "/etc/image", a variable, or "./PATH"."""
COMMAND = "(command)"
"""In place of a service: what `run` or `exec` saw, the command's "status", and the "order" of stopping."""

STATUS, ORDER, REPLICAS = "exit status", "stop order", "running services"
IMAGE, VARIABLES = "image", "variables"
TRACKED_FILES, UNTRACKED_FILES = "tracked files", "untracked files"
WRITTEN_FILES, KEPT_FILES = "files that a task wrote", "files that only the swarm has"
IMAGE_FILES, LOST_FILES = "image's files", "lost files"
_SUBJECTS = {"status": STATUS, "order": ORDER, "replicas": REPLICAS, "/etc/image": IMAGE}
_FILE_KINDS = {TRACKED_FILES, UNTRACKED_FILES, WRITTEN_FILES, KEPT_FILES}
KINDS = {*_SUBJECTS.values(), VARIABLES, *_FILE_KINDS}
"""Those that a row may have."""
ROOT_TARGET = "app"
"""Where services mount the whole project. Each other path of the project is mounted under its own name."""
_ROUTINE = "Mount of "
"""Begins the lines that `up` prints also when all is well."""


@dataclass(frozen=True)
class Difference:
    service: str
    subject: str
    compose: str
    swarmlet: str
    """Both are empty for what is missing."""
    is_loss: bool = False
    """Whether the service had Compose's version under Swarmlet too, and git cannot bring that back."""

    @property
    def path(self) -> PurePosixPath:
        """In the project."""
        return PurePosixPath(self.subject.removeprefix(f"./{ROOT_TARGET}/"))

    @property
    def kind(self) -> str:
        if not self.subject.startswith("./"):
            return _SUBJECTS.get(self.subject, VARIABLES)
        if self.is_loss:
            return LOST_FILES
        if "image-" in self.compose + self.swarmlet:
            return IMAGE_FILES
        if "task-" in self.compose:
            return WRITTEN_FILES
        if "task-" in self.swarmlet:
            return KEPT_FILES
        return UNTRACKED_FILES if "local-" in self.compose + self.swarmlet else TRACKED_FILES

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
        if verb not in self.commands or difference.kind not in self.kinds:
            return False
        lines = output.splitlines()
        if difference.kind == WRITTEN_FILES:
            lines = [line for line in lines if not line.startswith(_ROUTINE)]
        return any(self._matches(line, difference) for line in lines)

    def _matches(self, line: str, difference: Difference) -> bool:
        path = difference.path
        folders = [name for folder in path.parents[:-1] for name in _names_for(folder, line)]
        names = {
            "...": ".*",
            "SERVICE": rf"\b{re.escape(difference.service)}\b",
            "FILE": _one_of([*_names_for(path, line), *(f"{name}/" for name in folders)]),
            "FOLDER": _one_of([*folders, *(f"{name}/" for name in folders)]),
            "MOUNT": rf"\S*/{re.escape(PurePosixPath(difference.subject).parts[0])}\b\S*",
        }
        parts = re.split(r"(\.\.\.|SERVICE|FILE|FOLDER|MOUNT)", self.words)
        return bool(re.search("".join(names.get(part) or re.escape(part) for part in parts), line))


def _names_for(path: PurePosixPath, line: str) -> list[str]:
    """The path, and what is left of it below each folder that the line names, by its path or its volume."""
    names = [str(path), f"./{path}"]
    for folder in path.parents[:-1]:
        volume = rf"_dir-{re.escape('-'.join(folder.parts))}(-[0-9a-f]{{6}})?(?![\w-])"
        if re.search(f"{_one_of([str(folder), f'./{folder}'])}|{volume}", line):
            names.append(str(path.relative_to(folder)))
    return names


def _one_of(paths: list[str]) -> str:
    """A pattern for one of the paths, but not for a part of a longer one."""
    return rf"(?<![\w./-])(?:{'|'.join(map(re.escape, paths)) or '(?!)'})(?![\w/-]|\.\w)"


def read_table(text: str) -> list[Row]:
    """Raises ValueError for a row with an unknown kind, without words, or about any file."""
    rows = []
    for line in re.findall(r"^\| `.*", text, re.MULTILINE):
        commands, kinds, _, words = (cell.strip() for cell in line.strip("|").split("|"))
        verbs = set(re.findall(r"`(\w+)`", commands))
        row = Row(verbs, set(kinds.split(", ")), words.strip("`"), commands.endswith("in advance"))
        if not row.kinds <= KINDS or len(re.findall(r"\b(?:[a-z]+|NOT)\b", row.words)) < 2:
            raise ValueError(f"this row needs known kinds, and words that the command prints: {line}")
        if row.kinds & _FILE_KINDS and not re.search("FILE|FOLDER|MOUNT", row.words):
            raise ValueError(f"this row needs the name of the file or its folder: {line}")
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
    """The files that `git pull` has changed on the server so far."""
    checkout: Mapping[str, str] = field(default_factory=dict)
    """What Swarmlet's checkout has, by "./PATH", unless it is listed as data."""
    mirrored: Set[str] = frozenset()
    """Without git, the files in folders to which no service writes. To lack one is the way to remove it."""

    def offers(self, difference: Difference) -> bool:
        """Whether Swarmlet's checkout has the version that Compose shows."""
        return self.checkout.get(f"./{difference.path}") == difference.compose


class Judge:
    """Judges the commands of one play."""

    def __init__(self, rows: list[Row]) -> None:
        self._rows = rows
        self._earlier: list[Outcome] = []
        self._known: set[tuple[str, str, str]] = set()
        self._last: dict[tuple[str, str], str] = {}
        """Swarmlet's view of each service when it last ran."""
        self._given: set[tuple[str, str]] = set()
        """The subjects and contents that Swarmlet has shown, or could have imported."""

    def note_import(self, output: str, server: View) -> None:
        """`server` is Compose's view before it stopped."""
        self._earlier.append(Outcome("import", output, server, {}))
        self._given |= {(subject, content) for (_, subject), content in server.items()}

    def findings(self, outcome: Outcome) -> list[Difference]:
        return [each for each in self._news(outcome) if not self._row_for(outcome, each)]

    def accept(self, outcome: Outcome) -> list[Row]:
        """Remembers the differences, so that each is reported once. Returns the rows that were needed."""
        news = list(self._news(outcome))
        for each in news:
            # Each command that works with outdated files must say so, and `up` must then bring them.
            is_outdated = each.kind in (TRACKED_FILES, UNTRACKED_FILES) and outcome.verb != "up"
            is_passing = each.service == COMMAND and not each.subject.startswith("./")
            if not is_outdated and not is_passing:
                self._known.add((each.subject, each.compose, each.swarmlet))
        rows = [self._row_for(outcome, each) for each in news]
        self._earlier.append(outcome)
        running = {key: value for key, value in outcome.swarmlet.items() if key[0] != COMMAND}
        services = {service for service, _ in running}
        self._last = {key: value for key, value in self._last.items() if key[0] not in services} | running
        self._given |= {(subject, content) for (_, subject), content in running.items()}
        return [row for row in self._rows if row in rows]

    def _row_for(self, outcome: Outcome, difference: Difference) -> Row | None:
        # An import can only tell of what the server had then.
        earlier = [e for e in self._earlier if e.verb != "import" or difference.compose in e.compose.values()]
        for row in self._rows:
            commands = (
                [outcome, *earlier] if row.is_in_advance and not _is_due(outcome, difference) else [outcome]
            )
            if any(row.covers(each.verb, each.output, difference) for each in commands):
                return row
        return None

    def _news(self, outcome: Outcome) -> Iterator[Difference]:
        for each in differences(outcome.compose, outcome.swarmlet):
            is_known = (each.subject, each.compose, each.swarmlet) in self._known
            if (is_known and not _is_due(outcome, each)) or _awaits_deployment(outcome, each):
                continue
            was_given = (each.subject, each.compose) in self._given
            if each.kind == UNTRACKED_FILES and each.compose and not (was_given or outcome.offers(each)):
                # It was copied to the server from a checkout that has never deployed it.
                continue
            had_it = self._last.get((each.service, each.subject)) == each.compose
            is_removed = str(each.path) in outcome.mirrored and not (each.swarmlet or outcome.offers(each))
            is_unique = re.search("task-|local-", each.compose) is not None
            yield replace(each, is_loss=had_it and is_unique and not is_removed)


def _is_due(outcome: Outcome, difference: Difference) -> bool:
    """Whether this command was to end the difference, whatever earlier ones have said."""
    is_deployed = outcome.verb == "up" and difference.service in outcome.started
    return is_deployed and (outcome.offers(difference) or difference.kind in (IMAGE, VARIABLES))


def _awaits_deployment(outcome: Outcome, difference: Difference) -> bool:
    """Whether `git pull` made the difference, and not the command: it reaches all running containers."""
    return (
        difference.service not in (COMMAND, *outcome.started)
        and difference.kind in (TRACKED_FILES, UNTRACKED_FILES, KEPT_FILES)
        and str(difference.path) in outcome.pulled
        and outcome.before.get((difference.service, difference.subject), "") == difference.swarmlet
    )
