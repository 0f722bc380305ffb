"""Carries out moves of volumes on the leader: stops the users, copies, verifies, and moves the claim.

The claim names the source until the data is verified and on the target's disk, and the target from then on.
So whatever fails, tasks run on exactly one complete volume. A new leader copies again from the start.
A source that can be marked as superseded is, before the claim moves, so no restored state uses it.
The data passes through the leader, because agents only open connections to managers.

The volumes of one request are copied one after the other, in one stop of their users. Their claims move in
one transaction or not at all, so neither a failure nor a new leader leaves a service's volumes on two nodes.

A restore ends with a move too. Its data is on the target already, in a *filled* volume, so nothing is copied.
Installing it cannot be undone. So once one of several volumes may have lost its present data, the move does
not fail: it stores the error and tries again, and the tasks wait, until it succeeds or a user cancels it.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from datetime import datetime

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError, Unavailable, UnknownOutcome
from swarmlet.api.ids import id_from
from swarmlet.api.taskstate import is_occupying
from swarmlet.control.agents import AgentCaller, InputPipe, TransientError
from swarmlet.control.operations.volume_calls import call_node, complete_call
from swarmlet.control.operations.volume_moves import check_still_fits, driver_options
from swarmlet.manager.volumes.stopping import stop_users
from swarmlet.rules.data.volumes import VolumeKey, is_moving
from swarmlet.store.authors import acting_as, controller
from swarmlet.store.store import Store, Transaction
from swarmlet.store.volumes import can_mark, users_of, write_claim
from swarmlet.util.task_set import TaskSet, first_of

PROGRESS_SECONDS = 0.5
RETRY_SECONDS = 1.0
INSTALL_RETRY_SECONDS = 10.0
ATTEMPTS_MAX = 3

log = structlog.get_logger(__name__)


async def run_moves(store: Store, agents: AgentCaller, now: Callable[[], datetime]) -> None:
    """Carries out each volume move that is stored in the claims, until cancelled."""
    moves = TaskSet()
    running: dict[str, asyncio.Task[None]] = {}
    try:
        with store.watching(lambda change: isinstance(change.current, pb.VolumeClaim)) as watcher:
            while True:
                attempts: dict[str, list[pb.VolumeClaim]] = {}
                for claim in store.view.volume_claims.find("moving", True):
                    attempts.setdefault(_attempt(claim), []).append(claim)
                running = {key: task for key, task in running.items() if key in attempts}
                for key in attempts.keys() - running.keys():
                    with acting_as(controller("volume-move")):
                        running[key] = moves.spawn(_Move(store, agents, attempts[key], now).run())
                await watcher.changed()
    finally:
        await moves.cancel()


def _attempt(claim: pb.VolumeClaim) -> str:
    """Returns a key that is equal for the claims that move together. A restore's may be on several nodes."""
    move = claim.move
    return f"{'' if move.filled_volume else claim.spec.node_id} {move.operation_id}"


@dataclass
class _Volume:
    """One volume of a move, and its progress."""

    claim: pb.VolumeClaim
    """As it was when this leader began the move."""
    state: pb.VolumeMoveState.ValueType = pb.VOLUME_MOVE_STATE_STOPPING
    copied_bytes: int = 0
    is_on_target: bool = False

    @property
    def key(self) -> VolumeKey:
        return VolumeKey(self.claim.spec.name, self.claim.spec.replica)

    @property
    def source_id(self) -> str:
        return self.claim.spec.node_id

    @property
    def mark_id(self) -> str:
        return id_from("volume-mark", self.claim.id, self.claim.move.operation_id)


