"""Problems of multi-step commands, such as deployments and node upgrades, that were left unfinished."""

from collections.abc import Iterator
from typing import Final

from swarmlet.api import pb
from swarmlet.monitoring.problems.detection import WARNING, Problem
from swarmlet.rules.commands.records import (
    REBOOT_LABEL,
    RESUME_SECONDS,
    describe_work,
    is_alive,
    is_begun,
    is_for_stack,
    stack_subject,
    unfinished,
)

UNRECORDED_SECONDS: Final = 600.0
"""How long a node may hold a restart lease without a command record, as with version 0.6."""

_ENDS: Final = {
    pb.WORK_STATE_RUNNING: "has stopped reporting",
    pb.WORK_STATE_INTERRUPTED: "was interrupted",
    pb.WORK_STATE_FAILED: "has failed",
}
_ROLLBACKS = {"compose up": "swarmlet compose -p {} rollback", "stack deploy": "swarmlet stack rollback {}"}


class WorkProblems:
    """Finds unfinished commands from their records and nodes' restart leases."""

    def __init__(self) -> None:
        self._records: dict[str, pb.Work] = {}
        self._names: dict[str, str] = {}
        self._restart_leases: dict[str, tuple[str, float]] = {}
        """By node id, for nodes with a restart lease: the command that ends it, and since when."""

    def apply(self, event: pb.WatchEvent) -> None:
        """Updates the tracked command records, node names and restart leases from a watch event."""
        is_gone = event.kind == pb.CHANGE_KIND_DELETE
        if event.object.HasField("work"):
            work = self._records.setdefault(event.object.work.id, pb.Work())
            work.CopyFrom(event.object.work)
            if is_gone or not unfinished(work):
                del self._records[work.id]
        elif event.object.HasField("node"):
            node = event.object.node
            self._names[node.id] = node.description.hostname or node.id
            _, since = self._restart_leases.pop(node.id, ("", node.updated_at.seconds))
            if is_gone:
                del self._names[node.id]
            elif is_begun(node):
                kind = "node reboot" if REBOOT_LABEL in node.spec.labels else "node upgrade"
                self._restart_leases[node.id] = (kind, since)

    def under_way(self, now: float) -> list[str]:
        """Describes the commands that still run."""
        alive = (work for work in self._records.values() if is_alive(work, now))
        lines = [f"{describe_work(work)}, for {self._subject(work)}" for work in alive]
        return lines + [f"the restart of {self._names[node_id]}" for node_id in self._unrecorded(now)]

    def problems(self, now: float) -> Iterator[Problem]:
        """Yields a warning for each command, node reboot or upgrade that has stopped before it finished."""
        for work in self._resumable(now):
            reason = f"{describe_work(work)} {_ENDS.get(work.state, _ENDS[pb.WORK_STATE_RUNNING])}."
            where = " in the project's folder" if work.spec.kind in ("compose up", "compose import") else ""
            remedy = f'To finish it, run "{work.spec.command}"{where}.'
            if not work.spec.command:
                remedy = "To finish it, make the same change in the dashboard again."
            if work.state == pb.WORK_STATE_FAILED and (undo := _ROLLBACKS.get(work.spec.kind)):
                command = undo.format(work.spec.name.removeprefix(stack_subject("")))
                remedy = (
                    f'If the release is at fault, correct it first, or go back with "{command}". {remedy}'
                )
            if is_for_stack(work):
                remedy += " Any other deployment, rollback or removal of the whole stack ends it too."
            title = f'"{work.spec.kind}" has not finished for {self._subject(work)}'
            yield Problem(WARNING, "work", work.spec.name, title, reason, work.created_at.seconds, remedy)
        for node_id in self._unrecorded(now):
            (kind, since), name = self._restart_leases[node_id], self._names[node_id]
            if now - since > UNRECORDED_SECONDS:
                title = f'"{kind}" has not finished for {name}'
                reason = "The node still has the labels of its turn to restart."
                remedy = f'To finish it, run "swarmlet {kind} {name}".'
                yield Problem(WARNING, "work", f"node {node_id}", title, reason, since, remedy)

    def _resumable(self, now: float) -> Iterator[pb.Work]:
        """Yields, for each subject, the unfinished command that no client runs and that can be resumed."""
        for record in self._records.values():
            work = min(unfinished(record), key=lambda candidate: candidate.spec.is_partial)
            # Only on a stack can some command always end it, if need be `stack rm`.
            is_abandoned = not is_for_stack(work) and now - work.expires_at.seconds > RESUME_SECONDS
            has_lost_nodes = work.spec.node_ids and self._names.keys().isdisjoint(work.spec.node_ids)
            if not (is_alive(record, now) or is_abandoned or has_lost_nodes):
                yield work

    def _unrecorded(self, now: float) -> list[str]:
        """Returns the nodes that hold a restart lease, but belong to no running or resumable command."""
        live_records = [
            *self._resumable(now),
            *(work for work in self._records.values() if is_alive(work, now)),
        ]
        return sorted(
            self._restart_leases.keys() - {node_id for work in live_records for node_id in work.spec.node_ids}
        )

    def _subject(self, work: pb.Work) -> str:
        """Names what the command acts on: up to three nodes, or else the name of its record."""
        names = sorted(self._names[node_id] for node_id in work.spec.node_ids if node_id in self._names)
        return ", ".join(names) if 0 < len(names) <= 3 else work.spec.name
