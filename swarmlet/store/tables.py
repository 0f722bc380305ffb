"""The tables in memory, with their secondary indexes.

One table per kind of object. Objects are immutable by convention: to change one, copy it. Plain dicts, so a
consistent copy of a table for a snapshot is a shallow copy.

Every method that reads objects records that in `reads`, on which `isolation` depends.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import count
from typing import Any

from google.protobuf.message import Message

from swarmlet.api import networks, pb
from swarmlet.api.errors import AlreadyExists
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.pushed_images import is_pushed, pushed_images_of
from swarmlet.api.taskstate import is_desired, is_desired_up, is_starting, is_terminal
from swarmlet.registry.reference import followed_tag
from swarmlet.rules.data.created_paths import created_paths, one_off_paths
from swarmlet.rules.data.project_files import is_folder
from swarmlet.rules.data.storage import claimable_names, external_names, is_data_path
from swarmlet.rules.data.volumes import has_mounts, is_moving
from swarmlet.rules.routes.spec import password_secrets, route_name
from swarmlet.rules.services.budget import budget_group
from swarmlet.rules.services.in_use import is_removed, references, stored_references
from swarmlet.store.history import History, ReadKey

type StoredObject = (
    pb.Cluster
    | pb.Node
    | pb.Service
    | pb.Task
    | pb.Network
    | pb.Secret
    | pb.Config
    | pb.Certificate
    | pb.VolumeClaim
    | pb.FollowedTag
    | pb.PushedImage
    | pb.Work
)


type IndexKeys[T: StoredObject] = Callable[[T], Iterable[object]]

KINDS: dict[type[Any], str] = {
    type(getattr(pb.StoreObject(), name)): name for name in pb.StoreObject.DESCRIPTOR.fields_by_name
}
"""The name of each kind of object, which is also its field in a `StoreObject`."""

_revisions = count(1)
"""One counter for all tables, so that no two of them ever have the same revision."""


class Table[T: StoredObject]:
    """Objects of one kind by id, by unique name, and by the indexes it was made with."""

    def __init__(
        self,
        content: type[T],
        *,
        unique_name: Callable[[T], str] = lambda _: "",
        indexes: dict[str, IndexKeys[T]] | None = None,
        followed: Collection[str] = (),
        dates_specs: bool = False,
    ) -> None:
        """Creates an empty table. `followed` indexes have revisions; `dates_specs` enables `is_spec_of`."""
        self.content: type[T] = content
        self.kind = KINDS[content]
        self.unique_name: Callable[[T], str] = unique_name
        self._key_functions: dict[str, IndexKeys[T]] = indexes or {}
        self._by_id: dict[str, T] = {}
        self._by_name: dict[str, str] = {}
        # Inner dicts are ordered sets of ids.
        self._by_key: dict[str, dict[object, dict[str, None]]] = {name: {} for name in self._key_functions}
        # Reading an object's keys again would be half the cost of replacing it.
        self._keys_by_id: dict[str, dict[str, tuple[object, ...]]] = {}
        self._revisions: dict[str, dict[object, int]] = {name: {} for name in followed}
        self._specs_since: dict[str, int] | None = {} if dates_specs else None
        self.reads: set[ReadKey] | None = None

    def __len__(self) -> int:
        if self.reads is not None:
            self.reads.add((self.kind,))
        return len(self._by_id)

    def __iter__(self) -> Iterator[T]:
        if self.reads is not None:
            self.reads.add((self.kind,))
        return iter(list(self._by_id.values()))

    def get(self, object_id: str) -> T | None:
        if self.reads is not None:
            self.reads.add((self.kind, "id", object_id))
        return self._by_id.get(object_id)

    def by_name(self, name: str) -> T | None:
        """Returns the object with this name, if any. Only for kinds whose names are unique."""
        if self.reads is not None:
            self.reads.add((self.kind, "unique_name", name))
        object_id = self._by_name.get(name)
        return None if object_id is None else self._by_id[object_id]

    def find(self, index: str, key: object) -> list[T]:
        """Returns the objects under `key` of an index, in the order in which they were added there.

        That order is this manager's own (a restored snapshot has the order of creation): callers that need
        the same order on every manager have to sort.
        """
        if self.reads is not None:
            self.reads.add((self.kind, index, key))
        return [self._by_id[i] for i in self._by_key[index].get(key, ())]

    def find_ids(self, index: str, key: object) -> list[str]:
        """Returns the ids of what `find` returns, which is quicker than reading them from the objects."""
        if self.reads is not None:
            self.reads.add((self.kind, index, key))
        return list(self._by_key[index].get(key, ()))

    def count(self, index: str, key: object) -> int:
        if self.reads is not None:
            self.reads.add((self.kind, index, key))
        return len(self._by_key[index].get(key, ()))

    def has(self, index: str, key: object, object_id: str) -> bool:
        """Whether the index has that object under `key`."""
        if self.reads is not None:
            self.reads.add((self.kind, "id", object_id))
        return object_id in self._by_key[index].get(key, ())

    def index_keys(self, index: str) -> list[Any]:
        """Every key under which the index has an object, each once."""
        if self.reads is not None:
            self.reads.add((self.kind,))
        return list(self._by_key[index])

    def revision(self, index: str, key: object) -> int:
        """Returns a number that changes with every change of the objects under `key`; 0 if there are none.

        This manager's own, like the order of `find`. Only for followed indexes.
        """
        if self.reads is not None:
            self.reads.add((self.kind, index, key))
        return self._revisions[index].get(key, 0)

    def is_spec_of(self, value: T, version: int) -> bool:
        """Whether an object's spec has stayed the same since `version`.

        Also False if this manager does not know, for example after a restart.
        """
        if self.reads is not None:
            self.reads.add((self.kind, "id", value.id))
        assert self._specs_since is not None
        return self._specs_since[value.id] <= version <= value.version.index

    def keys(self, index: str, value: T) -> set[object]:
        """The keys under which an index has this object, or would have it."""
        return set(self._key_functions[index](value))

    def by_id_prefix(self, prefix: str) -> list[T]:
        if self.reads is not None:
            self.reads.add((self.kind,))
        return [value for key, value in self._by_id.items() if key.startswith(prefix)]

    def read_keys(self, value: T) -> Iterator[ReadKey]:
        """Yields the read-set keys that match the object, both as stored and as replaced by `value`."""
        yield (self.kind,)
        yield self.kind, "id", value.id
        for version in (self._by_id.get(value.id), value):
            if version is not None:
                yield self.kind, "unique_name", self.unique_name(version)
                for index, keys_of in self._key_functions.items():
                    yield from ((self.kind, index, key) for key in keys_of(version))

    def name_taken(self, name: str) -> AlreadyExists:
        """Builds the error for a name that another object of this kind already has."""
        return AlreadyExists(f"name conflicts with an existing object: {self.kind} {name} already exists")

    def put(self, value: T) -> None:
        """Adds or replaces an object. Names are not checked: a transaction may pass one to another object."""
        object_id = value.id
        old = self._by_id.get(object_id)
        self._by_id[object_id] = value
        if self._specs_since is not None and (old is None or old.spec != value.spec):
            self._specs_since[object_id] = value.version.index
        if old is not None:
            self._forget_name(old)
        name = self.unique_name(value)
        if name:
            self._by_name[name] = object_id
        indexed = self._keys_by_id.setdefault(object_id, {})
        for index, keys_of in self._key_functions.items():
            before, after = indexed.get(index, ()), tuple(keys_of(value))
            if before != after:
                indexed[index] = after
                self._unindex(index, object_id, set(before).difference(after))
                for key in after:
                    self._by_key[index].setdefault(key, {})[object_id] = None
        for index, revisions in self._revisions.items():
            for key in indexed.get(index, ()):
                revisions[key] = next(_revisions)

    def remove(self, object_id: str) -> T | None:
        old = self._by_id.pop(object_id, None)
        if old is not None:
            self._forget_name(old)
            if self._specs_since is not None:
                del self._specs_since[object_id]
            for index, keys in self._keys_by_id.pop(object_id).items():
                self._unindex(index, object_id, set(keys))
        return old

    def exchange(self, other: Table[T]) -> None:
        """Swaps the contents of two tables of the same kind."""
        self._by_id, other._by_id = other._by_id, self._by_id
        self._by_name, other._by_name = other._by_name, self._by_name
        self._by_key, other._by_key = other._by_key, self._by_key
        self._keys_by_id, other._keys_by_id = other._keys_by_id, self._keys_by_id
        self._revisions, other._revisions = other._revisions, self._revisions
        self._specs_since, other._specs_since = other._specs_since, self._specs_since

    def forget_some(self, count: int) -> bool:
        """Frees up to `count` objects of a table that is no longer used; returns False when it is empty."""
        for _ in range(min(count, len(self._by_id))):
            self._by_id.popitem()
            self._keys_by_id.popitem()
        return bool(self._by_id)

    def indexes_unlike(self, other: Table[T]) -> list[str]:
        """Returns the names of the indexes in which two tables of one kind differ."""
        names = ["name"] if self._by_name != other._by_name else []
        return names + [name for name, ids in self._by_key.items() if ids != other._by_key[name]]

    def _forget_name(self, old: T) -> None:
        name = self.unique_name(old)
        # Another object may already have the name, if one transaction passed it on.
        if self._by_name.get(name) == old.id:
            del self._by_name[name]

    def _unindex(self, index: str, object_id: str, keys: set[object]) -> None:
        for key in keys:
            ids = self._by_key[index][key]
            del ids[object_id]
            if not ids:
                del self._by_key[index][key]
            if index in self._revisions:
                if ids:
                    self._revisions[index][key] = next(_revisions)
                else:
                    self._revisions[index].pop(key, None)


class Tables:
    """All tables. `view` in the rest of the code is one of these, read without awaiting in between."""

    def __init__(self) -> None:
        self.clusters = Table(pb.Cluster, unique_name=lambda c: c.spec.name)
        self.nodes = Table(
            pb.Node,
            indexes={
                "hostname": lambda n: [n.description.hostname],
                "former_hostname": lambda n: n.former_hostnames,
                "manager": lambda n: [True] if n.HasField("manager_status") else [],
                "network": lambda n: [n.ingress.network.id] if n.HasField("ingress") else [],
                "address": _addresses_of_node,
                "share": lambda n: [(s.network_id, len(networks.addresses_of(s))) for s in n.shares],
                "lease_network": lambda n: {lease.network_id for lease in n.leases},
                "awaits_lease": lambda n: {True for lease in n.leases if lease.is_waiting},
                "guest_network": lambda n: {standalone.network_id for standalone in n.description.guests},
                "volume": lambda n: n.description.volumes.names,
                "filled_path": lambda n: dict.fromkeys(n.description.volumes.filled_paths),
                "has_broken_paths": lambda n: [True] if n.description.broken_paths else [],
                "shares": lambda n: [True] if n.description.volumes.shared_mounts else [],
                "pushed_image": lambda n: n.description.pushed_images,
                "share_network": lambda n: [s.network_id for s in n.shares],
            },
            dates_specs=True,
        )
        self.services = Table(
            pb.Service,
            unique_name=lambda s: s.spec.name,
            indexes={
                "network": lambda s: [a.target for a in (*s.spec.task_template.networks, *s.spec.networks)],
                "secret": lambda s: _secret_ids_of(s.spec),
                "config": lambda s: _config_ids_of(s.spec),
                "reference": stored_references,
                "virtual_ip": lambda s: [(vip.network_id, vip.addr) for vip in s.endpoint.virtual_ips],
                "port": _ports_of_service,
                "stack": lambda s: [stack] if (stack := s.spec.labels.get(STACK_LABEL)) else [],
                "autoscaled": lambda s: [True] if s.spec.mode.replicated.HasField("autoscale") else [],
                "created_path": lambda s: created_paths(s.spec),
                "budget_group": lambda s: [group] if (group := budget_group(s.spec)) else [],
                "key": lambda s: [(s.dependencies.stack, s.dependencies.key)] if s.dependencies.key else [],
                "needs": lambda s: [(s.dependencies.stack, key) for key in s.dependencies.needs],
                "caller": lambda s: dict.fromkeys(caller.service_id for caller in s.callers),
                "routed": lambda s: [True] if s.spec.endpoint_spec.routes else [],
                "route": lambda s: [route_name(route) for route in s.spec.endpoint_spec.routes],
                "password_secret": lambda s: password_secrets(s.spec),
                "route_host": lambda s: dict.fromkeys(route.host for route in s.spec.endpoint_spec.routes),
                "pushed_image": lambda s: pushed_images_of(s.spec),
                "followed_tag": lambda s: [tag] if (tag := followed_tag(s.spec)) else [],
                "webhook": lambda s: [key for hook in s.webhooks for key in (hook.id, hook.digest)],
                "virtual_ip_network": lambda s: [vip.network_id for vip in s.endpoint.virtual_ips],
            },
            dates_specs=True,
        )
        self.tasks = Table(
            pb.Task,
            indexes={
                # One-off tasks are no replicas: nothing that counts, replaces or routes to those sees them.
                "service": lambda t: [] if t.one_off else [t.service_id],
                "one_off": lambda t: [t.service_id] if t.one_off else [],
                "slot": lambda t: [] if t.is_archived else [slot_key(t)],
                "archived": lambda t: [slot_key(t)] if t.is_archived else [],
                "node": lambda t: [t.node_id] if t.node_id else [],
                "state": lambda t: [t.status.state],
                "network": _networks_of_task,
                "node_network": lambda t: [(t.node_id, i) for i in _networks_of_task(t)] if t.node_id else [],
                "address": _addresses_of_task,
                "volume": lambda t: [] if is_terminal(t.status.state) else data_of(t),
                "local_volume": lambda t: [] if t.is_archived else claimable_names(t),
                "external_data": external_names,
                "created_path": one_off_paths,
                "pushed_image": lambda t: [image] if is_pushed(image := t.spec.container_spec.image) else [],
                "reference": lambda t: references(t.spec) if is_desired(t) else [],
                "may_return": lambda t: [t.service_id] if t.may_return else [],
                "unhealthy": lambda t: [t.service_id] if t.status.health_error else [],
                "unscheduled_with_mounts": lambda t: [True] if _is_unscheduled_with_mounts(t) else [],
                "moving": lambda t: [True] if t.moves_from and is_starting(t) else [],
            },
            followed=["node"],
        )
        self.networks = Table(
            pb.Network,
            unique_name=lambda n: n.spec.name,
            indexes={"ingress": lambda n: [True] if n.spec.ingress else []},
        )
        # Earlier versions of a secret or config keep its name, but `by_name` finds only the newest.
        self.secrets = Table(
            pb.Secret,
            unique_name=lambda s: "" if s.replaced_by else s.spec.name,
            indexes={"name": _version_names, "replaced": lambda s: [True] if s.replaced_by else []},
        )
        self.configs = Table(
            pb.Config,
            unique_name=lambda c: "" if c.replaced_by else c.spec.name,
            indexes={"name": _version_names, "replaced": lambda c: [True] if c.replaced_by else []},
        )
        self.certificates = Table(
            pb.Certificate,
            unique_name=lambda c: c.spec.name,
            indexes={"covers": lambda c: c.issued.names},
        )
        self.volume_claims = Table(
            pb.VolumeClaim,
            indexes={
                "name": lambda c: [c.spec.name],
                "node": lambda c: [c.spec.node_id],
                "moving": lambda c: [True] if is_moving(c) else [],
                "released": lambda c: [True] if c.spec.released else [],
                "marks": lambda c: [True] if c.pending_marks or c.voided_marks else [],
                "owner": lambda c: [(c.owner.service, c.owner.slot)] if c.HasField("owner") else [],
                "use": lambda c: {(c.spec.name, use.service, use.slot) for use in c.uses},
            },
        )
        self.followed_tags = Table(pb.FollowedTag, unique_name=lambda t: t.spec.name)
        self.pushed_images = Table(pb.PushedImage, unique_name=lambda i: i.spec.name)
        self.work = Table(pb.Work, unique_name=lambda w: w.spec.name)
        # Every table above; snapshots have them in the same order.
        tables: list[Table[Any]] = list(vars(self).values())
        self._by_type: dict[type[Any], Table[Any]] = {table.content: table for table in tables}
        self._by_kind = {table.kind: table for table in self.all_tables()}
        self.history = History()

    def table_of[T: StoredObject](self, kind: type[T]) -> Table[T]:
        return self._by_type[kind]

    def table_of_kind(self, kind: str) -> Table[Any]:
        """Returns the table of the kind with this name. Raises KeyError."""
        return self._by_kind[kind]

    def table_for(self, value: StoredObject) -> Table[Any]:
        return self._by_type[type(value)]

    def all_tables(self) -> Iterable[Table[Any]]:
        return self._by_type.values()

    def all_objects(self) -> list[StoredObject]:
        return [value for table in self.all_tables() for value in table]

    def record_reads(self, reads: set[ReadKey] | None) -> None:
        """Adds to `reads` whatever is read from now on. Call it again with None before the next await."""
        self.history.reads = reads
        for table in self._by_type.values():
            table.reads = reads

    def exchange(self, other: Tables) -> None:
        """Swaps the contents with those of `other`, in one short step."""
        for table, source in zip(self.all_tables(), other.all_tables(), strict=True):
            table.exchange(source)
        self.history, other.history = other.history, self.history

    def cluster(self) -> pb.Cluster | None:
        """The one cluster object; None before the first manager has written it."""
        return next(iter(self.clusters), None)

    @property
    def feature_level(self) -> int:
        """The highest feature level that may be used: see `api.features`."""
        cluster = self.cluster()
        return cluster.feature_level if cluster is not None else 0

    def with_archived(self, slot: object) -> list[pb.Task]:
        """Returns the tasks with this slot key, including those that are kept only for their logs."""
        return self.tasks.find("archived", slot) + self.tasks.find("slot", slot)

    def tasks_of(self, service_id: str) -> list[pb.Task]:
        """A service's tasks together with its one-off tasks."""
        return self.tasks.find("service", service_id) + self.tasks.find("one_off", service_id)

    def ingress_network(self) -> pb.Network | None:
        return next(iter(self.networks.find("ingress", True)), None)

    def hostname(self, node_id: str) -> str:
        """Returns the node's hostname, or its id if that is not known here."""
        node = self.nodes.get(node_id)
        return node.description.hostname or node_id if node is not None else node_id


