"""Each flag in the help of Docker Compose is one of ours, or gets a hint."""

import re
import subprocess

import click
import pytest

from swarmlet.cli.commands.compose.group import compose
from tests.docker_client import PROGRAMS

COMMANDS = "build config cp down exec logs ls ps pull restart run start stop up"
_OPTION = re.compile(r"^ {2}(?:(-\w), | {4})(--[\w-]+)( \w+)?(?: {2}|$)", re.MULTILINE)


@pytest.mark.integration
@pytest.mark.skipif(not (PROGRAMS / "docker-compose").exists(), reason="needs Docker Compose")
@pytest.mark.parametrize("name", ["", *COMMANDS.split()])
def test_every_docker_compose_flag_is_accepted_or_gets_a_hint(cluster, name):
    words = name.split()
    text = subprocess.check_output([PROGRAMS / "docker-compose", *words, "--help"], text=True)
    theirs = {flag: bool(value) for *flags, value in _OPTION.findall(text) for flag in flags if flag}
    command = compose.get_command(click.Context(compose), name) if name else compose
    options = [param for param in command.params if isinstance(param, click.Option)]
    ours = {flag: not option.is_flag for option in options for flag in option.opts}

    assert "--dry-run" in theirs
    for flag, takes_value in theirs.items():
        if flag in ours:
            assert ours[flag] == takes_value, flag
        else:
            result = cluster.run("compose", *words, flag)
            assert (result.exit_code, "\nInstead: " in result.stderr) == (125, True), result.stderr
