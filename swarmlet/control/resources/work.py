"""Records of multi-step commands, and the fencing that stops a superseded command.

A subject, such as a stack, has one record, which belongs to the latest command. The record stays after that
command has finished, so that an older command that resumes later learns which command superseded it.
"""

from copy import deepcopy
from typing import Final

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, Superseded
from swarmlet.api.ids import id_from
from swarmlet.control.base import ControlBase
from swarmlet.rules.commands.records import LEASE_SECONDS, describe_work, is_alive, unfinished
from swarmlet.store.authors import current_author
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables

RECORDS_MAX: Final = 500
SPEC_BYTES_MAX: Final = 128 << 10
LEASE_SECONDS_MAX: Final = 600
_SUBJECT_LENGTH: Final = 12
"""A record's id begins with this many characters of its subject's digest, so its successor can be found."""


class CommandRecords(ControlBase):
    async def get_work(self, request: pb.GetWorkRequest) -> pb.GetWorkResponse:
        """Returns the command record of a subject, such as a stack, and the manager's current time."""
        view = self.store.view
        response = pb.GetWorkResponse(work=view.work.by_name(request.name))
        response.time.FromDatetime(self.now())
        return response

    async def begin_work(self, request: pb.BeginWorkRequest) -> pb.BeginWorkResponse:
        """Creates a command record, which supersedes the previous record of the same subject.

        Raises Superseded if a command that started later has already replaced that record.
        """
        spec, operation_id = request.spec, self._operation_id(request.operation_id)
        if not (spec.name and spec.kind) or spec.ByteSize() > SPEC_BYTES_MAX:
            raise InvalidArgument(f"work needs a name and a kind, and has at most {SPEC_BYTES_MAX} bytes")
        response = pb.BeginWorkResponse(
            id=id_from(spec.name)[-_SUBJECT_LENGTH:] + id_from(operation_id)[_SUBJECT_LENGTH:]
        )

        def begin(transaction: Transaction) -> None:
            view = transaction.view
            work = pb.Work(id=response.id, spec=spec, author=current_author(), started_at=request.started_at)
            work.expires_at.seconds = int(self.now().timestamp()) + LEASE_SECONDS
            response.ClearField("overtaken")
            if (former_record := view.work.by_name(spec.name)) is None:
                _make_room(transaction)
            else:
                # Clocks only decide between commands that have overlapped.
                is_later = former_record.started_at.ToNanoseconds() > request.started_at.ToNanoseconds()
                if former_record.id != request.seen_id and is_later:
                    raise _superseded(describe_work(former_record))
                transaction.delete(pb.Work, former_record.id)
                if unfinished_records := unfinished(former_record):
                    response.overtaken.CopyFrom(unfinished_records[0])
                    work.displaced.CopyFrom(
                        min(unfinished_records, key=lambda record: record.spec.is_partial)
                    )
                    work.displaced.ClearField("displaced")
                    # Inherit the restart lease, because the superseded command's node may be restarting.
                    work.turn = former_record.turn if self._has_restart_lease(former_record) else ""
            transaction.create(work)

        response.index = await self._commit(operation_id, begin)
        return response

    async def update_work(self, request: pb.UpdateWorkRequest) -> pb.UpdateWorkResponse:
        """Renews a command record's lease, stores its state, and acquires or releases the restart lease.

        Changes nothing if the command has ended, or the response has an `obstacle`. Raises Superseded if the
        command was superseded, even after it has ended.
        """
        if request.state not in pb.WorkState.values() or request.lease_seconds > LEASE_SECONDS_MAX:
            raise InvalidArgument(f"unknown state of work, or a lease of more than {LEASE_SECONDS_MAX} s")
        response = pb.UpdateWorkResponse()

        def update(transaction: Transaction) -> None:
            current = _current(transaction.view, request.id)
            response.obstacle = self._obstacle(transaction.view, current, request.turn)
            if current.state != pb.WORK_STATE_RUNNING or response.obstacle:
                return
            with transaction.edit(current) as work:
                lease_seconds = request.lease_seconds or LEASE_SECONDS
                work.expires_at.seconds = int(self.now().timestamp()) + lease_seconds
                if request.HasField("turn"):
                    work.turn = request.turn
                if request.turn:
                    self._take_restart_lease(transaction, work)
                if request.restarted_node_id in work.spec.node_ids:
                    work.spec.node_ids.remove(request.restarted_node_id)
                _set_state(work, request.state)

        response.index = await self._commit(request.operation_id, update)
        return response

    def _has_restart_lease(self, work: pb.Work) -> bool:
        """Whether the command holds an unexpired restart lease.

        The lease outlasts an interruption of the command, because the node may be about to go down.
        """
        return bool(work.turn) and self.now().timestamp() < work.expires_at.seconds

    def _obstacle(self, view: Tables, work: pb.Work, node_id: str) -> str:
        """Says why the command cannot get the node's restart lease; empty if it can, or names no node."""
        for other in view.work if node_id else ():
            can_inherit_lease = other.turn == node_id and other.state != pb.WORK_STATE_RUNNING
            if other.id != work.id and self._has_restart_lease(other) and not can_inherit_lease:
                return f"it is the turn of {view.hostname(other.turn)}, for {describe_work(other)}"
        return ""

    def _take_restart_lease(self, transaction: Transaction, work: pb.Work) -> None:
        """Revokes the restart lease (the right to restart a node) of all unfinished commands but `work`.

        A dead command of the same kind that still lists the leased node is superseded.
        """
        for other in transaction.view.work:
            if other.id == work.id or not (other.spec.node_ids and unfinished(other)):
                continue
            changed = deepcopy(other)
            changed.turn = ""
            is_gone = not is_alive(other, self.now().timestamp())
            if is_gone and other.spec.kind == work.spec.kind and work.turn in other.spec.node_ids:
                changed.overtaken_by = describe_work(work)
                changed.spec.node_ids.remove(work.turn)
                if not changed.spec.node_ids:
                    _set_state(changed, pb.WORK_STATE_FINISHED)
            if changed != other:
                transaction.update(changed)