REFERENCES = ("network", "secret", "config")
"""Kinds that services refer to, which are also the names of the indexes by which they do."""


def kind_of(value: StoredObject) -> str:
    """Returns the object's kind as watches and events name it: "service", "task", and so on."""
    return KINDS[type(value)]


def unwrap(wrapped: pb.StoreObject) -> StoredObject:
    """Returns the object inside a `StoreObject`. Raises ValueError if it is empty."""
    field = wrapped.WhichOneof("object")
    if field is None:
        raise ValueError("store object without content: written by a newer version?")
    value: StoredObject = getattr(wrapped, field)
    return value


def copy_of[M: Message](value: M) -> M:
    """Returns a copy that shares no memory with the message that `value` may be a part of."""
    copy = type(value)()
    copy.CopyFrom(value)
    return copy


def wrap(value: StoredObject) -> pb.StoreObject:
    wrapped = pb.StoreObject()
    getattr(wrapped, kind_of(value)).CopyFrom(value)
    return wrapped


type SlotKey = tuple[str, int, str]


def slot_key(task: pb.Task) -> SlotKey:
    """Returns the key that tasks which replace each other share: their slot, or a global task's node."""
    if task.one_off:
        # The tasks of pre_start have one history.
        return (task.service_id, 0, task.id if task.one_off == pb.ONE_OFF_RUN else "pre_start")
    return (task.service_id, task.slot, "" if task.slot else task.node_id)


