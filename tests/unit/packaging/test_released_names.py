"""Scripts and alerts that were written for a release find their names in every later version."""

import pytest

from swarmlet.cli.commandtree import command_infos
from swarmlet.node.metrics.catalogue import all_metrics
from tests.released import DIRECTORY


def lists(name):
    return pytest.mark.parametrize("file", sorted(DIRECTORY.glob(f"*/{name}")), ids=lambda f: f.parent.name)


@lists("commands.txt")
def test_every_released_command_has_its_flags(file):
    current = {
        command.path: {name for flag in command.flags for name in flag.names} for command in command_infos()
    }

    for line in file.read_text().splitlines():
        path, _, flags = line.partition(":")
        assert set(flags.split()) - current[path] == set(), path


@lists("metrics.txt")
def test_every_released_metric_has_its_type(file):
    current = {f"{metric.name} {metric.kind.value}" for metric in all_metrics()}

    assert set(file.read_text().splitlines()) - current == set()
