"""The revisions of a service: which changes create one, and which spec a rollback restores."""

from collections.abc import Iterable, Iterator, Mapping
from copy import deepcopy
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmlet.api.jobs import schedule_of
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.modes import is_job
from swarmlet.api.updatestate import ROLLED_BACK, UNFINISHED
from swarmlet.control.validation.import_guard import awaited_constraints
from swarmlet.placement.overlap import must_start_first
from swarmlet.registry.reference import have_same_registry
from swarmlet.rules.data.backup_coverage import lacks_restore_volume, saves_nothing
from swarmlet.rules.data.writers import keep_stop_first, mark_writer_like
from swarmlet.rules.rollouts.records import newest_rollout
from swarmlet.rules.services.spec_changes import update_config_of
from swarmlet.rules.services.updates import is_verified, stored_templates
from swarmlet.store.history import REVISIONS_SHOWN
from swarmlet.store.lineage import is_same_revision, number_before, scale_spec_like
from swarmlet.store.tables import Tables
from swarmlet.store.transaction import Transaction

DEPLOYMENT_BYTES_MAX: Final = 16 << 10
_ONE_OFF_RESTARTS: Final = (pb.RESTART_CONDITION_NONE, pb.RESTART_CONDITION_ON_FAILURE)


def revisions_of(view: Tables, service: pb.Service) -> list[pb.ServiceRevision]:
    """Returns the service's revisions, oldest first.

    For a service without a stored history, they are built from its previous and current spec.
    """
    return view.history.revisions_of(service.id) or _initial_revisions(view, service)


def stored_login(view: Tables, service: pb.Service, image: str) -> bytes:
    """Returns the login that the service has, or last had, for the image's registry; empty if there is none.

    Reads hide logins, so a spec that a client sends back has none. No registry may get the login of another.
    """

    def templates() -> Iterator[pb.TaskSpec]:
        yield from stored_templates(service)
        yield from (revision.spec.task_template for revision in view.history.revisions_of(service.id)[::-1])

    containers = (template.container_spec for template in templates())
    return next(
        (container.pull_auth for container in containers if have_same_registry(container.image, image)), b""
    )


def new_revisions(
    view: Tables, service: pb.Service, author: pb.Author, request: object
) -> list[pb.ServiceRevision]:
    """Returns the revisions that storing `service` adds to its history.

    `request` is the API request that stores the service, if any.
    """
    old = view.services.get(service.id)
    # Store the initial revisions at the first write, because even scaling overwrites the previous spec.
    added = [] if old is None or view.history.has_revisions(old.id) else _initial_revisions(view, old)
    if old is not None and is_same_revision(old.spec, service.spec):
        return added
    earlier = deepcopy(added) or view.history.revisions_of(service.id)
    revision = pb.ServiceRevision(
        service_id=service.id,
        number=earlier[-1].number + 1 if earlier else 1,
        author=author,
        network_names=_network_names(view, service.spec),
        follows_project=is_of_project(earlier),
    )
    if earlier:
        last = earlier[-1]
        revision.last_deployed_at.CopyFrom(
            last.created_at if last.deployment.id else last_deployed_before(last)
        )
        revision.last_deployment_id = last.deployment.id or last.last_deployment_id
    if old is not None and _is_skipped_by_rollbacks(old):
        revision.last_good_number = number_before(earlier[-1])
    if isinstance(request, pb.CreateServiceRequest | pb.UpdateServiceRequest) and request.deployment.id:
        revision.deployment.CopyFrom(request.deployment)
        if old is not None and old.HasField("dependencies") and request.deployment.key:
            revision.replaced.CopyFrom(pb.Deployment(needs=old.dependencies.needs))
    update = request if isinstance(request, pb.UpdateServiceRequest) else pb.UpdateServiceRequest()
    status = service.update_status
    revision.is_rollback = update.rollback not in ("", "none") or (
        status.state == pb.UPDATE_STATE_ROLLBACK_STARTED and old is not None and status != old.update_status
    )
    if revision.is_rollback:
        for candidate in earlier:
            rejoin_networks(view, candidate.spec, candidate.network_names)
        matching_numbers = [
            candidate.number
            for candidate in earlier
            if is_same_revision(with_present_safeguards(candidate.spec, service.spec), service.spec)
        ]
        revision.restores = (
            update.revision if update.revision in matching_numbers else max(matching_numbers, default=0)
        )
    return [*added, revision]


def is_of_project(revisions: list[pb.ServiceRevision]) -> bool:
    """Whether `compose up` has made the last deployment of the service's files, however long ago."""
    for revision in reversed(revisions):
        if revision.deployment.key:
            return revision.deployment.is_project
    return any(revision.follows_project for revision in revisions)


