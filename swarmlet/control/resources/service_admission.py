"""Admits a service: turns a request into the service to store, or refuses it. Pure.

Creations, updates, rollbacks, new data of secrets and configs, and the dry runs of all these call `admit`.
A new check of services belongs in `_check`. It applies only to what the request changes, so that a service
whose spec an earlier release has accepted can still be scaled and updated.
"""

from copy import deepcopy
from dataclasses import dataclass
from datetime import datetime
from enum import Flag, auto

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmlet.api.jobs import begin_run, is_empty_job, schedule_of
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.modes import is_job
from swarmlet.api.updatestate import is_rolling_back
from swarmlet.control.resources.revisions import (
    check_deployment,
    network_names,
    rejoin_networks,
    revisions_of,
    spec_of_revision,
    stored_login,
    with_present_safeguards,
)
from swarmlet.control.resources.service_networks import resolve_networks
from swarmlet.control.validation.admission import AdmissionChecks
from swarmlet.control.validation.import_guard import check_import_guard, inherit_import_guard
from swarmlet.control.validation.managed_services import restarted_router
from swarmlet.control.validation.moving_volumes import check_volumes_stay
from swarmlet.control.validation.ports import check_ports
from swarmlet.control.validation.privileges import check_allowed
from swarmlet.control.validation.service_settings import check_settings
from swarmlet.control.validation.service_spec import fill_defaults, validate_service_spec
from swarmlet.control.validation.unrunnable import check_runnable
from swarmlet.rules.data.writers import mark_writer_like, rollback_refusal, second_writer_refusal
from swarmlet.rules.rollouts.records import record_creation
from swarmlet.rules.routes.spec import password_secrets
from swarmlet.rules.services import updates
from swarmlet.rules.services.dependencies import dependencies_of
from swarmlet.rules.services.in_use import is_removed, stored_references
from swarmlet.rules.services.revision import is_held_back, is_unseen
from swarmlet.rules.services.secret_variables import variable_value
from swarmlet.rules.services.spec_changes import Change, classify
from swarmlet.store.lineage import is_same_revision
from swarmlet.store.tables import Tables
from swarmlet.store.updates import after_event
from swarmlet.util.plurals import plural

ROLLBACK_PREVIOUS = "previous"
ROLLBACK_REVISION = "revision"
_ROLLBACK_ADVICE = (
    ". A rollback cannot bring back what was removed: create it again, and deploy the earlier release anew"
)


class Scope(Flag):
    """The groups of checks, by the objects that they read. A dry run names those whose objects it has."""

    SETTINGS = auto()
    """The cluster, its nodes and its networks."""
    ENDPOINT = auto()
    """Also the other services."""
    DATA = auto()
    """Secrets, configs and volumes."""
    ALL = SETTINGS | ENDPOINT | DATA


@dataclass(frozen=True)
class NewData:
    """A request to switch a service to the newest version of a secret or config, with no other change."""

    spec: pb.ServiceSpec


@dataclass(frozen=True)
class PlannedSpec:
    """A spec that a client's dry run has admitted. Its secrets and configs may not be stored yet."""

    spec: pb.ServiceSpec


type Request = pb.CreateServiceRequest | pb.UpdateServiceRequest | NewData | PlannedSpec


def admit(
    view: Tables,
    current: pb.Service,
    request: Request,
    checks: AdmissionChecks,
    now: datetime,
    scope: Scope = Scope.ALL,
) -> pb.Service:
    """Returns the service as the request leaves it, or raises the SwarmletError that refuses the request.

    Of a new service, `current` has only the id.
    """
    match request:
        case pb.CreateServiceRequest():
            service = _created(view, current.id, request, checks, now)
        case pb.UpdateServiceRequest():
            service = _updated(view, current, request, checks, now)
        case NewData(spec):
            service = after_event(view, current, updates.SpecSubmitted(spec), now)
        case PlannedSpec(spec):
            if spec not in (current.spec, current.previous_spec) and not spec.endpoint_spec.is_router:
                validate_service_spec(spec, checks)
            service = pb.Service(id=current.id, spec=spec)
    if service != current:
        _check(view, current, service.spec, request, checks, scope)
    return service