def _is_unscheduled_with_mounts(task: pb.Task) -> bool:
    """Whether the task has mounts and is desired, but has ended or has not reached the scheduler yet."""
    is_scheduled = pb.TASK_STATE_PENDING <= task.status.state <= pb.TASK_STATE_RUNNING
    return not is_scheduled and has_mounts(task) and is_desired_up(task)


def volumes_of(task: pb.Task) -> frozenset[str]:
    """The volumes that the task may write to, and that another task may mount too."""
    if not has_mounts(task):
        return frozenset()
    return frozenset((*_written_by(task, pb.MOUNT_TYPE_VOLUME), *(v.name for v in task.unnamed_volumes)))


def data_of(task: pb.Task) -> frozenset[str]:
    """The volumes, project folders and host's directories (by their paths) that the task may write to."""
    if not has_mounts(task):
        return frozenset()
    directories = _written_by(task, pb.MOUNT_TYPE_BIND)
    folders = (m.source for m in task.spec.container_spec.mounts if is_folder(m) and not m.read_only)
    return volumes_of(task).union(filter(is_data_path, directories), folders)


def _written_by(task: pb.Task, kind: pb.MountType.ValueType) -> Iterator[str]:
    """Yields the sources of the task's writable mounts of this type, except project folders."""
    mounts = task.spec.container_spec.mounts
    # Tasks are meant to share a project's folder; the scheduler knows when it has data.
    return (
        mount.source
        for mount in mounts
        if mount.type == kind and mount.source and not mount.read_only and not is_folder(mount)
    )


