"""The state directory of a daemon: its lock, its format and its files.

lock           held while a daemon runs
version.json   the format of everything here, and the version that ran here last
node.json      the swarm this node is in (absent: none)
runtime.json   what runs its tasks, and why that was chosen
leader-contact on managers that notify: empty; modified when this one last knew of a leader
certificates/  its identity
keys           on managers: the keys that seal what is secret in all of this; absent elsewhere
raft/          the managers' log and snapshot
raft.before/   the same, with its keys, of a group that was replaced by one recreated from another manager
raft.damaged-TIME/  the same, with its keys, as `system repair` found them; only users delete it
worker/        the agent's tasks
"""

import fcntl
import json
import os
import shutil
import threading
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any

from swarmlet import __version__
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.releases import OLDEST_PEER, OLDEST_PEER_COMMIT, is_too_old
from swarmlet.runtime import tmpfs_owner
from swarmlet.util.files import make_directory, replace_file, sync_directory

FORMAT = 1
"""Increased for changes that older versions would misread; they ignore mere additions.

Journal and snapshot have formats of their own, and the state in them has a feature level.
"""

_SWARM_FILES = ("runtime.json", "leader-contact")
_KEY_FILES = ("keys", "keys.tmp")
_SWARM_DIRECTORIES = ("certificates", "raft", "raft.before", "raft.discarded", "worker")


class StateDirInUse(FailedPrecondition):
    """Another process has locked the state directory."""


@dataclass(frozen=True)
class Membership:
    """What a node needs to find its swarm again."""

    node_id: str
    cluster_id: str
    advertise_addr: str
    managers: Sequence[str] = field(default_factory=tuple)
    """Last known mutual-TLS addresses of managers."""
    chosen_beside: str | None = None
    """The daemon's --advertise-addr when a command named the address, which holds until that flag changes.

    None: the address follows the daemon's flags.
    """
    chosen_interface: str = ""
    """The interface by which that command named the address; empty if it gave an IP address."""
    former_addr: str = ""
    """The address that an only manager has left unasked, and returns to if its host has it again."""
    listen_addr: str = ""
    """Where a command has told this node's manager to listen; empty: where the daemon's flag says."""
    listen_beside: str = ""
    """The daemon's --listen-addr at that time: `listen_addr` holds until that flag changes."""
    was_local: bool = False
    """Whether the host has had the advertised address itself, rather than a router in front of it."""
    data_path_addr: str = ""
    """The address or interface that a command has named for containers; empty: as the daemon's flag says."""
    data_path_beside: str = ""
    """The daemon's --data-path-addr at that time: `data_path_addr` holds until that flag changes."""


@dataclass(frozen=True)
class RuntimeChoice:
    runtime: str
    """"docker" or "process"."""
    reason: str
    """Why it was chosen, as the end of a sentence for the user."""


