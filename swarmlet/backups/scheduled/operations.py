"""What each backup job does with restic."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, NamedTuple

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound
from swarmlet.api.taskstate import is_desired_up, is_running
from swarmlet.backups.databases.databases import dump_command, in_shell
from swarmlet.backups.databases.default_method import (
    STOP_ADVICE,
    backup_policy,
    dump_replaces_files,
    is_dumped_by_default,
    why_no_default_dump,
)
from swarmlet.backups.jobs import DEFAULT_RETENTION
from swarmlet.backups.repository import INCOMPLETE, LOCKED, NO_REPOSITORY, Restic, ResticError
from swarmlet.backups.restic import frames, layout
from swarmlet.backups.restore.restore_plans import why_not_in_place
from swarmlet.backups.restore.volume_restores import Restores
from swarmlet.backups.scheduled.copies import (
    VolumeCopy,
    check_readable,
    copies_of,
    dump_task,
    is_in_transition,
    unread_data,
)
from swarmlet.backups.scheduled.retention import outdated_files
from swarmlet.backups.scheduled.stopping import stop_service
from swarmlet.backups.snapshots import choose_snapshot, dumped_volumes, is_dump_of, keys_in_dump, written_keys
from swarmlet.backups.state import credentials_of, repository_of
from swarmlet.control.agents import TransientError
from swarmlet.control.resources.clusters import require_cluster
from swarmlet.rules.data.backup_coverage import VOLUMES_SHOWN_MAX
from swarmlet.rules.data.volumes import VolumeKey, volume_keys
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange

type StateSource = Callable[[str], Awaitable[bytes]]
"""Returns the file of `system backup`, encrypted with that passphrase."""
type SavedCopies = set[tuple[VolumeKey, str]]
"""Volumes, each with the id of its node."""

TRANSITION_SECONDS_MAX = 120.0
"""How long a backup waits for a move, or for a task to start. All other backups wait behind it."""
CHECKED_SHARE = "5%"
"""The random share of the data that a check reads. The repository's structure is checked completely."""
_COMMAND_FAILED = 1
"""The status of restic after most errors, also if the command that it reads from has failed."""
_MOVE_ADVICE = (
    '. That does not move the data: restore a dump afterwards, or use "swarmlet volume export" first'
)


class Outcome(NamedTuple):
    size_bytes: int = 0
    volumes: Sequence[str] = ()
    summary: str = ""
    unread: Sequence[str] = ()


class _DefaultDumpFailed(FailedPrecondition):
    """The dump of a database whose user has chosen no method has failed."""


class _TaskReplaced(TransientError):
    """An update, a drain or a move has stopped the task during its dump."""