def fence(transaction: Transaction, work_id: str) -> None:
    """Raises Superseded for a write of a superseded command. Else notes that the command has made changes."""
    work = _current(transaction.view, work_id)
    if not work.has_changes:
        with transaction.edit(work) as changed:
            changed.has_changes = True


def _current(view: Tables, work_id: str) -> pb.Work:
    """Returns the command record with this id. Raises Superseded if it was superseded."""
    work = view.work.get(work_id)
    if work is None:
        successors = view.work.by_id_prefix(work_id[:_SUBJECT_LENGTH])
        raise _superseded(describe_work(successors[0]) if successors else "another command")
    if work.overtaken_by:
        raise _superseded(work.overtaken_by)
    return work


def _superseded(by: str) -> Superseded:
    """Builds the error for a command that was superseded by the command that `by` describes."""
    return Superseded(f"{by} has overtaken this command, which changes nothing more")


def _set_state(work: pb.Work, state: pb.WorkState.ValueType) -> None:
    """Sets a command record's state, and clears the fields that an ended command no longer needs."""
    if state == pb.WORK_STATE_FINISHED and (not work.spec.is_partial or work.displaced.spec.is_partial):
        work.ClearField("displaced")
    # A command that was refused at once leaves nothing to finish.
    is_harmless = state == pb.WORK_STATE_FAILED and not work.has_changes
    work.state = pb.WORK_STATE_FINISHED if is_harmless else state
    if state in (pb.WORK_STATE_FAILED, pb.WORK_STATE_FINISHED):
        work.turn = ""
    if work.state == pb.WORK_STATE_FINISHED:
        work.spec.ClearField("removal")


def _make_room(transaction: Transaction) -> None:
    """Deletes the oldest command record if the table is full, a finished one if possible.

    Records of dead commands therefore never block a new command.
    """
    records = transaction.view.work
    if len(records) >= RECORDS_MAX:
        oldest = min(records, key=lambda record: (bool(unfinished(record)), record.expires_at.seconds))
        transaction.delete(pb.Work, oldest.id)
