"""Writes the table in docs/reference/metrics.md from the catalogue: `python -m tools.metrics_table`."""

from pathlib import Path

from swarmlet.node.metrics.catalogue import Metric, Scope, all_metrics

DOCUMENT = Path(__file__).parents[1] / "docs" / "reference" / "metrics.md"
BEGIN, END = "<!-- python -m tools.metrics_table -->\n", "<!-- end -->\n"


def document() -> str:
    """The page as it should be: what is between the marks is made anew."""
    before, _, rest = DOCUMENT.read_text().partition(BEGIN)
    return before + BEGIN + "".join(map(_section, Scope)) + "\n" + END + rest.partition(END)[2]


def _section(by: Scope) -> str:
    rows = [_row(metric) for metric in all_metrics() if metric.by is by]
    return f"\n**From {by.value}**\n\n| metric | type | |\n|---|---|---|\n" + "".join(rows)


def _row(metric: Metric) -> str:
    labels = f"{{{','.join(metric.labels)}}}" if metric.labels else ""
    return f"| `{metric.name}{labels}` | {metric.kind.value} | {metric.meaning} |\n"


if __name__ == "__main__":
    DOCUMENT.write_text(document())
