"""How the leader's costs grow with the number of nodes: `scale --part published` for several numbers."""

from __future__ import annotations

import argparse
import json
import math
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.harness import WIDTH

NODES = (100, 300, 1_000, 2_000, 5_000)
UPDATED_NODES_MAX = 1_000
"""With more, the process that stands for the nodes falls behind during updates."""
HIDDEN = (
    "nodes spread over the managers",
    "nodes spread over the managers, processor time",
    "tasks stopped",
    "lost sessions",
)
"""They are no costs of the leader, or say how the measurement went."""


def measured(nodes: int, directory: str) -> tuple[bool, dict[str, float]]:
    """Whether all targets were met, and the figures. In a process of its own, whose memory begins small."""
    with tempfile.TemporaryDirectory(prefix="swarmlet-bench-") as parent:
        found = Path(parent) / "figures"
        command = [sys.executable, "-m", "benchmarks.scale", "--part", "published", "--nodes", str(nodes)]
        command += ["--directory", directory, "--json", str(found)]
        if nodes > UPDATED_NODES_MAX:
            command.append("--without-updates")
        subprocess.run(command, stdout=sys.stderr, check=False)
        if not found.exists():
            raise SystemExit(f"the measurement with {nodes} nodes failed")
        report = json.loads(found.read_text())
        return report["met"], report["figures"]


def growth(costs: Mapping[int, float]) -> str:
    """By how much a cost, by number of nodes, is multiplied when the nodes are ten times as many."""
    fewest, most = min(costs), max(costs)
    if fewest == most or costs[fewest] <= 0 or costs[most] <= 0:
        return ""
    factor = (costs[most] / costs[fewest]) ** (1 / math.log10(most / fewest))
    return f"{factor:.1f}"


def table(found: Mapping[int, Mapping[str, float]]) -> Table:
    """`found` has the figures by number of nodes."""
    shown = Table(title="growth", title_justify="left")
    for heading in ("nodes", *(f"{nodes:,}" for nodes in found), "factor for 10 x"):
        shown.add_column(heading)
    names = dict.fromkeys(name for metrics in found.values() for name in metrics)
    for name in names:
        if name not in HIDDEN and not name.endswith(", all"):
            costs = {nodes: metrics[name] for nodes, metrics in found.items() if name in metrics}
            cells = (f"{costs[nodes]:.3g}" if nodes in costs else "" for nodes in found)
            shown.add_row(name, *cells, growth(costs))
    return shown


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.growth")
    parser.add_argument(
        "nodes", type=int, nargs="*", default=NODES, help=f"default {' '.join(map(str, NODES))}"
    )
    parser.add_argument("--directory", default="/dev/shm", help="for the leader's state; default /dev/shm")
    options = parser.parse_args(arguments)
    results = {nodes: measured(nodes, options.directory) for nodes in sorted(options.nodes)}
    Console(width=WIDTH).print(table({nodes: metrics for nodes, (_, metrics) in results.items()}))
    return 0 if all(met for met, _ in results.values()) else 1


if __name__ == "__main__":
    raise SystemExit(main())
