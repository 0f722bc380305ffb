"""Scripts and alerts that were written for a release find their names in every later version."""

import click
import pytest

from swarmlet.cli.root import cli
from swarmlet.node.metrics.catalogue import all_metrics
from tests.released import DIRECTORY


def lists(name):
    return pytest.mark.parametrize("file", sorted(DIRECTORY.glob(f"*/{name}")), ids=lambda f: f.parent.name)


@lists("commands.txt")
def test_every_released_command_still_has_its_released_flags(file):
    for line in file.read_text().splitlines():
        path, _, flags = line.partition(":")
        assert set(flags.split()) - accepted_flags(path) == set(), path


def accepted_flags(path):
    """Also those that the help does not show."""
    command = cli
    for name in path.split()[1:]:
        command = command.get_command(click.Context(command), name)
        assert command is not None, path
    return {name for param in command.params for name in (*param.opts, *param.secondary_opts)}


@lists("metrics.txt")
def test_every_released_metric_still_has_its_released_type(file):
    current = {f"{metric.name} {metric.kind.value}" for metric in all_metrics()}

    assert set(file.read_text().splitlines()) - current == set()