class StateDir:
    """One daemon's directory. Blocking calls, all short."""

    def __init__(self, path: Path) -> None:
        """Locks the directory for this process. Raises FailedPrecondition when it is taken or unusable."""
        self.path = path
        self.certificates = path / "certificates"
        self.keys = path / "keys"
        self.raft = path / "raft"
        self.worker = path / "worker"
        self.leader_contact = path / "leader-contact"
        self._saving = threading.Lock()
        try:
            make_directory(path, 0o700)
            self._lock = os.open(path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise FailedPrecondition(f"cannot use the state directory {path}: {error.strerror}") from error
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._lock)
            raise StateDirInUse(
                f"the state directory {path} is in use by another swarmlet daemon; "
                "give each daemon its own with --state-dir"
            ) from None
        try:
            self._check_format()
        except BaseException:
            self.close()
            raise

    def _check_format(self) -> None:
        """Raises FailedPrecondition for a directory that only a newer version can read."""
        stored_format, writer = _recorded_version(self.path)
        if stored_format > FORMAT:
            raise FailedPrecondition(
                f"the state directory {self.path} was written by Swarmlet {writer} in format "
                f"{stored_format}; this "
                f"version, {__version__}, reads formats up to {FORMAT}. Start the newer version again, or "
                "remove the directory and let this node join again"
            )

    def note_version(self) -> None:
        """Records that this version uses the directory; call it before writing anything else here.

        Raises as `refuse_old_manager`, and FailedPrecondition for a folder that another program uses.
        """
        refuse_old_manager(self.path)
        self._refuse_foreign_files()
        if _recorded_version(self.path) != (FORMAT, __version__):
            values = {"format": FORMAT, "version": __version__}
            replace_file(self.path / "version.json", [json.dumps(values).encode()])

    def _refuse_foreign_files(self) -> None:
        """Raises FailedPrecondition if no daemon has run here, and `forget_swarm` would delete something."""
        if any((self.path / name).exists() for name in ("version.json", "node.json")):
            return
        names = (*_SWARM_FILES, *_KEY_FILES, *_SWARM_DIRECTORIES)
        if foreign_names := [name for name in names if os.path.lexists(self.path / name)]:
            raise FailedPrecondition(
                f"the state directory {self.path} has {', '.join(foreign_names)}, which Swarmlet did not "
                "write and would delete; give the daemon a directory of its own with --state-dir"
            )

    def membership(self) -> Membership | None:
        """The swarm this node is in; None when in none. Raises FailedPrecondition for a damaged file."""
        remedy = "restore it from a backup, or remove the state directory and let this node join again"
        return _read_json(self.path / "node.json", _parse_membership, remedy)

    def save_membership(self, membership: Membership) -> None:
        """Saves the membership. May be called from any thread."""
        with self._saving:
            replace_file(self.path / "node.json", [json.dumps(asdict(membership), indent=1).encode()])

    def update_membership(self, membership: Membership) -> None:
        """Updates the membership file, but never creates it: that marks the node's entry into a swarm."""
        if (self.path / "node.json").exists():
            self.save_membership(membership)

    def runtime(self) -> RuntimeChoice | None:
        """The runtime of the node's tasks; None if it was not saved."""
        path = self.path / "runtime.json"
        remedy = "remove it, and start the daemon with --runtime docker or --runtime process"
        choice = _read_json(
            path, lambda values: RuntimeChoice(str(values["runtime"]), str(values["reason"])), remedy
        )
        if choice is not None and choice.runtime not in ("docker", "process"):
            raise FailedPrecondition(f"{path} names the unknown runtime {choice.runtime!r}; remove it")
        return choice

    def save_runtime(self, choice: RuntimeChoice) -> None:
        replace_file(self.path / "runtime.json", [json.dumps(asdict(choice), indent=1).encode()])

    def forget_swarm(self) -> None:
        """Removes all files of the swarm; node.json first, so that after a crash the node is in no swarm."""
        (self.path / "node.json").unlink(missing_ok=True)
        for name in _SWARM_FILES:
            (self.path / name).unlink(missing_ok=True)
        self.forget_keys()
        for name in _SWARM_DIRECTORIES:
            shutil.rmtree(self.path / name, ignore_errors=True)
        tmpfs_owner.remove_all(self.path)

    def forget_raft(self, *, keep_aside: bool) -> None:
        """Removes the raft files, so that the node can become a manager again.

        With `keep_aside` they are moved to raft.before: if a group that was recreated from another
        manager has removed this one, only these files may hold the old group's last changes.
        """
        aside, discarded = self.path / "raft.before", self.path / "raft.discarded"
        shutil.rmtree(discarded, ignore_errors=True)
        if not self.raft.exists():
            # They were moved before, and a later step failed.
            return
        if keep_aside:
            shutil.rmtree(aside, ignore_errors=True)
            self.move_raft(aside)
        else:
            # In one step: what a crash left of them would look like damage.
            self.raft.rename(discarded)
            shutil.rmtree(discarded, ignore_errors=True)

    def move_raft(self, target: Path) -> None:
        """Moves the raft files, with a copy of the keys that open them."""
        if self.keys.exists():
            replace_file(self.raft / "keys", [self.keys.read_bytes()])
        self.raft.rename(target)
        sync_directory(self.path)

    def forget_keys(self) -> None:
        """Removes the keys, including files that a crash left half-written."""
        for name in _KEY_FILES:
            (self.path / name).unlink(missing_ok=True)
        sync_directory(self.path)

    def close(self) -> None:
        os.close(self._lock)


def _read_json[R](path: Path, parse: Callable[[Any], R], remedy: str) -> R | None:
    """Reads and parses a JSON file; None if missing. Raises FailedPrecondition with `remedy` if damaged."""
    try:
        return parse(json.loads(path.read_text()))
    except FileNotFoundError:
        return None
    except PermissionError as error:
        raise FailedPrecondition(f"{path} cannot be read by this user: check its owner") from error
    except (OSError, ValueError, TypeError, KeyError, RecursionError) as error:
        raise FailedPrecondition(f"{path} is damaged ({error}); {remedy}") from error


def refuse_old_manager(path: Path) -> None:
    """Raises FailedPrecondition if a release that is too old has last run in `path`, beside other managers.

    They may still run it. This reads only files that autolock does not seal.
    """
    _, version = _recorded_version(path)
    if not is_too_old(version) or not any((path / "raft").glob("*")):
        return
    membership = _read_json(path / "node.json", _parse_membership, "restore it from a backup")
    if membership is not None and set(membership.managers) - {membership.advertise_addr}:
        raise FailedPrecondition(
            f"Swarmlet {version} has last run in {path}, with other managers. Install Swarmlet {OLDEST_PEER} "
            f"(commit {OLDEST_PEER_COMMIT}) on all nodes first, and let it start here. "
            "The state is unchanged."
        )


def _recorded_version(path: Path) -> tuple[int, str]:
    """Returns the format and version of a directory; 0 and "" if no daemon has recorded them yet."""
    return _read_json(
        path / "version.json", lambda values: (int(values["format"]), str(values["version"])), "remove it"
    ) or (0, "")


def _parse_membership(values: dict[str, Any]) -> Membership:
    field_values = {entry.name: values[entry.name] for entry in fields(Membership) if entry.name in values}
    membership = Membership(**{**field_values, "managers": tuple(values["managers"])})
    ids = (membership.node_id, membership.cluster_id)
    addresses = (membership.advertise_addr, membership.listen_addr, membership.data_path_addr)
    texts = (*ids, *addresses, *membership.managers)
    if not all(ids) or not all(isinstance(text, str) for text in texts):
        raise ValueError("a name or an address is missing or not text")
    return membership
