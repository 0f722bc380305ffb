"""Disaster recovery: backups, and one manager that continues alone, from its own files or a backup.

The daemon sends the cluster's state as a stream of messages, and receives it. The client makes the
file, with its checksum and its encryption (`backup.file_format`): a passphrase never reaches the daemon.

Call the functions that work on a manager's files only while no manager of this process uses those files, and
in a thread, since they block. Changes are durable on return.
"""

import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from datetime import datetime
from pathlib import Path

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, SwarmletError
from swarmlet.ca.keyring import KeyRing
from swarmlet.control.audit import record_forced_cluster
from swarmlet.control.interface import CallOptions
from swarmlet.control.membership.bootstrap import single_manager_transaction
from swarmlet.control.membership.recovery_plan import recovery_transaction, rewrite_revisions
from swarmlet.control.serving.forwarding import ForwardingControl
from swarmlet.node.backup.state import BACKUP_FORMAT, current_state
from swarmlet.raft.directory import RaftFiles
from swarmlet.raft.node import RaftNode
from swarmlet.raft.recovery import found_group, replay, reset_members
from swarmlet.raft.snapshot import Snapshot
from swarmlet.store.store import Store

LEADER_TIMEOUT_SECONDS = 5.0
CHUNK_BYTES = 1 << 20
STATE_BYTES_MAX = 2 << 30

log = structlog.get_logger(__name__)


def make_group_of_one(
    directory: Path,
    keys: KeyRing,
    *,
    node_id: str,
    address: str,
    hostname: str,
    now: datetime,
    rng: random.Random,
    author: pb.Author | None = None,
) -> None:
    """Turns a manager's files into those of a Raft group in which it is the only member.

    Services, tasks, secrets, tokens and the CA stay; other managers' nodes stay as workers. Raises
    FailedPrecondition when there is no state to continue from, JournalCorrupt, SnapshotCorrupt,
    SealBroken or OSError; the files are then unchanged.
    """
    files = RaftFiles(directory, keys)
    try:
        store = Store(now=lambda: now, rng=rng)
        replayed = replay(files.journal, files.snapshot_file.open(), store)
        if store.view.cluster() is None:
            raise FailedPrecondition(
                "this manager has not received the swarm's state yet, so no cluster can be made from it; "
                "use another manager, or restore a backup"
            )
        transaction = single_manager_transaction(
            store.view, node_id=node_id, address=address, hostname=hostname, now=now, rng=rng
        )
        if author is not None:
            record_forced_cluster(store.view, transaction, node_id, author)
        reset_members(
            files.journal,
            replayed,
            pb.RaftMember(node_id=node_id, address=address),
            [transaction.SerializeToString()],
        )
    finally:
        files.journal.close()


def restored_store(header: pb.BackupHeader, state: bytes, *, now: datetime, rng: random.Random) -> Store:
    """Returns a store with a backup's state. Raises InvalidArgument or VersionTooOld if that is unusable."""
    if header.format != BACKUP_FORMAT:
        raise InvalidArgument(
            f"the backup has format {header.format}; this version reads format {BACKUP_FORMAT}"
        )
    store = Store(now=lambda: now, rng=rng)
    try:
        store.restore(header.raft_index, state)
    except ValueError as error:
        raise InvalidArgument(f"the backup does not hold the state of a swarm: {error}") from error
    cluster = store.view.cluster()
    if cluster is None or cluster.id != header.cluster_id:
        raise InvalidArgument("the backup does not hold the state of the swarm that it names")
    if not cluster.root_ca.private_key_pem:
        raise InvalidArgument("the backup does not hold the key of the swarm's CA")
    return store


def found_from_backup(
    directory: Path,
    keys: KeyRing,
    request: pb.RestoreRequest,
    store: Store,
    *,
    node_id: str,
    address: str,
    hostname: str,
    now: Callable[[], datetime],
    rng: random.Random,
) -> None:
    """Creates the files of a Raft group whose only member is `node_id`, with the state of `store`."""
    header, index = request.header, request.header.raft_index

    def apply(transaction: pb.Transaction) -> None:
        nonlocal index
        index += 1
        if (refused := store.apply(index, transaction.SerializeToString())) is not None:
            raise refused

    if request.HasField("recovery"):
        rewrite_revisions(store.view, request)
        apply(recovery_transaction(store.view, request, now=now(), rng=rng))
    apply(
        single_manager_transaction(
            store.view, node_id=node_id, address=address, hostname=hostname, now=now(), rng=rng
        )
    )
    found_group(
        directory,
        keys,
        Snapshot(
            last_index=index,
            last_term=header.raft_term + 1,
            members=[pb.RaftMember(node_id=node_id, address=address)],
            # So that managers of the old group cannot take part in the new one.
            generation=header.generation + 1,
        ),
        store.snapshot(),
    )


async def backup(
    control: ForwardingControl,
    store: Store,
    raft: RaftNode,
    *,
    author: pb.Author,
    now: Callable[[], datetime],
) -> AsyncGenerator[pb.BackupResponse]:
    """Yields a backup of everything that was committed before the call, as of one raft index.

    The backup is first recorded in the audit log. Without a leader it is not recorded, and holds this
    manager's own state, with a warning.
    """
    warnings = []
    control = control.with_options(CallOptions(timeout_seconds=LEADER_TIMEOUT_SECONDS, author=author))
    try:
        await control.read_barrier()
    except SwarmletError as error:
        log.warning("no leader confirmed the state to back up; using this manager's own", error=str(error))
        warnings.append(
            "this backup holds the last state known to this manager; newer changes may be missing: "
            f"{error.message}"
        )
    else:
        try:
            await control.record_backup(pb.RecordBackupRequest())
        except SwarmletError as error:
            warnings.append(f"this backup is not in the audit log: {error.message}")
    header, state = await current_state(store, raft, now())
    yield pb.BackupResponse(header=header, warnings=warnings)
    for start in range(0, len(state), CHUNK_BYTES):
        yield pb.BackupResponse(state=state[start : start + CHUNK_BYTES])
    log.info(
        "backup sent", raft_index=header.raft_index, bytes=len(state), author=f"{author.kind}:{author.name}"
    )


async def received(requests: AsyncIterator[pb.RestoreRequest]) -> tuple[pb.RestoreRequest, bytes]:
    """Reads a restore stream, and returns its first request, which has the header, and the whole state.

    Raises InvalidArgument if the stream is incomplete.
    """
    first: pb.RestoreRequest | None = None
    state = bytearray()
    async for request in requests:
        if first is None:
            first = request
            if not first.HasField("header") or first.header.payload_bytes > STATE_BYTES_MAX:
                raise InvalidArgument("this is not a backup that can be restored")
        else:
            state += request.state
            if len(state) > first.header.payload_bytes:
                break
    if first is None or len(state) != first.header.payload_bytes:
        raise InvalidArgument("the backup arrived incomplete")
    return first, bytes(state)
