"""Finds the node to which a task's volumes and paths bind it: where they are claimed, or else already exist.

If the node is uncertain, the task stays pending with a reason: on an empty volume it would serve wrong data.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up, is_occupying
from swarmlet.manager.scheduler.folders import preferred_node, required_node
from swarmlet.rules.data.created_paths import describe_holders, lacks_path
from swarmlet.rules.data.project_files import folder_names
from swarmlet.rules.data.storage import is_shared, written_paths
from swarmlet.rules.data.volumes import (
    SHARED,
    VolumeKey,
    describe_claimed,
    describe_mark,
    expected_node_id,
    is_moving,
    is_path,
    volume_argument,
    volume_names,
)
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.store.created_paths import holders_for, silent_nodes, unclaimed_paths
from swarmlet.store.paths import locate_path
from swarmlet.store.tables import Tables
from swarmlet.store.transaction import Transaction
from swarmlet.store.volumes import (
    CLAIMS_MAX,
    claim_count,
    claim_of,
    claimable_keys,
    has_replicas,
    ignores_claims,
    is_serving,
    is_superseded,
    last_holder_id,
    makes_claim,
    marks_of,
    pins_by_default,
    placement_of,
    record_uses,
    users_of,
    way_off_node,
    without_former,
    write_claim,
)

INVENTORY_DELAY = timedelta(seconds=1)
"""How long a task waits before it claims a volume: a node may be about to report that it has the volume."""
_NAMES_MAX = 5


@dataclass
class Binding:
    """The nodes on which a task's volumes and paths allow it to run."""

    keys: list[VolumeKey] = field(default_factory=list)
    """The claims that the task makes or follows."""
    volumes: list[str] = field(default_factory=list)
    """All of its local volumes, including the folders of projects."""
    is_new: bool = False
    """Whether one of the claims in `keys` does not exist yet."""
    node_id: str = ""
    """The only node for the task; empty if it may go to any."""
    waiting: str = ""
    """The task's status message while the node `node_id` cannot run it."""
    awaited: str = ""
    """The volume or path that `waiting` names."""
    absence: str = "the node was removed"
    """If the node `node_id` is not in the swarm: the reason, and what the user can do."""
    preferred_id: str = ""
    """The node of a claim that was released, or of the other users of a project's folder."""
    problem: str = ""
    """Why the task can go to no node."""
    shared_paths: list[str] = field(default_factory=list)
    """The task's paths on a shared file system. The task may go to any node that has mounted them all."""
    key: VolumeKey | None = None
    """The volume or path that binds the task to `node_id`."""
    holders: dict[str, list[pb.Node]] = field(default_factory=dict)
    """By each path that the task must not create: the nodes that have files there."""
    awaits_report: bool = False
    """Whether `problem` is only that a node has yet to report on a path."""

    def lacks_paths(self, node: pb.Node) -> bool:
        """Whether the node lacks a path that other nodes have, or one of the task's shared file systems."""
        lacks_share = not all(is_shared(node, path) for path in self.shared_paths)
        return lacks_share or any(lacks_path(node, path) for path in self.holders)

    def describe_lack(self, nodes: Sequence[pb.Node], who: str) -> str:
        """Returns why `lacks_paths` keeps the task off these nodes. `who` names them."""
        for path, holders in self.holders.items():
            if any(lacks_path(node, path) for node in nodes):
                return describe_holders(path, holders)
        return f"{who} has not mounted the shared file system with {', '.join(self.shared_paths)}"


class _Undecided(Exception):
    pass


