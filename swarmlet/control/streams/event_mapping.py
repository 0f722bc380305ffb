"""Translates changes of the cluster into Docker's events: types, actions and attributes. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from swarmlet.api import pb, taskstate
from swarmlet.api.enum_names import word_of
from swarmlet.api.taskcause import has_cause
from swarmlet.api.tasktemplates import container_name
from swarmlet.control.filters import Wanted, has_labels, has_prefix
from swarmlet.rules.data.volumes import volume_names
from swarmlet.rules.routes.certificates import served_content
from swarmlet.rules.services.in_use import is_removed
from swarmlet.store.tables import StoredObject, kind_of
from swarmlet.store.watch import ObjectChange

ACTIONS = {
    pb.CHANGE_KIND_CREATE: "create",
    pb.CHANGE_KIND_UPDATE: "update",
    pb.CHANGE_KIND_DELETE: "remove",
}
CONTAINER = "container"
VOLUME = "volume"
SCOPE = "swarm"
AUTHOR = "author"
# Docker has the last two too; a swarm reports no events of them.
_BY_NAME = ("node", "service", "network", "secret", "config", CONTAINER, VOLUME, "plugin", "daemon")
FILTERS = frozenset({"type", "event", "scope", "label", "image", AUTHOR, *_BY_NAME})
_LABEL = "com.docker.swarm."


def is_event(change: ObjectChange) -> bool:
    """Whether the change causes a user-visible event. Internal bookkeeping does not."""
    new, old = change.new, change.old
    if isinstance(change.current, (pb.Cluster, pb.FollowedTag, pb.PushedImage, pb.Work)):
        return False
    if isinstance(change.current, pb.Task):
        return any(True for _ in _container_actions(old, new)) or _leaves_volumes(change)
    if isinstance(change.current, pb.Certificate):
        return change.differs(lambda certificate: served_content(certificate.issued))
    if isinstance(change.current, pb.VolumeClaim) and new is None and change.current.spec.released:
        return False
    if is_removed(change.current):
        return not is_removed(old)
    return old is None or new is None or bool(_difference(old, new)) or old.spec != new.spec


def without_data(change: ObjectChange) -> ObjectChange:
    """The change without the data of secrets, configs and certificates, which must not stay in memory."""
    if not isinstance(change.current, (pb.Secret, pb.Config, pb.Certificate)):
        return change
    if is_removed(change.new):
        change = replace(change, kind=pb.CHANGE_KIND_DELETE)
    return replace(change, old=_metadata_only(change.old), new=_metadata_only(change.new))


def _metadata_only(value: StoredObject | None) -> StoredObject | None:
    """Copies only the id, name and expiry of a secret, config or certificate; None for anything else."""
    if not isinstance(value, (pb.Secret, pb.Config, pb.Certificate)):
        return None
    stripped = type(value)(id=value.id)
    stripped.spec.name = value.spec.name
    if (
        isinstance(stripped, pb.Certificate)
        and isinstance(value, pb.Certificate)
        and value.HasField("issued")
    ):
        stripped.issued.not_after.CopyFrom(value.issued.not_after)
    return stripped


def events_of(change: ObjectChange) -> Iterator[pb.Event]:
    """Returns the change's events in order. One task status report may cause several."""
    value = change.current
    if isinstance(value, pb.VolumeClaim):
        is_released = change.new is None or value.spec.released
        event = _event(change, VOLUME, "release" if is_released else "claim", value.spec.name)
        event.attributes.update(name=value.spec.name, node=value.spec.hostname)
        yield event
        return
    if isinstance(value, pb.Task):
        for name in volume_names(value) if _leaves_volumes(change) else ():
            event = _event(change, VOLUME, "abandon", name)
            event.attributes.update(name=name, node=value.left_volumes_on)
            event.attributes[f"{_LABEL}service.name"] = value.service_name
            yield event
        for action in _container_actions(change.old, change.new):
            status = value.status
            event = _event(change, CONTAINER, action, status.container_status.container_id or value.id)
            event.attributes.update(_task_attributes(value))
            if action == "die":
                if status.HasField("container_status"):
                    event.attributes["exitCode"] = str(status.container_status.exit_code)
                if status.err and not has_cause(status, pb.TASK_CAUSE_KIND_MISPLACED):
                    event.attributes["error"] = status.err
            yield event
        return
    kind = pb.CHANGE_KIND_DELETE if is_removed(value) else change.kind
    event = _event(change, kind_of(value), ACTIONS[kind], value.id)
    event.attributes["name"] = _name(value)
    if change.old is not None and change.new is not None:
        for name, (before, after) in _difference(change.old, change.new).items():
            if before:
                event.attributes[f"{name}.old"] = before
            event.attributes[f"{name}.new"] = after
    yield event