def _networks_of_task(task: pb.Task) -> list[str]:
    """Returns the ids of the networks that the task is attached to; none once it has ended."""
    if not task.networks_attachments or is_terminal(task.status.state):
        return []
    return [attachment.network.id for attachment in task.networks_attachments]


def _addresses_of_task(task: pb.Task) -> list[tuple[str, str]]:
    """Returns the task's (network id, address) pairs; none once it has ended."""
    if not task.networks_attachments or is_terminal(task.status.state):
        return []
    return [
        (attachment.network.id, address)
        for attachment in task.networks_attachments
        for address in attachment.addresses
    ]


def _addresses_of_node(node: pb.Node) -> list[tuple[str, str]]:
    """Returns the (network id, address) pairs of the node's ingress attachment and standalone containers."""
    ingress_addresses = [(node.ingress.network.id, address) for address in node.ingress.addresses]
    return ingress_addresses + networks.standalone_addresses(node)


def _ports_of_service(service: pb.Service) -> set[tuple[int, int]]:
    """Returns the protocol and number of each published port that the service requests or has."""
    ports = (*service.spec.endpoint_spec.ports, *service.endpoint.ports)
    return {(port.protocol, port.published_port) for port in ports if port.published_port}


def _version_names(value: pb.Secret | pb.Config) -> list[str]:
    """Returns the object's name for the index; none once removed, so a later namesake is unrelated."""
    return [] if is_removed(value) else [value.spec.name]


def _secret_ids_of(spec: pb.ServiceSpec) -> list[str]:
    return [secret.secret_id for secret in spec.task_template.container_spec.secrets]


def _config_ids_of(spec: pb.ServiceSpec) -> list[str]:
    return [config.config_id for config in spec.task_template.container_spec.configs]