class Bindings:
    """Computes the bindings for one scheduler pass, and tracks the pass's claims until they are stored."""

    def __init__(self, view: Tables, *, is_trial: bool = False) -> None:
        """With `is_trial`, no task waits for a node's report on a path."""
        self._view = view
        self._is_trial = is_trial
        self._reports: dict[tuple[str, ...], tuple[list[pb.Node], list[pb.Node]]] = {}
        self._planned: dict[str, dict[int, str]] = {}
        """Node ids by volume name and replica."""
        self._placed: dict[str, str] = {}
        """Node ids by the name of a volume that a task of this pass mounts."""
        self._located: dict[tuple[VolumeKey, str], str | _Undecided] = {}

    def of(self, task: pb.Task) -> Binding:
        """Returns which node the task's volumes and paths require or prefer, or why the task has to wait."""
        binding = Binding()
        folders = folder_names(task.spec.container_spec)
        unclaimed_folders = []
        for key in claimable_keys(self._view, task):
            claim = claim_of(self._view, key)
            if claim is None and key.name in folders:
                # A project's folder is claimed only after a task has written to it.
                unclaimed_folders.append(key.name)
                continue
            if claim is None and not makes_claim(self._view, task, key.name):
                # A service that is not pinned follows the claims of others, but makes none.
                continue
            binding.keys.append(key)
            try:
                self._bind(binding, key, claim, task)
            except _Undecided as error:
                return Binding(problem=str(error))
        # A folder may have data before the leader has claimed it. Claims take precedence over that.
        for name in unclaimed_folders:
            if not binding.node_id and (node_id := required_node(self._view, task, name)):
                binding.node_id = node_id
                binding.waiting = f"waits for {self._view.hostname(node_id)}, which has its volume {name}"
                binding.awaited = name
        binding.volumes = volume_names(task)
        self._bind_own_copies(binding, task)
        if (folders or binding.is_new) and not binding.preferred_id:
            binding.preferred_id = self._preferred_node(task, folders)
        binding.preferred_id = binding.preferred_id or self._node_of_sharers(binding, task)
        binding.shared_paths = self._shared_paths(task)
        for path in unclaimed_paths(self._view, task, binding.node_id):
            silent, holders = self._reports_on(task, path)
            if silent and not self._is_trial:
                problem = f"waits for {_hostnames(silent)} to report on its path {path}"
                return Binding(problem=problem, awaits_report=True)
            if holders and path not in binding.shared_paths:
                binding.holders[path] = holders
        return binding

    def plan(self, binding: Binding, node_id: str) -> None:
        """Records that this pass puts the binding's volumes and folders on the node, for later tasks."""
        self._placed.update(dict.fromkeys(binding.volumes, node_id))
        for key in binding.keys:
            self._planned.setdefault(key.name, {})[key.replica] = node_id

    def taken_nodes(self, key: VolumeKey) -> set[str]:
        """Returns the nodes on which a volume of this name belongs to another replica."""
        stored = (claim.spec for claim in self._view.volume_claims.find("name", key.name))
        nodes = {spec.replica: spec.node_id for spec in stored if not spec.released}
        nodes.update(self._planned.get(key.name, {}))
        return {node_id for replica, node_id in nodes.items() if replica != key.replica}

    def _reports_on(self, task: pb.Task, path: str) -> tuple[list[pb.Node], list[pb.Node]]:
        """Returns the task's `silent_nodes` and `holders_for` a path, cached for the whole service."""
        key = (path, task.service_name, *task.spec.placement.constraints)
        if key not in self._reports:
            self._reports[key] = silent_nodes(self._view, task, path), holders_for(self._view, task, path)
        return self._reports[key]

    def _preferred_node(self, task: pb.Task, folders: list[str]) -> str:
        """Returns the id of a node that has the project folders' data, or a task that uses them; else empty.

        Tasks that this pass has just placed count too.
        """
        if node_id := preferred_node(self._view, task):
            return node_id
        if task.node_id or has_replicas(self._view, task):
            return ""
        return next(filter(None, map(self._placed.get, folders)), "")

    def _bind_own_copies(self, binding: Binding, task: pb.Task) -> None:
        """Keeps a database with its data if a namesake of its volume on another node has the claim."""
        for name in sorted({*binding.volumes} - {key.name for key in binding.keys}):
            if binding.node_id or not pins_by_default(self._view, task, name):
                continue
            if node_id := last_holder_id(self._view, task, name):
                binding.node_id = node_id
                binding.waiting = (
                    f"waits for {self._view.hostname(node_id)}, which has its own copy of volume {name} "
                    "(--pin-volumes=false starts it without that data)"
                )

    def _node_of_sharers(self, binding: Binding, task: pb.Task) -> str:
        """Returns the id of the node where a new database, or its sidecar, has started first; else empty."""
        view = self._view
        if not binding.volumes or has_replicas(view, task) or ignores_claims(placement_of(view, task)):
            return ""
        for name in binding.volumes:
            if claim_of(view, VolumeKey(name)) is not None:
                continue
            if self._planned.get(name) and not binding.keys:
                return self._placed[name]
            if pins_by_default(view, task, name):
                sharers = filter(is_desired_up, view.tasks.find("local_volume", name))
                node_ids = {sharer.node_id for sharer in sharers} | {self._placed.get(name, "")}
                return min(node_ids - {""}, default="")
        return ""

    def _shared_paths(self, task: pb.Task) -> list[str]:
        """Returns the paths on a shared file system that a replica with pinned volumes writes to."""
        placement = placement_of(self._view, task)
        if not (task.slot and placement.pin_volumes):
            return []
        paths = written_paths(task)
        return [path for path in paths if locate_path(self._view, task, path, placement).is_shared]

    def _bind(self, binding: Binding, key: VolumeKey, claim: pb.VolumeClaim | None, task: pb.Task) -> None:
        """Records in `binding` the node that has the volume or path `key`, if a node has it.

        Raises _Undecided if the task has to wait, as when its data is being moved or is on two nodes.
        """
        if claim is not None and is_moving(claim):
            target = self._view.hostname(claim.move.target_node_id)
            raise _Undecided(f"waits while its volume {key.name} is moved to {target}")
        unclaimed_id = self._locate_path(binding, key, task) if is_path(key.name) else ""
        if claim is not None:
            node_id = claim.spec.node_id
            hostname = claim.spec.hostname
            node = self._view.nodes.get(node_id)
            if node is not None and is_superseded(self._view, key.name, node):
                # The claim is older than the mark on the node's disk, as after a restore of the swarm.
                raise _Undecided(_superseded(self._view, key, node))
        else:
            binding.is_new = True
            released = self._view.volume_claims.get(key.claim_id)
            released_id = released.spec.node_id if released is not None else ""
            # After a release, the task returns to the former node if it can, but does not wait for it.
            if released_id not in self.taken_nodes(key):
                binding.preferred_id = binding.preferred_id or released_id
            node_id = unclaimed_id or self._planned.get(key.name, {}).get(key.replica, "")
            if not node_id and not is_path(key.name):
                node_id = self._find(key, task, released_id)
            hostname = self._view.hostname(node_id)
        if not node_id or node_id == binding.node_id:
            return
        # A volume on a node that is not in the swarm cannot be moved, so that problem is reported first.
        if binding.node_id and self._view.nodes.get(binding.node_id) is None:
            return
        if binding.key is not None and self._view.nodes.get(node_id) is not None:
            raise _Undecided(_apart(self._view, (binding.key, binding.node_id), (key, node_id)))
        binding.key = key
        binding.node_id = node_id
        binding.waiting = f"waits for {hostname}, which has its {describe_claimed(key.name)}"
        binding.awaited = key.name
        if node_id == expected_node_id(hostname):
            binding.absence = "it has not joined yet"
        elif self._view.nodes.get(node_id) is None:
            binding.absence += _after_removal(self._view, key, hostname)

    def _locate_path(self, binding: Binding, key: VolumeKey, task: pb.Task) -> str:
        """Returns the node where the slot has data in a path without a claim; empty if there is none."""
        view = self._view
        location = locate_path(view, task, key.name, placement_of(view, task))
        if len(location.claims) > 1:
            hostnames = ", ".join(sorted(claim.spec.hostname for claim in location.claims)[:_NAMES_MAX])
            raise _Undecided(
                f"other services have data in its path {key.name} on several nodes ({hostnames}): "
                "choose one with a constraint, such as node.hostname==NODE"
            )
        if not location.claims:
            if claim_count(view) >= CLAIMS_MAX:
                raise _Undecided(f"cannot claim its path {key.name}: there are {CLAIMS_MAX} claims already")
            # Services that only read the path may have started first.
            readers = (user for user in view.tasks.find("local_volume", key.name) if is_desired_up(user))
            nodes = {reader.node_id for reader in readers if key.name not in written_paths(reader)}
            nodes -= {"", *self.taken_nodes(key)}
            binding.preferred_id = binding.preferred_id or min(nodes, default="")
        return location.node_id

    def _find(self, key: VolumeKey, task: pb.Task, released_id: str) -> str:
        """Returns the id of the node with an unclaimed volume's data; empty if the volume is new.

        Raises _Undecided in case of doubt. `released_id` is the node of the volume's released claim, if any.
        The outcome is cached by volume and service.
        """
        if (key, task.service_id) not in self._located:
            try:
                self._located[key, task.service_id] = self._locate(key, task, released_id)
            except _Undecided as error:
                self._located[key, task.service_id] = error
        location = self._located[key, task.service_id]
        if isinstance(location, _Undecided):
            raise _Undecided(str(location))
        return location

    def _locate(self, key: VolumeKey, task: pb.Task, released_id: str) -> str:
        """Returns the node that has the data of an unclaimed volume; empty if the volume is new.

        The result becomes a claim, so a wrong node would hide the real data permanently. A node is returned
        only if no other node can have the data. In case of doubt this raises _Undecided, and a user chooses.
        """
        view = self._view
        if claim_count(view) >= CLAIMS_MAX:
            raise _Undecided(f"cannot claim its volume {key.name}: there are {CLAIMS_MAX} claims already")
        # Without having asked for a pin, a database waits only for data that is known to exist.
        is_default = pins_by_default(view, task, key.name)
        if is_default and (last_id := last_holder_id(view, task, key.name)) not in ("", released_id):
            return last_id
        users = [] if is_default else [user for user in users_of(view, key) if is_occupying(user)]
        serving = {user.node_id for user in users if is_serving(view, user)}
        if len(serving) == 1:
            # What a running task uses is the current data, whatever other nodes have.
            return serving.pop()

        ids = {node.id for node in view.nodes.find("volume", key.name)} | {user.node_id for user in users}
        ids -= {released_id, *self.taken_nodes(key)}
        holders = without_former([node for node in map(view.nodes.get, ids) if node is not None])
        if is_default:
            holders = [node for node in holders if not _is_empty(node, key.name)]
        superseded = [node for node in holders if is_superseded(view, key.name, node)]
        holders = [node for node in holders if node not in superseded]
        # If only superseded data is left, newer data has existed and is missing. But if other replicas have
        # claims, one of those replicas has left the superseded copy behind, and this replica is new.
        is_new_replica = not released_id and bool(self.taken_nodes(key))
        if superseded and not holders and not is_new_replica:
            raise _Undecided(_superseded(view, key, min(superseded, key=lambda node: node.id)))

        # Constraints choose among the nodes that have the volume. If they exclude all, the task waits.
        constraints = task.spec.placement.constraints
        holders = [node for node in holders if node_matches(constraints, node)] or holders
        choose = f'choose its node with "swarmlet volume claim {volume_argument(key)} NODE"'
        if holders and released_id:
            raise _Undecided(
                f"its volume {key.name} was released, and the copy on {_hostnames(holders)} may be older: "
                + choose
            )
        if len(holders) > 1:
            raise _Undecided(f"its volume {key.name} is on {_hostnames(holders)}: {choose}")

        # That no node reports the volume proves nothing while some node's inventory is incomplete.
        unknown = [node for node in self._unknown if node_matches(constraints, node)]
        if unknown and not (holders or released_id or is_default):
            raise _Undecided(
                f"its volume {key.name} may be on {_hostnames(unknown)}, whose volumes are not all known "
                f"(an older version, or too many): {choose}"
            )
        return holders[0].id if holders else ""

    @cached_property
    def _unknown(self) -> list[pb.Node]:
        """The Docker nodes whose inventory of volumes is incomplete."""
        return [
            node
            for node in self._view.nodes
            if node.description.engine.runtime == "docker" and not node.description.volumes.is_complete
        ]


