"""Warns of the losses that a change would cause, or refuses the change.

A command that Docker has keeps its meaning: it warns, and prompts at a terminal. Swarmlet's own commands
refuse to lose data.
"""

import sys
from collections.abc import Iterable, Sequence
from copy import deepcopy
from typing import Any

import click

from swarmlet.api.errors import SwarmletError
from swarmlet.client import attention
from swarmlet.client.errors import CliError
from swarmlet.client.terminal import one_line
lazy from swarmlet.api import pb
lazy from swarmlet.client.client import Client
lazy from swarmlet.client.stack_client import cluster_of, result_of
lazy from swarmlet.rules.commands.losses import describe_loss, loses_data
lazy from swarmlet.rules.commands.notices import Notice
lazy from swarmlet.stack.losses import read_losses

ALLOW_FLAG = "--allow-data-loss"


def losses_of(client: Client, **change: Any) -> Sequence[pb.Loss]:
    """Returns the losses of a change, given as the fields of a PreviewLossesRequest. Raises CliError."""
    try:
        return result_of(read_losses(cluster_of(client), **change))
    except SwarmletError as error:
        raise CliError(error.message) from None


def losses_of_drain(client: Client, node: pb.Node) -> Sequence[pb.Loss]:
    """Returns what is lost if all tasks leave the node, as they also do when its host shuts down."""
    return losses_of(client, nodes=[drained(node)])


def drained(node: pb.Node) -> pb.Node:
    """Returns a copy of the node with the availability drain."""
    copy = deepcopy(node)
    copy.spec.availability = pb.NODE_AVAILABILITY_DRAIN
    return copy


def restarted(spec: pb.ServiceSpec) -> pb.ServiceSpec:
    """Returns a copy of the spec that replaces all tasks, and changes nothing else."""
    copy = deepcopy(spec)
    copy.task_template.force_update += 1
    return copy


def refuse_data_loss(losses: Iterable[pb.Loss], flag: str) -> None:
    """Raises CliError if data would be lost. The message names `flag` as the override."""
    if reasons := [describe_loss(loss) for loss in losses if loses_data(loss)]:
        raise CliError("\n".join([*reasons, f"Nothing was changed. To go on all the same, use {flag}"]))


class Warnings:
    """The warnings of one command. Each is given once, also if an update is tried again."""

    def __init__(self) -> None:
        self.can_ask = sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()
        self.given: set[str] = set()

    def announce(self, losses: Iterable[pb.Loss], *, is_accepted: bool = False) -> None:
        """Prints the new losses. Raises CliError if a user at a terminal declines a severe one."""
        new = [loss for loss in losses if describe_loss(loss) not in self.given]
        is_severe = any(loses_data(loss) or loss.kind == pb.LOSS_KIND_PATH_OPENS for loss in new)
        self.give(map(describe_loss, new), asks=is_severe and not is_accepted)

    def confirm(self, notice: Notice, *, asks: bool) -> None:
        """Prompts for confirmation of a destructive notice, or else adds it to the final summary.

        Prompts only with `asks`, at a terminal. Raises CliError if the user declines.
        """
        if asks and self.can_ask:
            self.give([one_line(str(notice))], asks=True)
        else:
            attention.add([notice._replace(is_destructive=True)])

    def give(self, texts: Iterable[str], *, asks: bool) -> None:
        """Prints the warnings. With `asks`, prompts at a terminal, and raises CliError if declined."""
        texts = list(dict.fromkeys(texts))
        attention.warn_first(texts, "WARNING: ")
        if asks and self.can_ask and not click.confirm("Are you sure you want to continue?", err=True):
            raise CliError("cancelled: nothing was changed")
        self.given.update(texts)
