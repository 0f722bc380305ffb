"""Rules on command records (`pb.Work`), which track commands that have several steps.

Commands, control and the list of problems use them.
"""

from typing import Final

from swarmlet.api import pb

LEASE_SECONDS: Final = 30
"""A command that has not renewed its lease for this long no longer counts as running."""
RENEWAL_SECONDS: Final = LEASE_SECONDS / 3
RESUME_SECONDS: Final = 24 * 3600
"""After this time, an unfinished command on nodes or hosts counts as abandoned, and is not resumed."""

BEGUN_LABEL: Final = "swarmlet.restart"
"""Marks a node that is being restarted or upgraded.

The value lists the ids of the services that already lacked tasks before, separated by commas.
"""
DRAINED_LABEL: Final = "swarmlet.upgrade"
"""Marks a node that was drained for its restart or upgrade. The value is its previous availability."""
REBOOT_LABEL: Final = "swarmlet.reboot"
"""Marks a node from the start of its reboot until the whole command ends.

The value is the time at which the label was set, and the node's boot id before the reboot.
"""

_STACK: Final = "stack "


def stack_subject(stack: str) -> str:
    """Returns the name of the stack's command record."""
    return _STACK + stack


def is_for_stack(work: pb.Work) -> bool:
    """Whether the command record tracks a command on a stack, such as `compose up`."""
    return work.spec.name.startswith(_STACK)


def is_alive(work: pb.Work, now: float) -> bool:
    """Whether the recorded command is running, and its lease has not expired."""
    return work.state == pb.WORK_STATE_RUNNING and now < work.expires_at.seconds


def unfinished(work: pb.Work) -> list[pb.Work]:
    """Returns the command record unless it is finished, then any unfinished record that it superseded."""
    own_records = [work] if work.id and work.state != pb.WORK_STATE_FINISHED else []
    return [*own_records, work.displaced] if work.HasField("displaced") else own_records


def describe_work(work: pb.Work) -> str:
    """Returns a text like `"compose up" by user:ann on node1`."""
    author = work.author
    by = f" by {author.kind}:{author.name}" if author.kind else ""
    return f'"{work.spec.kind}"{by}' + (f" on {author.node}" if author.node else "")


def is_begun(node: pb.Node) -> bool:
    """Whether the node's labels show a restart or upgrade that has begun, and has not finished."""
    return BEGUN_LABEL in node.spec.labels or DRAINED_LABEL in node.spec.labels