def claim_all(tx: Transaction, keys: list[VolumeKey], node: pb.Node, task: pb.Task) -> bool:
    """Claims the volumes for the node. Returns False, with nothing written, if one is elsewhere by now."""
    for key in keys:
        claim = tx.get(pb.VolumeClaim, key.claim_id)
        if claim is None or claim.spec.released:
            continue
        # A user may have claimed or moved the volume since the scheduler has planned the task.
        if claim.spec.node_id != node.id or is_moving(claim):
            return False
    for key in keys:
        is_new_path = is_path(key.name) and claim_of(tx.view, key) is None
        database = task.service_name if pins_by_default(tx.view, task, key.name) else ""
        write_claim(tx, key, node, has_data=key.name in node.description.volumes.names, database=database)
        if is_new_path and (claim := tx.get(pb.VolumeClaim, key.claim_id)) is not None:
            with tx.edit(claim) as changed:
                changed.had_files = key.name in node.description.volumes.filled_paths
        record_uses(tx, key, task)
    return True


def _is_empty(node: pb.Node, name: str) -> bool:
    """Whether the node's copy has no file. A silent node's may have been written to since its report."""
    return node.status.state == pb.NODE_STATE_READY and name in node.description.volumes.empty


def _apart(view: Tables, one: tuple[VolumeKey, str], other: tuple[VolumeKey, str]) -> str:
    """Returns the message for a task whose data is on two nodes, with the remedy.

    `one` and `other` are each a volume or path with its node's id.
    Data on two nodes is usual after a host was lost and the first of two volumes was restored.
    """

    def is_down(node_id: str) -> bool:
        return (view.nodes.get(node_id) or pb.Node()).status.state == pb.NODE_STATE_DOWN

    # The advice is to bring the data of a node that is down to the other node.
    stays, home_id = other if is_down(one[1]) else one
    key, node_id = one if is_down(one[1]) else other
    home = view.hostname(home_id)
    away = view.hostname(node_id)
    text = (
        f"its {describe_claimed(stays.name)} is on {home}, but its {describe_claimed(key.name)} is on {away}"
    )
    remedy = way_off_node(view, key, node_id, home)
    if not is_down(node_id):
        return f"{text}: {remedy}"
    release = f'"swarmlet volume release {volume_argument(key)}" starts without it'
    return f"{text}, which is down: {remedy}" + ("" if release in remedy else f"; or {release}")