def asks_for_rollback(request: Request) -> bool:
    options = (ROLLBACK_PREVIOUS, ROLLBACK_REVISION)
    return isinstance(request, pb.UpdateServiceRequest) and request.rollback in options


def _check(
    view: Tables,
    current: pb.Service,
    spec: pb.ServiceSpec,
    request: Request,
    checks: AdmissionChecks,
    scope: Scope,
) -> None:
    """Raises a SwarmletError if the cluster cannot let the service change from `current` to `spec`."""
    is_new = not current.HasField("spec")
    if Scope.ENDPOINT in scope and (is_new or spec.endpoint_spec != current.spec.endpoint_spec):
        moving = () if isinstance(request, NewData | PlannedSpec) else request.moving_routes
        check_ports(view, spec, checks, current, moving=moving)
    if Scope.DATA in scope:
        stored = _with_stored_references(view, spec) if isinstance(request, PlannedSpec) else spec
        hint = _ROLLBACK_ADVICE if asks_for_rollback(request) else ""
        check_references(view, stored, checks, current.spec, hint)
        check_volumes_stay(view, current, spec)
    if Scope.SETTINGS in scope:
        # The exception: a service whose privilege was withdrawn can only be changed so that it drops it.
        check_allowed(view, spec)
        if refusal := second_writer_refusal(spec, current.spec, view.nodes):
            raise FailedPrecondition(refusal)
        for check in checks.service_support:
            check(view, spec)
        check_runnable(view, spec)


def _created(
    view: Tables, service_id: str, request: pb.CreateServiceRequest, checks: AdmissionChecks, now: datetime
) -> pb.Service:
    """Returns a new service with the validated spec."""
    service = pb.Service(id=service_id, spec=request.spec, dependencies=dependencies_of(request.deployment))
    service.spec_version.index = 1
    fill_defaults(service.spec)
    validate_service_spec(service.spec, checks)
    check_settings(service.spec)
    check_deployment(request.deployment)
    resolve_networks(view, service.spec)
    inherit_import_guard(view.cluster() or pb.Cluster(), service.spec)
    if is_job(service.spec.mode):
        service.job_status.CopyFrom(_first_status(service.spec, now))
    record_creation(service, now)
    return service


def _updated(
    view: Tables,
    current: pb.Service,
    request: pb.UpdateServiceRequest,
    checks: AdmissionChecks,
    now: datetime,
) -> pb.Service:
    """Returns the service with a new spec, or rolled back, promoted or to be rebalanced, as requested."""
    check_deployment(request.deployment)
    if current.spec.endpoint_spec.is_router:
        requested = request.spec if request.HasField("spec") and not asks_for_rollback(request) else None
        changed = after_event(
            view, current, updates.SpecSubmitted(restarted_router(current.spec, requested)), now
        )
    elif request.rebalance:
        changed = _to_rebalance(current, now)
    elif request.rollback == ROLLBACK_REVISION:
        changed = _at_revision(view, current, request.revision, now)
    elif request.promote:
        changed = _promoted(view, current, now)
    elif request.rollback == ROLLBACK_PREVIOUS:
        changed = current if is_rolling_back(current) else _rolled_back(view, current, None, now)
    else:
        spec = _updated_spec(view, current, request.spec, checks)
        # Another mark alone is an update without changes, which leaves the previous spec to a rollback.
        marked = deepcopy(current)
        mark_writer_like(marked.spec, spec)
        changed = after_event(view, marked, updates.SpecSubmitted(spec), now)
        if (dependencies := dependencies_of(request.deployment)) is not None:
            changed.dependencies.CopyFrom(dependencies)
    if not is_same_revision(changed.spec, current.spec):
        callers = {caller.name for caller in current.callers}
        changed.later_services[:] = sorted(callers.intersection(request.later_services))
    if is_job(changed.spec.mode) and _affects_run(view, current, changed.spec):
        _update_runs(changed, now)
    return changed


def _to_rebalance(current: pb.Service, now: datetime) -> pb.Service:
    """Returns a copy of the service with a rebalance requested. Refuses all but replicated services."""
    if current.spec.mode.WhichOneof("mode") != "replicated":
        raise FailedPrecondition(
            f"only replicated services can be rebalanced, and service {current.spec.name} has another mode"
        )
    changed = deepcopy(current)
    changed.rebalance_asked.FromDatetime(now)
    changed.ClearField("rebalance_result")
    return changed


