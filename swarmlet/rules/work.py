"""Rules on the records of work that has several steps, for commands, control and the list of problems."""

from __future__ import annotations

from typing import Final

from swarmlet.api import pb

LEASE_SECONDS: Final = 30
"""A command that has not reported for this long counts as gone."""
RENEWAL_SECONDS: Final = LEASE_SECONDS / 3
RESUME_SECONDS: Final = 24 * 3600
"""Older work on nodes and hosts counts as given up."""

BEGUN_LABEL: Final = "swarmlet.restart"
"""On a node during its turn: the ids of the services that lacked tasks before, separated by commas."""
DRAINED_LABEL: Final = "swarmlet.upgrade"
"""On a node that was drained for its turn: the availability that it had."""
REBOOT_LABEL: Final = "swarmlet.reboot"
"""From a node's turn to the end of the run: the time, and the id of the boot that is to end."""

_STACK: Final = "stack "


def stack_subject(stack: str) -> str:
    """Returns the name of the stack's command record."""
    return _STACK + stack


def is_for_stack(work: pb.Work) -> bool:
    return work.spec.name.startswith(_STACK)


def is_alive(work: pb.Work, now: float) -> bool:
    """Whether the recorded command is running, and its lease has not expired."""
    return work.state == pb.WORK_STATE_RUNNING and now < work.expires_at.seconds


def unfinished(work: pb.Work) -> list[pb.Work]:
    """Returns the command record unless it is finished, then any unfinished record that it superseded."""
    own = [work] if work.id and work.state != pb.WORK_STATE_FINISHED else []
    return [*own, work.displaced] if work.HasField("displaced") else own


def describe_work(work: pb.Work) -> str:
    """Returns a text like `"compose up" by user:ann on node1`."""
    author = work.author
    by = f" by {author.kind}:{author.name}" if author.kind else ""
    return f'"{work.spec.kind}"{by}' + (f" on {author.node}" if author.node else "")


def is_begun(node: pb.Node) -> bool:
    """Whether the node's labels show a restart or upgrade that has begun, and has not finished."""
    return BEGUN_LABEL in node.spec.labels or DRAINED_LABEL in node.spec.labels
