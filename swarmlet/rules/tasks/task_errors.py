"""Explains to users why tasks do not run: the reason first, and each reason only once."""

from collections.abc import Callable, Iterable, Mapping, Sequence

from swarmlet.api import pb
from swarmlet.api.defaults import RESTART_DELAY_NS
from swarmlet.api.enum_names import word_of
from swarmlet.rules.nodes.rejections import cause_of
from swarmlet.rules.tasks.restart_policy import policy_of
from swarmlet.util.plurals import counted, first_few
from swarmlet.util.quantities import format_duration

REASONS_MAX = 5
LOST_MESSAGE = "task was not found on its node after a restart"
START_FAILED = "starting container failed: "
"""Released nodes report these two errors only in words: do not change them."""
NO_ADDRESSES = "addresses on this network's address pools"
"""Part of the error of a task whose network is full, in Docker's words."""


def never_started(task: pb.Task) -> bool:
    """Whether the task has ended before its container could start, so that it has no log."""
    return task.status.state == pb.TASK_STATE_REJECTED or START_FAILED in task.status.err


def was_interrupted(task: pb.Task) -> bool:
    """Whether the task's host or engine has ended it, as in a power loss."""
    status = task.status
    if status.state == pb.TASK_STATE_REJECTED or status.ended_after_probe:
        return False
    return status.interrupted or task.HasField("node_lost_at") or status.err == LOST_MESSAGE


def describe_timeout(limit_ns: int) -> str:
    """Returns the error of a task that has exceeded its schedule's timeout."""
    return f"task: stopped after its cron timeout of {format_duration(limit_ns)}"


def reason_of(task: pb.Task) -> str:
    """Why the task ended, in one line."""
    text = " ".join("".join(char if char.isprintable() else " " for char in task.status.err).split())
    if text:
        return text
    if task.status.state == pb.TASK_STATE_COMPLETE:
        return "its command ended with exit code 0, but a service's command must keep running"
    return "it ended without giving a reason"


def name_with_node(name: str, failed: pb.Task | None, node_of: Callable[[str], pb.Node | None]) -> str:
    """Adds the node to a replica's name, if its task has failed for something that this node lacks."""
    node = node_of(failed.node_id) if failed is not None and failed.slot and cause_of(failed) else None
    return name if node is None else f"{name} on {node.description.hostname}"


def state_of(task: pb.Task) -> str:
    """Returns the task's state as a word, followed by any detail that its node reports."""
    word = word_of(pb.TaskState, task.status.state)
    reported = task.status.wait_reason or task.status.not_ready.reason or task.status.message
    return f"{word} ({reported})" if reported and reported not in (word, "started", "prepared") else word


def describe_outcome(failed: pb.Task, *, is_given_up: bool) -> str:
    """Says how a task ended and whether it is restarted, such as "failed, tried again every 5s"."""
    word = "ended" if failed.status.state == pb.TASK_STATE_COMPLETE else "failed"
    policy = policy_of(failed)
    if failed.status.ended_after_probe:
        return f"{word}, tried again without the port check's connection"
    if is_given_up or policy.condition == pb.RESTART_CONDITION_NONE:
        return f"{word} and is not restarted"
    delay_ns = policy.delay_ns if policy.HasField("delay_ns") else RESTART_DELAY_NS
    if policy.max_delay_ns > delay_ns:
        return f"{word}, tried again after up to {format_duration(policy.max_delay_ns)}"
    return f"{word}, tried again " + (f"every {format_duration(delay_ns)}" if delay_ns else "at once")


def together(troubles: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    """Groups (name, reason) pairs into a list of names for each reason."""
    names: dict[str, list[str]] = {}
    for name, reason in troubles:
        names.setdefault(reason, []).append(name)
    return names


def format_failures(troubles: Mapping[str, Sequence[str]], *, at_least: int = 0) -> str:
    """Formats a line "names: reason" for each reason.

    Reasons beyond REASONS_MAX, or `at_least` if that is larger, are only counted.
    """
    lines = [f"{first_few(names)}: {reason}" for reason, names in troubles.items()]
    most = max(REASONS_MAX, at_least)
    rest = len(lines) - most
    return "\n".join(lines if rest <= 0 else [*lines[:most], f"and {counted(rest, 'other reason')}"])