def is_wanted(event: pb.Event, desired: Wanted) -> bool:
    """Whether an event fits the filters; a container also by its service and node."""
    attributes = event.attributes
    exact = {"type": event.type, "event": event.action, "scope": SCOPE}
    if any(key in desired and value not in desired[key] for key, value in exact.items()):
        return False
    if "image" in desired and not has_prefix(attributes.get("image", ""), desired["image"]):
        return False
    if AUTHOR in desired and not _is_by(event.author, desired[AUTHOR]):
        return False
    if not has_labels(attributes, desired.get("label", ())):
        return False
    return all(_is_of(event, key, desired[key]) for key in _BY_NAME if key in desired)


def _is_by(author: pb.Author, filter_values: Sequence[str]) -> bool:
    """Whether a wanted text names the author: by name, by kind, or by both.

    The event's attribute is not used, since a container's label may set it.
    """
    names = (author.name, author.kind, f"{author.kind}:{author.name}")
    return bool(author.kind) and any(text in names for text in filter_values)


def _is_of(event: pb.Event, kind: str, references: Sequence[str]) -> bool:
    """Whether the event concerns an object of that kind whose id or name starts with one of `references`."""
    if event.type == kind:
        names = [event.actor_id, event.attributes["name"]]
    else:
        names = [event.attributes.get(f"{_LABEL}{kind}.{part}", "") for part in ("id", "name")]
    return any(has_prefix(text, references) for text in names if text)


def _event(change: ObjectChange, kind: str, action: str, actor_id: str) -> pb.Event:
    return pb.Event(type=kind, action=action, actor_id=actor_id, time=change.time, index=change.index)


def without_labels(event: pb.Event) -> dict[str, str]:
    """Returns the event's attributes without the labels of its container, which may have passwords."""
    return {
        name: text
        for name, text in event.attributes.items()
        if event.type != CONTAINER
        or name in ("name", "image", "exitCode", "error")
        or name.startswith(_LABEL)
    }


def _leaves_volumes(change: ObjectChange) -> bool:
    """Whether a task has just been assigned to another node than the one with its sticky volumes."""
    new = change.new
    return isinstance(new, pb.Task) and bool(new.left_volumes_on) and change.differs(lambda t: t.node_id)


def _container_actions(old: StoredObject | None, new: StoredObject | None) -> Iterator[str]:
    """Yields Docker's actions for a change of a task: "create", "start", "die" or "destroy"."""
    if not isinstance(new, pb.Task):
        if isinstance(old, pb.Task) and old.status.HasField("container_status"):
            yield "destroy"
        return
    before = old.status.state if isinstance(old, pb.Task) else pb.TASK_STATE_NEW
    after = new.status.state
    had_container = isinstance(old, pb.Task) and old.status.HasField("container_status")
    if new.status.HasField("container_status") and not had_container:
        yield "create"
    has_run = new.HasField("running_since") or after == pb.TASK_STATE_COMPLETE
    if before < pb.TASK_STATE_RUNNING <= after and has_run:
        yield "start"
    if taskstate.is_terminal(after) and not taskstate.is_terminal(before):
        yield "die"


def _task_attributes(task: pb.Task) -> Mapping[str, str]:
    return {
        **task.spec.container_spec.labels,
        "name": container_name(task),
        "image": task.spec.container_spec.image,
        f"{_LABEL}node.id": task.node_id,
        f"{_LABEL}service.id": task.service_id,
        f"{_LABEL}service.name": task.service_name,
        f"{_LABEL}task.id": task.id,
        f"{_LABEL}task.name": container_name(task),
    }


def _name(
    value: pb.Service
    | pb.Node
    | pb.Network
    | pb.Secret
    | pb.Config
    | pb.Cluster
    | pb.FollowedTag
    | pb.PushedImage
    | pb.Work
    | pb.Certificate,
) -> str:
    if isinstance(value, pb.Node):
        return value.spec.name or value.description.hostname
    return value.spec.name


def _difference(old: StoredObject, new: StoredObject) -> dict[str, tuple[str, str]]:
    """What changed, by Docker's names, with the values before and after."""
    before, after = _tracked_attributes(old), _tracked_attributes(new)
    return {name: (before.get(name, ""), word) for name, word in after.items() if before.get(name) != word}


def _tracked_attributes(value: StoredObject) -> dict[str, str]:
    """Returns the object's attributes whose changes an event reports, by Docker's names."""
    match value:
        case pb.Service():
            facts = {"image": value.spec.task_template.container_spec.image}
            if value.spec.mode.HasField("replicated"):
                facts["replicas"] = str(value.spec.mode.replicated.replicas)
            if value.update_status.state:
                facts["updatestate"] = word_of(pb.UpdateState, value.update_status.state)
            return facts
        case pb.Certificate() if value.HasField("issued"):
            return {"expires": value.issued.not_after.ToJsonString()}
        case pb.Node():
            facts = {
                "availability": word_of(pb.NodeAvailability, value.spec.availability),
                "role": word_of(pb.NodeRole, value.spec.role),
                "state": word_of(pb.NodeState, value.status.state),
            }
            if value.HasField("manager_status"):
                facts["leader"] = str(value.manager_status.leader).lower()
                facts["reachability"] = word_of(pb.Reachability, value.manager_status.reachability)
            return facts
        case _:
            return {}
