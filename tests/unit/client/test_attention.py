"""The summary of notices that a command prints last."""

import click
from click.testing import CliRunner

from swarmlet.client import attention
from swarmlet.client.losses import Warnings
from swarmlet.rules.commands.notices import Notice

KEPT = Notice("a is not sent", "Add this:\nx-swarmlet:\n  files: [./a]")
REMOVED = Notice("removing b\nc", "Bring it back", is_destructive=True)
BLOCK = """
Needs attention:
- removing b\\nc
  Bring it back
- a is not sent
  Add this:
  x-swarmlet:
    files: [./a]
"""


def output_of(act):
    return CliRunner().invoke(click.command()(act)).output


def test_a_destructive_notice_is_shown_before_the_change_and_all_notices_at_the_end():
    @attention.block()
    def act():
        with attention.block():
            attention.add([KEPT, REMOVED, KEPT])
        for step in ("first", "second"):
            Warnings().announce([])
            click.echo(step)

    assert output_of(act) == f"WARNING: removing b\\nc\nfirst\nsecond\n{BLOCK}"


def test_the_notice_block_is_shown_when_the_command_fails():
    @attention.block()
    def act():
        attention.add([KEPT, REMOVED])
        raise click.ClickException("failed")

    assert output_of(act) == f"{BLOCK}\nError: failed\n"


def test_no_block_is_shown_without_notices_and_notices_outside_a_block_print_at_once():
    def act():
        with attention.block():
            pass
        attention.add([REMOVED])
        attention.warn(["Warning: late"])

    assert output_of(act) == "removing b\\nc. Bring it back\nWarning: late\n"