def _promoted(view: Tables, current: pb.Service, now: datetime) -> pb.Service:
    """Returns the service with its update promoted past the canaries. Raises FailedPrecondition."""
    name = current.spec.name
    if is_unseen(current) or current.gate.stage == pb.ROLLOUT_STAGE_PRE_START:
        raise FailedPrecondition(
            f'the update of service {name} has not reached its canaries: see "swarmlet service ps {name}"'
        )
    if not is_held_back(current):
        raise FailedPrecondition(f"service {name} has no update that waits to be promoted")
    return after_event(view, current, updates.Promoted(), now)


def _at_revision(view: Tables, current: pb.Service, number: int, now: datetime) -> pb.Service:
    """Returns the service rolled back to a revision. A paused rollout of that revision is resumed."""
    spec, state = spec_of_revision(view, current, number), current.update_status.state
    if spec != current.spec or state == pb.UPDATE_STATE_ROLLBACK_PAUSED:
        return _rolled_back(view, current, spec, now)
    if state == pb.UPDATE_STATE_PAUSED:
        return after_event(view, current, updates.SpecSubmitted(spec), now)
    return current


def _rolled_back(view: Tables, current: pb.Service, spec: pb.ServiceSpec | None, now: datetime) -> pb.Service:
    """Returns the service rolled back to `spec`, or else to its previous spec."""
    if spec is None and not current.HasField("previous_spec"):
        cause = ": its last update was already rolled back" if current.update_status.failure else ""
        raise FailedPrecondition(f"service {current.id} does not have a previous spec{cause}")
    previous = spec or with_present_safeguards(current.previous_spec, current.spec)
    if refusal := rollback_refusal(current.spec, previous, view.nodes):
        raise FailedPrecondition(refusal)
    if gone := rejoin_networks(view, previous, network_names(revisions_of(view, current))):
        raise NotFound(f"service {current.spec.name} cannot be rolled back: {gone}")
    resolve_networks(view, previous, current.spec)
    return after_event(view, current, updates.RollbackRequested(previous), now)


def _updated_spec(
    view: Tables, current: pb.Service, requested: pb.ServiceSpec, checks: AdmissionChecks
) -> pb.ServiceSpec:
    """Returns the validated spec for an update, with defaults, omitted fields and credentials filled in.

    Raises InvalidArgument, and FailedPrecondition for what an update may not change.
    """
    spec = deepcopy(requested)
    spec.name = requested.name or current.spec.name
    if spec.mode.WhichOneof("mode") is None:
        spec.mode.CopyFrom(current.spec.mode)
    fill_defaults(spec)
    if spec.mode.replicated.replicas:
        spec.mode.replicated.stopped_replicas = 0
    job, former_job = spec.mode.replicated_job, current.spec.mode.replicated_job
    if job.total_completions and not job.max_concurrent and is_empty_job(former_job):
        job.max_concurrent = job.total_completions
    container = spec.task_template.container_spec
    if login := container.pull_auth or stored_login(view, current, container.image):
        container.pull_auth = login
    if spec.name != current.spec.name:
        raise FailedPrecondition("renaming services is not supported")
    if spec.mode.WhichOneof("mode") != current.spec.mode.WhichOneof("mode"):
        raise FailedPrecondition("service mode change is not allowed")
    validate_service_spec(spec, checks)
    check_settings(spec, current.spec)
    check_import_guard(current.spec, spec)
    _check_autoscaled(spec.name, current.spec.mode.replicated, spec.mode.replicated)
    resolve_networks(view, spec, current.spec)
    return spec


def _check_autoscaled(name: str, old: pb.ReplicatedMode, new: pb.ReplicatedMode) -> None:
    """Raises FailedPrecondition for a number of replicas that the autoscaler would change back."""
    bounds = new.autoscale
    if new.HasField("autoscale") and bounds == old.autoscale and new.replicas != old.replicas:
        raise FailedPrecondition(
            f"service {name} has between {bounds.min} and {bounds.max} replicas, set by its autoscaling: "
            "change the limits with --autoscale, or turn it off with --autoscale off"
        )


