"""Judges the rows, and writes them as a table in Markdown."""

from collections.abc import Callable
from dataclasses import dataclass

from benchmarks.weather.conditions import Row
from benchmarks.weather.trial import Outcome

_COLUMNS: dict[str, Callable[[Outcome], object]] = {
    "containers stopped": lambda outcome: len(outcome.stopped),
    "the same afterwards": lambda outcome: "yes" if outcome.has_same_containers else "no",
    "PostgreSQL restarts": lambda outcome: outcome.databases_restarted,
    "rows lost": lambda outcome: outcome.rows_lost,
    "elections": lambda outcome: outcome.elections,
    "writes": lambda outcome: outcome.writes,
    "longest wait for one, s": lambda outcome: f"{outcome.longest_wait_seconds:.0f}",
}
HEADING = f"| condition | {' | '.join(_COLUMNS)} | holds |\n{'|---' * (len(_COLUMNS) + 2)}|"


@dataclass(frozen=True)
class Result:
    row: Row
    swarmlet: Outcome
    docker: Outcome | None = None

    def misses(self) -> list[str]:
        """What does not hold: of the row's own requirement, and of those for every row."""
        ours = self.swarmlet
        found = [*self.row.requirement(ours), *ours.misses]
        if ours.error:
            found.append("the command failed")
        if ours.rows_lost:
            found.append("rows lost")
        if not ours.rows_acknowledged:
            found.append("PostgreSQL took no row")
        if not ours.is_at_rest:
            found.append("never at rest")
        if self.docker is not None and len(ours.stopped) > len(self.docker.stopped):
            found.append("more stopped than in Docker")
        return found

    def line(self) -> str:
        """A cell has Swarmlet's figure, and after a slash Docker's."""
        title = self.row.title
        if self.row.is_timed or self.swarmlet.seconds is not None:
            title += f", {self._cell(_seconds)}"
        for name in self.swarmlet.figures:
            both = (each.figures.get(name) for each in (self.swarmlet, self.docker) if each is not None)
            title += f"; {name}: {' / '.join(filter(None, both))}"
        misses = self.misses()
        verdict = f"**no: {', '.join(misses)}**" if misses else "yes"
        return f"| {' | '.join([title, *map(self._cell, _COLUMNS.values()), verdict])} |"

    def _cell(self, figure: Callable[[Outcome], object]) -> str:
        return " / ".join(str(figure(each)) for each in (self.swarmlet, self.docker) if each is not None)


def _seconds(outcome: Outcome) -> str:
    return "never" if outcome.seconds is None else f"{outcome.seconds:.1f} s"