class Operations:
    """Runs each kind of backup job. All methods raise SwarmletError."""

    def __init__(
        self,
        store: Store,
        restic: Restic,
        restores: Restores,
        state_source: StateSource,
        now: Callable[[], datetime],
    ) -> None:
        self._restores = restores
        self._store = store
        self._view = store.view
        self._restic = restic
        self._state_source = state_source
        self._now = now

    async def back_up_service(
        self, service: pb.Service, waiting_since: datetime, deadline: datetime, saved: SavedCopies
    ) -> Outcome:
        """Backs up the service's dump or volumes.

        With `stop`, the service stays stopped until the caller stores the outcome, or the deadline.
        `saved` has what earlier attempts of this run have saved, and gets what this one saves.
        """
        await self._until_settled(service)
        misplaced = await self._restores.misplaced_data(service)
        why_not_dumped = why_no_default_dump(service.spec) if self._has_server(service) else ""
        # What can be saved is still worth having.
        outcome = await self._back_up_data(service, waiting_since, deadline, saved)
        if misplaced:
            raise FailedPrecondition(f"it could not be restored: {misplaced[0]}{_MOVE_ADVICE}")
        if why_not_dumped:
            raise FailedPrecondition(
                f"its files were copied while the database ran, and may be unusable. It is not dumped, "
                f"because {why_not_dumped}. To stop it during its backups, {STOP_ADVICE}"
            )
        return outcome

    async def rehearse(self, service: pb.Service) -> Outcome:
        """Restores into scratch volumes what a restore of the service's volumes would take."""
        name = service.spec.name
        all_snapshots = await self._restic.snapshots("--host", require_cluster(self._view).id)
        copies = copies_of(self._view, service, self._now())
        if dump_command(service.spec.backup):
            keys = keys_in_dump(self._view, service, all_snapshots) or written_keys(self._view, service)
            copies = [copy for copy in copies if copy.key in keys][:1]
        elif misplaced := await self._restores.misplaced_data(service):
            raise FailedPrecondition(misplaced[0])
        if not copies:
            raise FailedPrecondition(f"{name} has no named local volume that its dump could be loaded into")
        size_bytes, caveat, loaded_dump = 0, "", None
        for copy in copies:
            home = self._view.nodes.get(copy.node_id)
            if home is not None:
                caveat = caveat or why_not_in_place(self._view, copy.key, home)
            for snapshot in _snapshots_to_test(self._view, service, copy, all_snapshots):
                loaded = await self._restores.rehearse(snapshot, copy.key, home, all_snapshots)
                size_bytes += snapshot.size_bytes
                loaded_dump = loaded if snapshot.kind == layout.DUMP else loaded_dump
        if loaded_dump is None or not backup_policy(service.spec).database:
            return Outcome(size_bytes, summary=caveat)
        summary = f"tables: {loaded_dump.tables}, rows: {loaded_dump.rows}"
        if not loaded_dump.rows:
            raise FailedPrecondition(f"the newest dump holds no data ({summary})")
        return Outcome(size_bytes, summary=f"{summary}; {caveat}" if caveat else summary)

    async def _back_up_data(
        self, service: pb.Service, waiting_since: datetime, deadline: datetime, saved: SavedCopies
    ) -> Outcome:
        """Backs up the service's dump, or else its volumes, for which its policy may stop it first."""
        if dump_command(service.spec.backup):
            return await self._back_up_dump(service)
        copies = copies_of(self._view, service, self._now())
        volumes = sorted({copy.key.name for copy in copies})[:VOLUMES_SHOWN_MAX]
        is_dumped = is_dumped_by_default(service.spec) and self._has_server(service)
        has_whole_dump = is_dumped and dump_replaces_files(service.spec)
        dumped_keys = written_keys(self._view, service) if has_whole_dump else ()
        dumped_copies = [copy for copy in copies if copy.key in dumped_keys]
        copies = [copy for copy in copies if copy.key not in dumped_keys]
        if service.spec.backup.stop:
            for copy in copies:
                check_readable(self._view, copy)
            # Pulls the image and tries the repository while the service still runs.
            for node_id in dict.fromkeys(copy.node_id for copy in copies):
                await self._run(["cat", "config"], node_id=node_id, creates_repository=True)
            await stop_service(self._store, service.id, waiting_since, deadline, self._now)
        size_bytes, errors = await self._back_up_copies(service, copies, saved)
        if is_dumped:
            try:
                # Last, because the service's name stands for its newest backup.
                size_bytes += (await self._back_up_dump(service)).size_bytes
            except _DefaultDumpFailed:
                unsaved_copies = [copy for copy in dumped_copies if (copy.key, copy.node_id) not in saved]
                await self._back_up_copies(service, unsaved_copies, saved)
                raise
        if errors:
            raise errors[0]
        return Outcome(size_bytes, volumes)

    async def _back_up_copies(
        self, service: pb.Service, copies: Iterable[VolumeCopy], saved: SavedCopies
    ) -> tuple[int, list[FailedPrecondition]]:
        """Saves the files of these copies. Returns their size, and why some could not be saved whole."""
        size_bytes = 0
        errors: list[FailedPrecondition] = []
        for copy in sorted(copies, key=lambda copy: (copy.key, copy.node_id) in saved):
            if errors and (copy.key, copy.node_id) in saved:
                # With a snapshot from each failed retry, the retention would drop its earlier backups.
                break
            try:
                size_bytes += await self._back_up_volume(service, copy)
                saved.add((copy.key, copy.node_id))
            except ResticError as error:
                if error.exit_code != INCOMPLETE:
                    raise
                errors.append(error)
            except FailedPrecondition as error:
                # The backups of the other volumes and nodes are still worth having.
                errors.append(error)
        return size_bytes, errors

    async def back_up_state(self) -> Outcome:
        """Saves the swarm's encrypted state as a snapshot."""
        passphrase = credentials_of(self._view, repository_of(self._view)).passphrase
        state = await self._state_source(passphrase)

        def framed() -> Iterable[pb.ExecInput]:
            for start in range(0, len(state), frames.FRAME_BYTES):
                yield pb.ExecInput(stdin=frames.frame(state[start : start + frames.FRAME_BYTES]))
            yield pb.ExecInput(stdin=frames.END)

        return Outcome(
            await self._save(layout.STATE, frames.backup_arguments(layout.STATE_PATH), inputs=framed)
        )

    async def prune(self) -> Outcome:
        """Deletes the snapshots that the retention no longer covers; never another swarm's."""
        keep = repository_of(self._view).keep
        keep = keep if keep.ListFields() else DEFAULT_RETENTION
        if databases := [service for service in self._view.services if dump_replaces_files(service.spec)]:
            snapshots = await self._restic.snapshots("--host", require_cluster(self._view).id)
            outdated_ids = [
                snapshot_id
                for service in databases
                for snapshot_id in outdated_files(self._view, service, snapshots, keep)
            ]
            if outdated_ids:
                await self._run(["forget", "--quiet", *outdated_ids])
        options = [f"--keep-{field.name}={count}" for field, count in keep.ListFields()]
        await self._run(["forget", "--quiet", "--prune", *self._grouping_flags(), *options])
        return Outcome()

    async def check(self) -> Outcome:
        """Verifies the repository's structure and a sample of its data."""
        await self._run(["check", "--quiet", f"--read-data-subset={CHECKED_SHARE}"])
        return Outcome()

    def _has_server(self, service: pb.Service) -> bool:
        """Whether a task of the service runs, or is about to."""
        return any(
            is_desired_up(task) or is_running(task) for task in self._view.tasks.find("service", service.id)
        )

    async def _until_settled(self, service: pb.Service) -> None:
        """Waits, for a limited time, until no volume move or task start blocks the service's backup."""
        with suppress(TimeoutError):
            async with asyncio.timeout(TRANSITION_SECONDS_MAX):
                await self._store.until(
                    lambda: not is_in_transition(self._view, service, self._now()), _is_task_or_claim
                )

    async def _back_up_volume(self, service: pb.Service, copy: VolumeCopy) -> int:
        """Saves the volume's files as a snapshot, and returns its size in bytes."""
        check_readable(self._view, copy)
        path = layout.volume_path(copy.key.name)
        mount = pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source=copy.key.name, target=path, read_only=True)
        mount.volume_options.no_copy = True
        tags = layout.tags(
            layout.VOLUME, service=service.spec.name, replica=copy.key.replica, node=copy.node_tag
        )
        return await self._save(tags, [path], node_id=copy.node_id, mounts=[mount])

    async def _back_up_dump(self, service: pb.Service) -> Outcome:
        """Saves the service's dump; once more if its task is replaced meanwhile."""
        try:
            return await self._save_dump(service)
        except _TaskReplaced:
            await self._until_settled(service)
            return await self._save_dump(service)

    async def _save_dump(self, service: pb.Service) -> Outcome:
        name = service.spec.name
        task = dump_task(self._view, service)
        if task is None:
            raise TransientError(
                f"no task of {name} is running on its data, so its backup command cannot run"
            )
        command = pb.ExecSpec(command=in_shell(dump_command(backup_policy(service.spec))))
        pipe = pb.ExecInput(pipe_from=pb.ExecCall(task_id=task.id, spec=command))
        unread = unread_data(self._view, service, task, self._now())[:VOLUMES_SHOWN_MAX]
        # Another node stands in while the first is down. Its dumps must not displace those of the first.
        is_per_node = any(copy.node_tag for copy in copies_of(self._view, service, self._now()))
        dumped_on = self._view.hostname(task.node_id) if is_per_node else ""
        try:
            size_bytes = await self._save(
                layout.tags(layout.DUMP, service=name, volumes=dumped_volumes(service), dumped_on=dumped_on),
                frames.backup_arguments(layout.dump_path(name)),
                node_id=task.node_id,
                inputs=lambda: [pipe],
            )
        except ResticError as error:
            current = self._view.tasks.get(task.id)
            if current is not None and is_desired_up(current):
                if is_dumped_by_default(service.spec) and error.exit_code == _COMMAND_FAILED:
                    raise _DefaultDumpFailed(
                        f"{error.message}\nIf {name} cannot be dumped, back up its files: {STOP_ADVICE}"
                    ) from error
                raise
            raise _TaskReplaced(f"{name} was stopped during its backup command") from error
        return Outcome(
            size_bytes, [key.name for key in volume_keys(task, task.spec.placement)], unread=unread
        )

    async def _save(self, tags: str, source_args: Sequence[str], **run_options: Any) -> int:
        """Runs `restic backup`, and returns the snapshot's size in bytes."""
        args = ["backup", "--json", "--quiet", *self._grouping_flags(), "--tag", tags, *source_args]
        try:
            return int(
                _summary(await self._run(args, creates_repository=True, **run_options))[
                    "total_bytes_processed"
                ]
            )
        except ResticError as error:
            if error.exit_code == INCOMPLETE and (snapshot_id := _summary(error.output).get("snapshot_id")):
                # Without its tags, no restore takes it for the newest backup.
                await self._run(["tag", "--set", "incomplete", snapshot_id])
            raise

    def _grouping_flags(self) -> list[str]:
        """Returns restic's flags that group this swarm's snapshots.

        Without a fixed host, restic would find no earlier snapshot, and read every file again.
        """
        return ["--host", require_cluster(self._view).id, "--group-by", "host,paths,tags"]

    async def _run(
        self,
        args: Sequence[str],
        *,
        node_id: str = "",
        mounts: Sequence[pb.Mount] = (),
        inputs: Callable[[], Iterable[pb.ExecInput]] = tuple,
        creates_repository: bool = False,
    ) -> bytes:
        """Runs restic; once more after creating a missing repository, or removing expired locks."""

        async def messages() -> AsyncIterator[pb.ExecInput]:
            for message in inputs():
                yield message

        try:
            return await self._restic.run(args, node_id=node_id, mounts=mounts, inputs=messages())
        except ResticError as error:
            if error.exit_code == LOCKED:
                await self._restic.run(["unlock"], node_id=node_id)
            elif error.exit_code == NO_REPOSITORY and creates_repository:
                await self._restic.run(["init"], node_id=node_id)
            else:
                raise
        return await self._restic.run(args, node_id=node_id, mounts=mounts, inputs=messages())


