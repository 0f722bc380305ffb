"""The figures of a step, how they miss its expectations, and the table of a run. Pure."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from tests.programs.lab import Command
from tests.programs.model import Alarms, Expect

_RECOVERY_SECONDS = 3.0
"""Failures that are closer to each other are one outage, also if some requests between them succeed."""
_COLUMNS = ("failed", "outage", "exit", "time", "alarms", "")


@dataclass(frozen=True)
class Result:
    case: str
    step: str
    expect: Expect
    command: Command
    requests: Sequence[tuple[float, str]]
    """When each was sent, and its error if it failed."""
    serves: bool
    alarms: Sequence[str]
    """One for each poll of `status` that named the case."""
    alarms_after_command: Sequence[str]
    old_replicas: int | None = None

    @property
    def errors(self) -> Counter[str]:
        return Counter(error for _, error in self.requests if error)

    @property
    def outage_seconds(self) -> float:
        """The longest time from a failed request to the success that ends its series of failures."""
        longest, began, recovered = 0.0, None, None
        for sent, error in self.requests:
            if error:
                if began is None or (recovered is not None and sent - recovered >= _RECOVERY_SECONDS):
                    began = sent
                recovered = None
            elif began is None or recovered is not None:
                continue
            else:
                recovered = sent
            longest = max(longest, sent - began)
        return longest

    @property
    def false_alarms(self) -> Sequence[str]:
        by_expectation = {Alarms.NEVER: self.alarms, Alarms.DURING_COMMAND: self.alarms_after_command}
        return by_expectation.get(self.expect.alarms, ())

    def misses(self) -> Iterator[str]:
        """Yields a sentence for each expectation that was missed."""
        expect, command = self.expect, self.command
        if command.status is None:
            yield f"cut off after {command.seconds:.0f} s"
        elif command.status not in expect.statuses:
            yield f"exit status {command.status}"
        elif command.seconds > expect.seconds:
            yield f"took {command.seconds:.0f} s, more than {expect.seconds:.0f} s"
        if self.errors and (not expect.outage_seconds or self.outage_seconds > expect.outage_seconds):
            yield f"an outage of {self.outage_seconds:.0f} s, with {dict(self.errors.most_common(3))}"
        if expect.serves and not self.serves:
            yield "requests still fail afterwards"
        if self.false_alarms:
            yield f"{len(self.false_alarms)} false alarms, such as {self.false_alarms[0]!r}"
        if expect.alarms is Alarms.REQUIRED and not self.alarms_after_command:
            yield "status does not name the service"
        if self.old_replicas != expect.old_replicas:
            yield f"{self.old_replicas} old replicas still run, not {expect.old_replicas}"
        for word in (word.format(case=self.case) for word in expect.mentions):
            if word not in command.stdout + command.stderr:
                yield f"the output lacks {word!r}"

    def report(self) -> str:
        """Returns the misses and the end of the command's output; nothing if all expectations were met."""
        misses = list(self.misses())
        if not misses:
            return ""
        output = [*self.command.stdout.splitlines()[-3:], *self.command.stderr.splitlines()[-5:]]
        lines = [f"{self.case}, {self.step}: {'; '.join(misses)}", *(f"    | {line}" for line in output)]
        return "\n".join(lines) + "\n"

    def cells(self) -> list[str]:
        return [
            f"{self.errors.total()}/{len(self.requests)}",
            f"{self.outage_seconds:.0f} s" if self.errors else "-",
            "cut" if self.command.status is None else str(self.command.status),
            f"{self.command.seconds:.0f} s",
            str(len(self.false_alarms) or "-"),
            "MISS" if any(self.misses()) else "ok",
        ]


def table(runs: Mapping[str, Sequence[Result]]) -> str:
    """Returns a row for each step, with the runs side by side under their titles. Alarms are false ones."""
    rows = [["case", "step", *(cell for _ in runs for cell in ("|", *_COLUMNS))]]
    for results in zip(*runs.values(), strict=True):
        figures = (cell for result in results for cell in ("|", *result.cells()))
        rows.append([results[0].case, results[0].step, *figures])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    aligns = [str.ljust, str.ljust, *[str.rjust] * (len(widths) - 2)]
    lines = [
        " ".join(align(cell, width) for align, cell, width in zip(aligns, row, widths, strict=True))
        for row in rows
    ]
    names, *groups = lines[0].split("|")
    titles = (f" {title}".ljust(len(group)) for title, group in zip(runs, groups, strict=True))
    return "".join(f"{line.rstrip()}\n" for line in ("|".join([" " * len(names), *titles]), *lines))
