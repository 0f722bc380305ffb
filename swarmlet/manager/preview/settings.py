"""Side effects of changed specs: ended backups, unsent files, late stop settings and shared aliases."""

from collections.abc import Iterator

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.taskstate import is_occupying
from swarmlet.manager.preview.change import ProposedChange
from swarmlet.rules.data.storage import Storage
from swarmlet.rules.tasks.stop_settings import stop_warnings
from swarmlet.store.tables import Tables


def of_settings(change: ProposedChange) -> Iterator[pb.Loss]:
    """Yields the change's ended backups, late stop settings, unsent files and shared aliases."""
    successors = {former_service.id: change.specs[name] for name, former_service in change.renamed.items()}
    for service in change.removed.values():
        yield from _ended_backup(service.spec, successors.get(service.id))
    for spec in change.specs.values():
        current = change.view.services.by_name(spec.name)
        if current is not None:
            yield from _ended_backup(current.spec, spec)
            yield from _late_stop_settings(change.view, current, spec)
        if STACK_LABEL in spec.labels and (former_service := current or change.renamed.get(spec.name)):
            yield from _unsent_files(former_service.spec, spec)
        yield from _shared_names(change, spec, current)


def _ended_backup(before: pb.ServiceSpec, after: pb.ServiceSpec | None) -> Iterator[pb.Loss]:
    if before.HasField("backup") and (after is None or not after.HasField("backup")):
        text = f"the backups of service {before.name} end"
        yield pb.Loss(kind=pb.LOSS_KIND_BACKUP_ENDS, service=before.name, text=text)


def _late_stop_settings(view: Tables, current: pb.Service, spec: pb.ServiceSpec) -> Iterator[pb.Loss]:
    """Yields warnings about changed stop settings that do not apply to the tasks that run now."""
    old, new = (version.task_template.container_spec for version in (current.spec, spec))
    if any(map(is_occupying, view.tasks.find("service", current.id))):
        for text in stop_warnings(old, new):
            yield pb.Loss(kind=pb.LOSS_KIND_RISK, service=spec.name, text=f"service {spec.name}: {text}")


def _unsent_files(before: pb.ServiceSpec, after: pb.ServiceSpec) -> Iterator[pb.Loss]:
    """Yields a loss for each bind mount that replaces a project's files which were sent to the nodes.

    `stack deploy` treats a project's folder as a path on the node.
    """
    files = {config.file.name for config in before.task_template.container_spec.configs}
    for mount in map(Storage.of, after.task_template.container_spec.mounts):
        if mount.is_path and mount.target in files:
            yield pb.Loss(
                kind=pb.LOSS_KIND_EMPTY_VOLUME,
                service=after.name,
                text=f"service {after.name} would get {mount} at {mount.target}, without the data in the "
                "files that were sent to the nodes",
                remedy='"swarmlet compose up" sends those',
            )


def _shared_names(
    change: ProposedChange, spec: pb.ServiceSpec, current: pb.Service | None
) -> Iterator[pb.Loss]:
    """Yields a warning for each service of another stack that has one of this service's new aliases."""
    view = change.view
    stack = spec.labels.get(STACK_LABEL)
    if not stack:
        return
    current_aliases = set() if current is None else _aliases(view, current.spec)
    new = _aliases(view, spec) - current_aliases
    for network_id in sorted({network_id for network_id, _ in new}):
        network = (view.networks.get(network_id) or pb.Network()).spec.name
        for other in view.services.find("network", network_id):
            if other.spec.labels.get(STACK_LABEL) in (None, stack):
                continue
            if names := sorted(name for on, name in new & _aliases(view, other.spec) if on == network_id):
                yield pb.Loss(
                    kind=pb.LOSS_KIND_RISK,
                    service=spec.name,
                    text=f"services {other.spec.name} and {spec.name} both answer to the name {names[0]} on "
                    f"network {network}, so its clients reach either",
                    remedy=f"let clients use the full names. If this is the project "
                    f'{other.spec.labels[STACK_LABEL]} in another folder, give it that "name:" in its file',
                )


def _aliases(view: Tables, spec: pb.ServiceSpec) -> set[tuple[str, str]]:
    """The service's aliases, each with the id of its network."""
    aliases = set()
    for attachment in spec.task_template.networks:
        network = view.networks.get(attachment.target) or view.networks.by_name(attachment.target)
        if network is not None:
            aliases |= {(network.id, alias.lower()) for alias in attachment.aliases}
    return aliases