def _first_status(spec: pb.ServiceSpec, now: datetime) -> pb.JobStatus:
    """Returns a new job's status. It runs at once, unless it has a schedule."""
    status = pb.JobStatus()
    status.job_iteration.SetInParent()
    if schedule_of(spec.mode) is None:
        status.last_execution.FromDatetime(now)
    return status


def _affects_run(view: Tables, job: pb.Service, spec: pb.ServiceSpec) -> bool:
    """Whether a change to `spec` matters to the job's run.

    A new login alone must not repeat any work. It matters only if a task was rejected, as for an image that
    could not be pulled, and none has started.
    """
    if classify(job.spec, spec) is not Change.NONE:
        return True
    tasks = view.tasks.find("service", job.id) if spec != job.spec else ()
    states = {task.status.state for task in tasks if task.job_iteration == job.job_status.job_iteration}
    return {state for state in states if state >= pb.TASK_STATE_STARTING} == {pb.TASK_STATE_REJECTED}


def _update_runs(job: pb.Service, now: datetime) -> None:
    """Begins a new run of an updated job, in place of the present one.

    A scheduled job's current run continues, even if the update only removes the schedule: tasks started from
    now on follow the new spec. Only --force begins a new run of such a job at once.
    """
    before, after = schedule_of(job.previous_spec.mode), schedule_of(job.spec.mode)
    if before != after:
        # The leader sets them again.
        job.job_status.ClearField("next_run")
        job.job_status.ClearField("skipped")
    is_forced = job.spec.task_template.force_update > job.previous_spec.task_template.force_update
    if is_forced or (before is None and after is None):
        is_beside = after is not None and after.concurrency == pb.SCHEDULE_CONCURRENCY_ALLOW
        begin_run(job.job_status, now, beside=is_beside)


def check_references(
    view: Tables, spec: pb.ServiceSpec, checks: AdmissionChecks, before: pb.ServiceSpec, hint: str = ""
) -> None:
    """Raises InvalidArgument when a secret or config does not exist under that name, or cannot be used.

    The references that `before` has too are not checked.
    """
    for check in checks.service_references:
        check(view, spec)
    container, accepted = spec.task_template.container_spec, before.task_template.container_spec
    secrets = [reference for reference in container.secrets if reference not in accepted.secrets]
    configs = [reference for reference in container.configs if reference not in accepted.configs]
    references: dict[str, list[tuple[str, pb.Secret | pb.Config | None]]] = {
        "secret": [(secret.secret_name, view.secrets.get(secret.secret_id)) for secret in secrets],
        "config": [(config.config_name, view.configs.get(config.config_id)) for config in configs],
    }
    # What was removed is kept only for the services that had it.
    retained = stored_references(view.services.by_name(spec.name) or pb.Service())
    for kind, named in references.items():
        missing = [
            name
            for name, payload in named
            if payload is None
            or payload.spec.name != name
            or (is_removed(payload) and (kind, payload.id) not in retained)
        ]
        if missing:
            raise InvalidArgument(f"{plural(len(missing), kind)} not found: {', '.join(missing)}{hint}")
    for reference in secrets:
        if reference.env and (secret := view.secrets.get(reference.secret_id)):
            variable_value(reference, secret.spec.data)


def _with_stored_references(view: Tables, spec: pb.ServiceSpec) -> pb.ServiceSpec:
    """Returns a copy of the spec without the secrets and configs that a deployment has yet to store.

    Routes are left out too if their passwords may be among those secrets. The client checks all of these.
    """
    copy = deepcopy(spec)
    container, stack = copy.task_template.container_spec, spec.labels.get(STACK_LABEL)
    for secret in [
        reference for reference in container.secrets if reference.secret_id in ("", reference.secret_name)
    ]:
        container.secrets.remove(secret)
    for config in [
        reference for reference in container.configs if reference.config_id in ("", reference.config_name)
    ]:
        container.configs.remove(config)
    passwords = map(view.secrets.by_name, password_secrets(spec))
    if stack and any(
        password is None or password.spec.labels.get(STACK_LABEL) == stack for password in passwords
    ):
        copy.endpoint_spec.ClearField("routes")
    return copy
