import shlex

import click
import pytest
from click.testing import CliRunner

from swarmlet.cli.framework.examples import EXAMPLES
from swarmlet.cli.root import cli
from tests.command_line import parsed

NOUNS = ("config", "context", "network", "node", "secret", "service", "stack", "swarm", "system")


def commands_of(*nouns: str) -> list[str]:
    """Nouns, and what can be done with them."""
    paths = []
    context = click.Context(cli)
    for noun in nouns:
        paths.append(noun)
        found = cli.get_command(context, noun)
        assert isinstance(found, click.Group)
        paths += [f"{noun} {verb}" for verb in found.list_commands(context)]
    return paths


@pytest.mark.parametrize("path", commands_of(*NOUNS))
def test_help_ends_with_an_example(path: str) -> None:
    shown = CliRunner().invoke(cli, [*path.split(), "--help"], prog_name="swarmlet").output

    assert shown.endswith(f"\nExample:\n  swarmlet {path} {EXAMPLES[path]}".rstrip() + "\n")


@pytest.mark.parametrize("path", EXAMPLES)
def test_every_help_example_is_a_valid_command_line(path: str) -> None:
    parsed([*path.split(), *shlex.split(EXAMPLES[path])])