class _Move:
    """Moves volumes to one target: from one source, or from the filled volumes of one restore."""

    def __init__(
        self, store: Store, agents: AgentCaller, claims: Sequence[pb.VolumeClaim], now: Callable[[], datetime]
    ) -> None:
        self._store = store
        self._agents = agents
        self._volumes = sorted(map(_Volume, claims), key=lambda volume: volume.key)
        self._names = ",".join(volume.key.name for volume in self._volumes)
        self._target = claims[0].move.target_node_id
        self._is_restore = bool(claims[0].move.filled_volume)
        self._may_have_installed = any(claim.move.state > pb.VOLUME_MOVE_STATE_STOPPING for claim in claims)
        self._error = claims[0].move.error
        """Why the last attempt has failed, if that does not end the move."""
        self._now = now

    async def run(self) -> None:
        try:
            for done_task in await first_of(self._prepare_with_retries(), self._report()):
                done_task.result()
            await self._store.update(self._finish)
            log.info("volume moved", volume=self._names, node=self._store.view.hostname(self._target))
            for volume in self._volumes if self._is_restore else ():
                await self._discard(pb.VolumeCall(name=volume.claim.move.filled_volume, remove=True))
        except SwarmletError as error:
            await self._abort(error.message)
        except Exception as error:
            log.exception("a move failed", volume=self._names)
            await self._abort(f"internal error ({type(error).__name__}); see the leader's log")

    async def _prepare_with_retries(self) -> None:
        """Prepares the target, and retries if a node loses its session, as a busy one may."""
        attempt = 0
        while True:
            attempt += 1
            try:
                return await self._prepare_target()
            except SwarmletError as error:
                if isinstance(error, TransientError) and attempt < ATTEMPTS_MAX:
                    log.warning("move interrupted", volume=self._names, reason=error.message)
                    continue
                if not self._may_leave_mixture():
                    raise
                self._error = error.message
            await asyncio.sleep(INSTALL_RETRY_SECONDS)

    def _may_leave_mixture(self) -> bool:
        """Whether a failure could let tasks start on both restored and present volumes."""
        is_in_place = any(volume.source_id == self._target for volume in self._volumes)
        has_target = self._store.view.nodes.get(self._target) is not None
        return self._may_have_installed and len(self._volumes) > 1 and is_in_place and has_target

    async def _prepare_target(self) -> None:
        """Stops the volumes' tasks, puts the data on the target, and marks the source as superseded."""
        view = self._store.view
        await stop_users(self._store, self._users, self._now)
        for volume in self._volumes:
            if not volume.is_on_target:
                await (self._install(volume) if self._is_restore else self._copy(volume))
                volume.is_on_target = True
        for volume in self._volumes:
            source = view.nodes.get(volume.source_id)
            # Any other source gets its marks later, from `marks`.
            if source is not None and source.id != self._target and can_mark(source):
                await self._mark_source(volume)

    async def _mark_source(self, volume: _Volume) -> None:
        """Marks the source's copy. A source that refuses, as with a full disk, gets its mark later too."""
        call = pb.VolumeCall(name=volume.key.name, mark=self._mark(volume))
        try:
            await complete_call(self._store.view, self._agents, volume.source_id, call)
        except TransientError:
            raise
        except FailedPrecondition as error:
            log.warning("cannot mark a volume as superseded yet", volume=call.name, error=error.message)

    def _mark(self, volume: _Volume) -> pb.VolumeMark:
        """Builds the mark that says that the target's copy supersedes this one."""
        successor = self._store.view.hostname(self._target)
        return pb.VolumeMark(name=volume.key.name, id=volume.mark_id, successor=successor)

    async def _install(self, volume: _Volume) -> None:
        """Replaces the volume's data on the target with the restored data, and keeps the old data."""
        # This cannot be undone. The stored state refuses later cancellations, by any of the volumes' names.
        for companion in self._volumes:
            companion.state = pb.VOLUME_MOVE_STATE_COPYING
        await self._store.update(self._store_progress)
        kept_as = volume.claim.move.kept_as
        options = driver_options(self._store.view, volume.key.name, self._target)
        install = pb.VolumeInstall(
            filled=volume.claim.move.filled_volume, kept_as=kept_as, mark=self._mark(volume), options=options
        )
        call = pb.VolumeCall(name=volume.key.name, install=install)
        try:
            await complete_call(self._store.view, self._agents, self._target, call)
        except TransientError:
            self._may_have_installed = True
            raise
        self._may_have_installed = True

    async def _copy(self, volume: _Volume) -> None:
        volume.state = pb.VOLUME_MOVE_STATE_COPYING
        volume.copied_bytes = 0
        inputs = InputPipe()
        checksum: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        reading = self._read(volume, inputs, checksum)
        for done_task in await first_of(reading, self._write(volume, inputs, checksum)):
            done_task.result()

    def _users(self) -> list[pb.Task]:
        """Returns the volumes' unfinished tasks on all nodes, whose further writes would be lost.

        Raises FailedPrecondition if one is on a node that the move needs, and that node is down.
        """
        view = self._store.view
        users = {task.id: task for volume in self._volumes for task in users_of(view, volume.key)}
        reachable = []
        for task in filter(is_occupying, users.values()):
            node = view.nodes.get(task.node_id)
            if node is not None and node.status.state != pb.NODE_STATE_DOWN:
                reachable.append(task)
            elif task.node_id == (self._target if self._is_restore else self._volumes[0].source_id):
                raise FailedPrecondition(f"node {view.hostname(task.node_id)} is down")
        return reachable

    async def _read(self, volume: _Volume, inputs: InputPipe, checksum: asyncio.Future[str]) -> None:
        """Streams the volume from the source into `inputs`, and sets `checksum`.

        Ends only by an error: the copy is complete when the target says so.
        """
        async with aclosing(self._call(volume.source_id, volume, pb.VolumeCall(export=True))) as responses:
            async for response in responses:
                # Once, since each access copies it.
                if data := response.data:
                    volume.copied_bytes += len(data)
                    await inputs.put(pb.ExecInput(stdin=data))
                elif response.is_done:
                    volume.state = pb.VOLUME_MOVE_STATE_VERIFYING
                    await inputs.put(pb.ExecInput(stdin_closed=True))
                elif response.checksum:
                    checksum.set_result(response.checksum)
        if not checksum.done():
            raise FailedPrecondition(f"node {volume.claim.spec.hostname} did not finish the copy")
        await asyncio.Future()

    async def _write(self, volume: _Volume, inputs: InputPipe, checksum: asyncio.Future[str]) -> None:
        """Streams `inputs` to the target, and commits the copy once both nodes have the same checksum."""
        call = pb.VolumeCall(receive=pb.VolumeReceipt(labels=volume.claim.move.labels))
        async with aclosing(self._call(self._target, volume, call, inputs)) as responses:
            async for response in responses:
                if response.checksum:
                    if response.checksum != await checksum:
                        raise FailedPrecondition(
                            f"the copy differs from the original: something wrote to {volume.key.name} "
                            "meanwhile, or the target's file system cannot store all of its attributes"
                        )
                    await inputs.put(pb.ExecInput(commit=True))
                elif response.is_done:
                    return
        raise FailedPrecondition(f"node {self._store.view.hostname(self._target)} did not finish the copy")

    async def _report(self) -> None:
        """Stores the move's progress for clients. Raises FailedPrecondition if a user has cancelled it."""
        while True:
            await asyncio.sleep(PROGRESS_SECONDS)
            # The copy may keep the managers' disks so busy that a write times out.
            with suppress(Unavailable, UnknownOutcome):
                await self._store.update(self._store_progress)

    def _store_progress(self, tx: Transaction) -> None:
        for volume in self._volumes:
            claim = _current(tx, volume)
            # An earlier leader may have installed a restore's data.
            state = max(volume.state, claim.move.state) if self._is_restore else volume.state
            progress = state, volume.copied_bytes, self._error
            if (claim.move.state, claim.move.copied_bytes, claim.move.error) != progress:
                with tx.edit(claim) as changed:
                    changed.move.state, changed.move.copied_bytes, changed.move.error = progress

    def _finish(self, tx: Transaction) -> None:
        """Moves the volumes' claims to the target, and marks their moves as done."""
        for volume in self._volumes:
            claim = _current(tx, volume)
            node = tx.get(pb.Node, self._target)
            if node is None:
                raise FailedPrecondition("the target node was removed")
            with tx.edit(claim) as changed:
                changed.move.state = pb.VOLUME_MOVE_STATE_DONE
                changed.move.copied_bytes = volume.copied_bytes
                changed.move.error = ""
                del changed.voided_marks[:]
            write_claim(tx, volume.key, node, has_data=True)

    async def _abort(self, reason: str) -> None:
        """Ends the move with the claims still on the source, and removes what the target has received."""
        failed: list[_Volume] = []

        def fail(tx: Transaction) -> None:
            failed.clear()
            for volume in self._volumes:
                claim = tx.get(pb.VolumeClaim, volume.claim.id)
                # The last step may have been committed although its answer was lost.
                if claim is None or not _is_own_attempt(claim, volume):
                    continue
                failed.append(volume)
                with tx.edit(claim) as changed:
                    changed.move.state = pb.VOLUME_MOVE_STATE_FAILED
                    changed.move.error = reason
                    if volume.source_id != self._target:
                        # The source may be marked already, but it still has the current data.
                        changed.voided_marks[:] = [volume.mark_id]

        while True:
            try:
                await self._store.update(fail)
                break
            except SwarmletError:
                await asyncio.sleep(RETRY_SECONDS)
        if not failed:
            return
        log.warning("volume not moved", volume=self._names, reason=reason)
        # If the target is unreachable, the next attempt replaces what it has. All removals are sent at once,
        # so that none of them comes after a copy of that attempt.
        removals = (pb.VolumeCall(name=v.key.name, move_id=v.claim.move.id, remove=True) for v in failed)
        await asyncio.gather(*map(self._discard, removals))

    async def _discard(self, removal: pb.VolumeCall) -> None:
        """Asks the target node to remove the data that it has received, and ignores a failure."""
        with suppress(SwarmletError):
            await complete_call(self._store.view, self._agents, self._target, removal)

    def _call(
        self,
        node_id: str,
        volume: _Volume,
        call: pb.VolumeCall,
        inputs: AsyncIterator[pb.ExecInput] | None = None,
    ) -> AsyncGenerator[pb.VolumeAnswer]:
        call.name = volume.key.name
        call.move_id = volume.claim.move.id
        return call_node(self._store.view, self._agents, node_id, call, inputs)


def _current(tx: Transaction, volume: _Volume) -> pb.VolumeClaim:
    """Returns the volume's claim.

    Raises FailedPrecondition if a user has cancelled its move, or has since kept its tasks off the target.
    """
    claim = tx.get(pb.VolumeClaim, volume.claim.id)
    if claim is None or not _is_own_attempt(claim, volume) or claim.move.is_cancelled:
        raise FailedPrecondition("the move was cancelled")
    target = tx.view.nodes.get(claim.move.target_node_id)
    # A restore continues: its source has no data to which its tasks should return.
    if target is not None and not claim.move.filled_volume:
        check_still_fits(tx.view, volume.key, target)
    return claim


def _is_own_attempt(claim: pb.VolumeClaim, volume: _Volume) -> bool:
    """Whether the claim is still in the move that `volume` belongs to."""
    return is_moving(claim) and claim.move.operation_id == volume.claim.move.operation_id
