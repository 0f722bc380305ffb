"""The text of `swarmlet status`: complete, or shortened to one screen."""

import math
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime

from swarmlet.cli.output.pretty import ago
from swarmlet.client.terminal import one_line
from swarmlet.util.plurals import counted, first_few
lazy from swarmlet.api import pb

SCREEN_LINES = 20
_LABEL_WIDTH = 11
_ITEMS_MAX = 3
"""How many activities, effects or lines of a cause a shortened text has."""
_SEE_ALL = '"swarmlet status --all" shows everything in full.'


@dataclass(frozen=True)
class StatusText:
    report: pb.ListProblemsResponse
    now: datetime
    columns: int = 0
    """The width of the terminal; 0 without one, so that no line is wrapped."""

    def complete(self) -> list[str]:
        """Returns the lines of the full report, as `status --all` prints it."""
        entries = [list(self._entry(problem)) for problem in self.report.problems]
        return _paragraphs(
            *entries, self._summary(", ".join(self.report.down_services), self.report.under_way)
        )

    def screen(self) -> list[str]:
        """Returns the report cut to about SCREEN_LINES. The worst problem keeps its cause and remedy."""
        report, down = self.report, first_few(self.report.down_services)
        entries = [list(self._entry(problem)) for problem in report.problems]
        lines = _paragraphs(*entries, self._summary(down, report.under_way))
        if report.is_grouped or down != ", ".join(report.down_services):
            lines.append(_SEE_ALL)
        if self._height(lines) <= SCREEN_LINES:
            return lines
        summary = [*self._summary(down, _cut(report.under_way, _ITEMS_MAX)), _SEE_ALL]
        return _paragraphs(self._problems_within(SCREEN_LINES - self._height(summary) - 1), summary)

    def _problems_within(self, height: int) -> list[str]:
        """Returns the entries of the worst problems, and the titles of as many others as fit."""
        titles = [_title(problem) for problem in self.report.problems]
        lines: list[str] = []
        for problem in self.report.problems:
            forms = [_paragraphs(lines, list(form(problem))) for form in (self._entry, self._short_entry)]
            others = _cut(titles[1:], _ITEMS_MAX)
            fitting = [form for form in forms if self._height(_paragraphs(form, others)) <= height]
            if lines and not fitting:
                break
            lines, titles = fitting[0] if fitting else forms[-1], titles[1:]
        endings = (_paragraphs(lines, _cut(titles, count)) for count in range(height, 1, -1))
        shortest = _paragraphs(lines, _cut(titles, 1))
        return next((ending for ending in endings if self._height(ending) <= height), shortest)

    def _summary(self, down: str, under_way: Sequence[str]) -> list[str]:
        """Returns the lines on the whole swarm. `down` names the services that are down."""
        report, lines = self.report, []
        if down:
            count = len(report.down_services)
            verb = "is" if count == 1 else "are"
            lines.append(f"{count} of {counted(report.services, 'service')} {verb} down: {one_line(down)}.")
        elif report.is_current and not report.problems:
            verdict = "No problem so far" if under_way else "All is well"
            lines.append(
                f"{verdict}: {report.ready_nodes} of {counted(report.nodes, 'node')} ready, "
                f"{report.running_tasks} of {counted(report.wanted_tasks, 'task')} running."
            )
        if report.is_current:
            lines += (f"Under way: {one_line(line)}" for line in under_way)
        return _paragraphs(lines, *([f"Note: {one_line(note)}"] for note in report.notes))

    def _entry(self, problem: pb.ListedProblem) -> Iterator[str]:
        """Yields a problem's lines: its title, age, cause, effects and remedy."""
        yield _title(problem)
        if problem.HasField("since"):
            yield from self._labelled("Since:", ago(problem.since, self.now))
        yield from self._labelled("Cause:", problem.reason)
        for consequence in problem.consequences:
            yield from self._labelled("Effect:", one_line(consequence.title))
            yield from self._labelled("", f"{consequence.reason}\n{consequence.advice}", indent=2)
        yield from self._labelled("Remedy:", problem.advice)

    def _short_entry(self, problem: pb.ListedProblem) -> Iterator[str]:
        """Yields the entry with the beginning of its cause, and only the titles of its first effects."""
        short = pb.ListedProblem()
        short.CopyFrom(problem)
        short.reason = "\n".join(_cut(problem.reason.split("\n"), _ITEMS_MAX))
        del short.consequences[:]
        for title in _cut([effect.title for effect in problem.consequences], _ITEMS_MAX):
            short.consequences.add(title=title)
        return self._entry(short)

    def _labelled(self, label: str, text: str, indent: int = 0) -> Iterator[str]:
        """Yields the text's lines beside the label. All are indented, so no error can pass for a title."""
        margin = _LABEL_WIDTH + indent
        lines = [one_line(line) for line in text.split("\n") if line]
        if self.columns:
            width = max(self.columns - margin, 40)
            wrapper = textwrap.TextWrapper(width, break_long_words=False, break_on_hyphens=False)
            lines = [part for line in lines for part in wrapper.wrap(line)]
        for number, line in enumerate(lines):
            yield f"  {'' if number else label}".ljust(margin) + line

    def _height(self, lines: Sequence[str]) -> int:
        """Returns how many rows the lines take, with those that the terminal wraps."""
        return sum(math.ceil(len(line) / self.columns) or 1 for line in lines) if self.columns else len(lines)


def _title(problem: pb.ListedProblem) -> str:
    return f"{problem.severity.capitalize()}: {one_line(problem.title)}"


def _cut(lines: Sequence[str], count: int) -> list[str]:
    """Returns at most `count` lines, the last of which counts those that are left out."""
    if len(lines) <= count:
        return list(lines)
    return [*lines[: count - 1], f"... and {len(lines) - count + 1} more"]


def _paragraphs(*paragraphs: Sequence[str]) -> list[str]:
    """Joins the paragraphs that have lines, with an empty line between them."""
    return [line for paragraph in paragraphs if paragraph for line in ("", *paragraph)][1:]