def _snapshots_to_test(
    view: Tables, service: pb.Service, copy: VolumeCopy, all_snapshots: Sequence[pb.BackupSnapshot]
) -> list[pb.BackupSnapshot]:
    """Returns the snapshot that a restore of the copy takes. Raises FailedPrecondition if there is none.

    If the service makes dumps, the list ends with its newest one, even if a restore takes newer files.
    """
    request = pb.RestoreVolumeRequest(origin=copy.node_tag)
    with suppress(NotFound):
        chosen = choose_snapshot(view, copy.key, all_snapshots, request, view.nodes.get(copy.node_id))
        if not dump_command(service.spec.backup) or is_dump_of(view, chosen, service):
            return [chosen]
        if dump := layout.newest((s for s in all_snapshots if is_dump_of(view, s, service)), None):
            return [chosen, dump]
    raise FailedPrecondition(
        f'volume {copy.key.name} has no backup yet: run "swarmlet backup now {service.spec.name}"'
    )


def _is_task_or_claim(change: ObjectChange) -> bool:
    return isinstance(change.current, (pb.Task, pb.VolumeClaim))


def _summary(output: bytes) -> dict[str, Any]:
    """The last line of `restic backup --json`; empty if there is none."""
    with suppress(ValueError, IndexError):
        return dict(json.loads(output.splitlines()[-1]))
    return {}
