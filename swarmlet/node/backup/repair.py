"""`system repair`: recovers a manager whose log is damaged or has diverged from the others'.

Offline, like `state.check`. Nothing is deleted: the files as they were stay in the state directory.
"""

import os
import random
import shlex
import shutil
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import datetime
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.ca.keyring import KeyRing
from swarmlet.node.backup.recovery import make_group_of_one
from swarmlet.node.state.check import load_keys, stopped_state
from swarmlet.node.state.directory import Membership, StateDir
from swarmlet.raft.directory import JOURNAL, LogDiverged, RaftFiles
from swarmlet.raft.recovery import salvage
from swarmlet.store.authors import USER
from swarmlet.transport.peer_user import name_of
from swarmlet.util.files import replace_file, sync_directory

_KEPT_PREFIX = "raft.damaged-"
_RESTORE = 'start the daemon, then run "swarmlet swarm leave --force" and "swarmlet system restore FILE"'


def with_remedy(error: SwarmletError, state: StateDir, membership: Membership) -> FailedPrecondition:
    """Returns the error about a manager's unusable Raft files, extended by the commands that repair them."""
    repair = f"swarmlet system repair --state-dir {shlex.quote(str(state.path))}"
    reset, alone = f'"{repair} --reset"', f'"{repair} --force-new-cluster"'
    if isinstance(error, LogDiverged):
        remedy = (
            f"To continue with the other managers' state, run {reset}. To continue with this manager's "
            f"state, and give up what the others have changed since, run {alone}"
        )
    elif is_only_manager(membership):
        remedy = (
            f"To continue with what is still readable, run {alone}. To restore a backup instead, "
            f"run {reset}, {_RESTORE}"
        )
    else:
        remedy = (
            f"To get the state from the other managers again, run {reset}. If they are lost for good, "
            f"continue with what is still readable: {alone}"
        )
    return FailedPrecondition(
        f"{error.message}. This manager does not take part, and keeps its files. {remedy}"
    )


def is_only_manager(membership: Membership) -> bool:
    return set(membership.managers) <= {membership.advertise_addr}


def check_has_log(state: StateDir, membership: Membership) -> None:
    """Raises FailedPrecondition if this is the swarm's only manager and its Raft files are missing."""
    if is_only_manager(membership) and not any(state.raft.glob("*")):
        lost = SwarmletError(f"{state.raft / JOURNAL} is missing, and with it the state of the swarm")
        raise with_remedy(lost, state, membership)


def reset(directory: Path, now: datetime, unlock_key: Callable[[], str]) -> str:
    """Gives the manager an empty log, which a leader fills again. Returns the report for the user.

    Until then the manager does not vote. Raises SwarmletError or OSError.
    """
    with _repairing(directory, unlock_key) as (state, membership, keys, repaired):
        RaftFiles(repaired, keys).journal.close()
        old_files_note = _replace_files(state, repaired, now)
    if is_only_manager(membership):
        return f"This manager's log is empty now. To restore a backup, {_RESTORE}.{old_files_note}"
    report = "This manager's log is empty now. Start the daemon: it gets the state from the leader."
    return report + old_files_note


def recover_as_single_manager(directory: Path, now: datetime, unlock_key: Callable[[], str]) -> str:
    """Makes this the only manager, with what is readable of its files. Returns the report for the user.

    Raises SwarmletError or OSError; the files are then unchanged.
    """
    with _repairing(directory, unlock_key) as (state, membership, keys, repaired):
        address = membership.advertise_addr
        try:
            if state.raft.exists():
                shutil.copytree(state.raft, repaired, copy_function=_copy_durably)
            lost = salvage(repaired, keys)
            make_group_of_one(
                repaired,
                keys,
                node_id=membership.node_id,
                address=address,
                hostname="",
                now=now,
                rng=random.SystemRandom(),
                author=pb.Author(kind=USER, name=name_of(os.getuid())),
            )
        except SwarmletError as error:
            last = max(state.path.glob(f"{_KEPT_PREFIX}*"), default=None)
            earlier = f". To try the files from before a repair, put {last} in its place" if last else ""
            raise FailedPrecondition(
                f"too little of {state.raft} is readable to continue with it{earlier}. Use another manager, "
                f"or restore a backup: repeat this command with --reset, {_RESTORE}"
            ) from error
        old_files_note = _replace_files(state, repaired, now)
        state.save_membership(replace(membership, managers=(address,)))
    loss = f" {lost[0].upper()}{lost[1:]}: repeat the latest changes." if lost else ""
    report = "This is the only manager now; start the daemon. Other managers become workers."
    return report + loss + old_files_note


@contextmanager
def _repairing(
    directory: Path, unlock_key: Callable[[], str]
) -> Generator[tuple[StateDir, Membership, KeyRing, Path]]:
    """Yields a stopped manager's state directory, membership and keys, and a temporary path for new files."""
    with closing(stopped_state(directory)) as state:
        membership = state.membership()
        if membership is None or not state.keys.exists():
            raise FailedPrecondition(f"{directory} is not the state directory of a manager")
        if (owner := state.keys.stat().st_uid) != os.geteuid():
            # The daemon could not open the new files.
            raise FailedPrecondition(f"{directory} belongs to user {owner}: run this command as that user")
        repaired = state.path / "raft.repaired"
        shutil.rmtree(repaired, ignore_errors=True)
        try:
            yield state, membership, load_keys(state, membership, unlock_key).ring, repaired
        finally:
            shutil.rmtree(repaired, ignore_errors=True)


def _copy_durably(source: str, target: str) -> None:
    replace_file(Path(target), [Path(source).read_bytes()])


def _replace_files(state: StateDir, repaired: Path, now: datetime) -> str:
    """Moves the Raft directory aside and `repaired` into its place. Returns a note on the old files."""
    note = ""
    if state.raft.exists():
        old_directory = state.path / f"{_KEPT_PREFIX}{now:%Y%m%dT%H%M%S.%f}"
        state.move_raft(old_directory)
        note = (
            f"\nThe old files are in {old_directory}. They hold the swarm's secrets: "
            "delete them when all is well."
        )
    repaired.rename(state.raft)
    sync_directory(state.path)
    return note