def _after_removal(view: Tables, key: VolumeKey, hostname: str) -> str:
    """Returns the advice to append to the message of a task whose data was on a removed node."""
    is_apart = any(claim.spec.replica != SHARED for claim in view.volume_claims.find("name", key.name))
    arguments = f"--replica {key.replica} {key.name}" if is_apart else key.name
    release = f'"swarmlet volume release {arguments}" starts without the data'
    if is_path(key.name):
        return f"; {way_off_node(view, key, '', 'NODE')}; or {release}"
    namesakes = view.nodes.find("hostname", hostname)
    is_empty = namesakes and not any(key.name in node.description.volumes.names for node in namesakes)
    text = f", and the new {hostname} lacks the volume" if is_empty else ""
    if (view.cluster() or pb.Cluster()).spec.backup.repository:
        text += '; "swarmlet volume restore" or "swarm restore" brings its backup'
    return f"{text}; {release}"


def _superseded(view: Tables, key: VolumeKey, node: pb.Node) -> str:
    """Returns the message for a task that waits because the node's copy of its volume is superseded."""
    hostname = view.hostname(node.id)
    mark = marks_of(view, key.name, node)[0]
    claim = claim_of(view, key)
    if claim is not None and mark.id in claim.voided_marks:
        return f"waits until {hostname} has made its copy of volume {key.name} current again"
    return (
        f"its volume {key.name} on {hostname} was {describe_mark(mark)}: choose the current copy with "
        f'"swarmlet volume claim {volume_argument(key)} NODE", or accept the old data with '
        f'"swarmlet volume claim --force {volume_argument(key)} {hostname}"'
    )


def _hostnames(nodes: list[pb.Node]) -> str:
    """Formats the nodes' hostnames as "a, b and c", and shortens a long list."""
    names = sorted(node.description.hostname or node.id for node in nodes)
    if len(names) > _NAMES_MAX:
        names[_NAMES_MAX:] = [f"{len(names) - _NAMES_MAX} more"]
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))