def last_deployed_before(revision: pb.ServiceRevision) -> Timestamp:
    """Returns a time after which no deployment has made one of the revisions before this one."""
    if revision.number == 1 or revision.HasField("last_deployed_at"):
        return revision.last_deployed_at
    return revision.created_at


def note_lost_deployments(tx: Transaction, removed: pb.Service) -> None:
    """Records in another service of the stack that deployments vanish with a removed service's revisions.

    A rollback of the stack would otherwise take an earlier deployment for the last one. Running a one-off
    service, such as a smoke test, is no release that a rollback could undo, and so does not count.
    """
    stack, revisions = removed.spec.labels.get(STACK_LABEL), tx.view.history.revisions_of(removed.id)
    if not stack or not revisions:
        return
    others = [other for other in tx.view.services.find("stack", stack) if other.id != removed.id]
    lost = {revision.deployment.id: revision.created_at for revision in revisions if revision.deployment.id}
    for other in others:
        if not lost:
            break
        other_revisions = tx.view.history.revisions_of(other.id)
        # A one-off service keeps no deployment, since its own removal would not be recorded.
        if other_revisions and not _is_one_off(tx.view, other, other_revisions):
            for revision in other_revisions:
                lost.pop(revision.deployment.id, None)
    times = [removed.lost_deployment_at]
    if not _is_one_off(tx.view, removed, revisions):
        times += [*lost.values(), last_deployed_before(revisions[0])]
    newest_ns = max(time.ToNanoseconds() for time in times)
    if others and all(other.lost_deployment_at.ToNanoseconds() < newest_ns for other in others):
        with tx.edit(others[0]) as heir:
            heir.lost_deployment_at.FromNanoseconds(newest_ns)
            tx.bytes_max += heir.ByteSize()


def check_deployment(deployment: pb.Deployment) -> None:
    """Raises InvalidArgument if the deployment is too large to be stored in a revision."""
    if deployment.ByteSize() > DEPLOYMENT_BYTES_MAX:
        raise InvalidArgument(f"the names of its dependencies take more than {DEPLOYMENT_BYTES_MAX} bytes")


def spec_of_revision(view: Tables, service: pb.Service, number: int) -> pb.ServiceSpec:
    """The spec that takes the service back to a revision. Raises NotFound or FailedPrecondition."""
    revisions = revisions_of(view, service)[-REVISIONS_SHOWN:]
    revision = next((candidate for candidate in revisions if candidate.number == number), None)
    name, first, last = service.spec.name, revisions[0].number, revisions[-1].number
    if revision is None:
        revision_range = f"{first} to {last}" if first < last else f"only {last}"
        raise NotFound(f"service {name} has no revision {number}: its history has {revision_range}")
    if obstacle := missing_reference(view, revision):
        raise FailedPrecondition(
            f"service {name} cannot go back to revision {number}: {obstacle}. "
            f'"swarmlet service history --revision {number} {name}" shows its settings, '
            'for "swarmlet service update"'
        )
    spec = with_present_safeguards(revision.spec, service.spec)
    rejoin_networks(view, spec, revision.network_names)
    scale_spec_like(spec, service.spec)
    return spec


def with_present_safeguards(earlier: pb.ServiceSpec, present: pb.ServiceSpec) -> pb.ServiceSpec:
    """Returns a copy of an earlier spec for a rollback, which keeps the present backups, budget and login.

    A budget of 0 stays together with its update order start-first. The earlier spec keeps its own backup
    settings if it lacks the volume that the present ones need. Two settings are not restored: the constraint
    by which an imported service waited for a host that has since migrated, and start-first for a service that
    writes to a host path. Nor does undoing a release stop the service because `compose stop` came before it.
    """
    earlier = deepcopy(earlier)
    if earlier.mode.replicated.stopped_replicas and not is_same_revision(earlier, present):
        scale_spec_like(earlier, present)
    keep_stop_first(earlier, present)
    mark_writer_like(earlier, present)
    if any(schedule_of(version.mode) is not None for version in (earlier, present)):
        # A higher count would run the job at once, off its schedule.
        earlier.task_template.force_update = present.task_template.force_update
    container, newest = earlier.task_template.container_spec, present.task_template.container_spec
    if newest.pull_auth and have_same_registry(container.image, newest.image):
        # The earlier login may have expired.
        container.pull_auth = newest.pull_auth
    earlier.ClearField("disruption_budget")
    if present.HasField("disruption_budget"):
        earlier.disruption_budget.CopyFrom(present.disruption_budget)
    if must_start_first(present):
        earlier.update_config.CopyFrom(update_config_of(earlier, "update_config"))
        earlier.update_config.order = pb.UPDATE_ORDER_START_FIRST
    for constraint in set(awaited_constraints(earlier)) - set(awaited_constraints(present)):
        earlier.task_template.placement.constraints.remove(constraint)
    spec = deepcopy(earlier)
    spec.ClearField("backup")
    if present.HasField("backup"):
        spec.backup.CopyFrom(present.backup)
    loses_restore_volume = lacks_restore_volume(spec) and not lacks_restore_volume(present)
    return earlier if saves_nothing(spec) or loses_restore_volume else spec


