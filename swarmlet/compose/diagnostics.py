"""Collects errors and warnings while Compose files are read."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from swarmlet.compose.limits import TooLarge
from swarmlet.compose.yaml_loader import ComposeError

PROBLEMS_REPORTED_MAX = 50
PROBLEMS_MAX = 500
"""Reading stops after this many errors, since each may cost a search for a suggestion."""


@dataclass
class Diagnostics:
    """The findings in all files of a project. Each is reported once, however often an alias repeats it."""

    problems: list[ComposeError] = field(default_factory=list)
    ignored: set[str] = field(default_factory=set)
    """Keys that a swarm does not support."""
    relative_mounts: set[str] = field(default_factory=set)
    """The sources of bind mounts that are relative to a folder of this computer."""
    _warnings: dict[tuple[str, str], set[int]] = field(default_factory=dict)

    def add(self, problem: ComposeError) -> None:
        """Records an error, to be reported with all others. Raises TooLarge if there are too many."""
        self.problems.append(problem)
        if len(self.problems) >= PROBLEMS_MAX:
            error = TooLarge(f"{self._format_errors()}\nReading stopped after {PROBLEMS_MAX} errors")
            error.is_located = True
            raise error

    def warn(self, file: str, line: int, text: str) -> None:
        """Records a warning about a value that Docker interprets in a way the author hardly meant."""
        self._warnings.setdefault((file, text), set()).add(line)

    def check(self) -> None:
        """Raises ComposeError with all errors, a line each."""
        if self.problems:
            raise ComposeError(self._format_errors())

    def _format_errors(self) -> str:
        reported: dict[tuple[str, int, str], str] = {}
        for problem in self.problems:
            reported.setdefault((problem.file, problem.line, problem.reason), str(problem))
        lines = [reported[position] for position in sorted(reported, key=lambda position: position[:2])]
        if len(lines) > PROBLEMS_REPORTED_MAX:
            lines[PROBLEMS_REPORTED_MAX:] = [f"... and {len(lines) - PROBLEMS_REPORTED_MAX} more"]
        return "\n".join(lines)

    def warnings(self) -> Sequence[str]:
        """The warnings, each once with all its lines: `stack.yml:3, 7: ...`."""
        return [
            f"{file}:{', '.join(str(line) for line in sorted(lines))}: {text}"
            for (file, text), lines in sorted(self._warnings.items())
        ]


def ignored_options(ignored: set[str], deprecated: Mapping[str, str]) -> list[str]:
    """Returns the warnings about unsupported and deprecated keys, worded as by Docker's client."""
    warnings = []
    unsupported = sorted(ignored - deprecated.keys())
    if unsupported:
        warnings.append(f"Ignoring unsupported options: {', '.join(unsupported)}\n")
    reported = [f"{key}: {deprecated[key]}" for key in sorted(ignored & deprecated.keys())]
    if reported:
        warnings.append("Ignoring deprecated options:\n\n" + "\n\n".join(reported) + "\n")
    return warnings