def network_names(revisions: Iterable[pb.ServiceRevision]) -> dict[str, str]:
    """Returns the names of the revisions' networks by id, also of those that were removed since."""
    return {key: name for revision in revisions for key, name in revision.network_names.items()}


def rejoin_networks(view: Tables, spec: pb.ServiceSpec, names: Mapping[str, str]) -> str:
    """Edits an earlier spec to use, for each removed network, the network that now has its name.

    `names` maps network ids to names. Returns a message naming the networks that are still missing, or "".
    """
    gone = []
    for attachment in (*spec.task_template.networks, *spec.networks):
        name = names.get(attachment.target, attachment.target)
        if (network := view.networks.get(attachment.target) or view.networks.by_name(name)) is None:
            gone.append(f"network {name} was removed")
        else:
            attachment.target = network.id
    return ", ".join(gone)


def _is_skipped_by_rollbacks(service: pb.Service) -> bool:
    """Whether the service's revision is not good yet, and its update is unfinished or its tasks have failed.

    A release for a stopped service replaces no task, and so may fail without an update.
    """
    revision = newest_rollout(service).revision
    has_failed = any(rollout.reason for rollout in service.rollouts if rollout.revision == revision)
    return not is_verified(service) and (has_failed or service.update_status.state in UNFINISHED)


def _is_one_off(view: Tables, service: pb.Service, revisions: list[pb.ServiceRevision]) -> bool:
    """Whether the service runs once: an unscheduled job, or a completed program without ports or routes.

    A failed program may be a crashed server, so it is one-off only with a Compose profile and one revision.
    """
    spec = service.spec
    if is_job(spec.mode) or service.dependencies.must_complete:
        return schedule_of(spec.mode) is None
    is_always_restarted = spec.task_template.restart_policy.condition not in _ONE_OFF_RESTARTS
    if is_always_restarted or spec.endpoint_spec.ports or spec.endpoint_spec.routes:
        return False
    statuses = [task.status for task in view.tasks.find("service", service.id)]
    ends = {status.state for status in statuses if not status.interrupted}
    is_test = len(revisions) == 1 and revisions[0].deployment.has_profile
    return pb.TASK_STATE_COMPLETE in ends or (pb.TASK_STATE_FAILED in ends and is_test)


def missing_reference(view: Tables, revision: pb.ServiceRevision) -> str:
    """Describes the revision's secrets, configs and networks that no longer exist; empty if all do."""
    container = revision.spec.task_template.container_spec
    gone = [
        f"{table.kind} {name} " + ("was removed" if table.by_name(name) is None else "has other data now")
        for table, references in (
            (view.secrets, {secret.secret_id: secret.secret_name for secret in container.secrets}),
            (view.configs, {config.config_id: config.config_name for config in container.configs}),
        )
        for object_id, name in references.items()
        if table.get(object_id) is None
    ]
    gone.append(rejoin_networks(view, deepcopy(revision.spec), revision.network_names))
    return ", ".join(filter(None, gone))


def _initial_revisions(view: Tables, service: pb.Service) -> list[pb.ServiceRevision]:
    """Builds revisions from the previous and current spec of a service without a stored history.

    They have no authors, and some have no timestamp.
    """
    has_previous = service.HasField("previous_spec") and not is_same_revision(
        service.previous_spec, service.spec
    )
    specs = [service.previous_spec, service.spec] if has_previous else [service.spec]
    revisions = [
        pb.ServiceRevision(
            service_id=service.id, number=number, spec=spec, network_names=_network_names(view, spec)
        )
        for number, spec in enumerate(specs, start=1)
    ]
    status, newest = service.update_status, revisions[-1]
    newest.is_rollback = status.state in ROLLED_BACK
    newest.created_at.CopyFrom(status.started_at if status.HasField("started_at") else service.updated_at)
    if service.spec_version.index <= 1 + service.HasField("previous_spec"):
        # The oldest known spec is the one with which the service was created.
        revisions[0].created_at.CopyFrom(service.created_at)
    return revisions


def _network_ids(spec: pb.ServiceSpec) -> list[str]:
    """Returns the ids of the networks in the spec's task template and in its own `networks` field."""
    return [attachment.target for attachment in (*spec.task_template.networks, *spec.networks)]


def _network_names(view: Tables, spec: pb.ServiceSpec) -> dict[str, str]:
    """Returns the names of the spec's networks by id, except for networks that no longer exist."""
    networks = filter(None, map(view.networks.get, _network_ids(spec)))
    return {network.id: network.spec.name for network in networks}
