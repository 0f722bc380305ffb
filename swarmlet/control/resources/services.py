"""Services: created, updated, rolled back, removed and listed. The leader's controllers make their tasks."""

from __future__ import annotations

from copy import deepcopy
from datetime import datetime

from swarmlet.api import pb, taskstate
from swarmlet.api.errors import Conflict, FailedPrecondition, InvalidArgument, NotFound
from swarmlet.api.features import (
    IPV6_PORTS_LEVEL,
    PROJECT_FOLDERS_LEVEL,
    SAVED_FILES_LEVEL,
    require_feature,
)
from swarmlet.api.field_marks import require_features
from swarmlet.api.ids import id_from
from swarmlet.api.jobs import begin_run, schedule_of
from swarmlet.api.modes import is_job
from swarmlet.api.updatestate import PAUSED, is_rolling_back, still_paused_warning
from swarmlet.control import filters
from swarmlet.control.base import ControlBase
from swarmlet.control.changes.revision_changes import is_same_revision
from swarmlet.control.references import find_named
from swarmlet.control.resources.extra_hosts import shadowed_host_warnings
from swarmlet.control.resources.names import generate_name
from swarmlet.control.resources.networks import lan_warnings, resolve_networks
from swarmlet.control.resources.order_warnings import order_warnings
from swarmlet.control.resources.revisions import (
    check_deployment,
    network_names,
    note_lost_deployments,
    rejoin_networks,
    revisions_of,
    spec_of_revision,
    stored_login,
    with_present_safeguards,
)
from swarmlet.control.resources.volume_warnings import data_warnings
from swarmlet.control.resources.volumes import check_volumes_stay
from swarmlet.control.validation.admission import AdmissionChecks
from swarmlet.control.validation.import_guard import (
    check_import_guard,
    restore_import_guard,
    save_import_guard,
)
from swarmlet.control.validation.managed_services import check_removable, restarted_router
from swarmlet.control.validation.ports import check_ports
from swarmlet.control.validation.privileges import check_allowed
from swarmlet.control.validation.service_settings import check_settings
from swarmlet.control.validation.service_spec import (
    fill_defaults,
    validate_service_spec,
)
from swarmlet.control.validation.unrunnable import check_runnable, unrunnable_warnings
from swarmlet.rules.data.project_files import folder_names, saved_files
from swarmlet.rules.data.writers import rollback_refusal, second_writer_refusal
from swarmlet.rules.nodes.constraints import constraint_warnings, preference_warnings
from swarmlet.rules.services import updates
from swarmlet.rules.services.dependencies import dependencies_of
from swarmlet.rules.services.engine_options import engine_warnings, volume_warnings
from swarmlet.rules.services.in_use import is_removed, stored_references
from swarmlet.rules.services.port_targets import is_ipv6_only
from swarmlet.rules.services.revision import (
    is_held_back,
    is_unseen,
)
from swarmlet.rules.services.secret_variables import variable_value
from swarmlet.store.following import add_follow_status
from swarmlet.store.former_addresses import remember_virtual_ips
from swarmlet.store.stack_names import remember_names
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.transaction import TRANSACTION_BYTES_MAX
from swarmlet.store.updates import after_event
from swarmlet.util.plurals import plural

ROLLBACK_PREVIOUS = "previous"
ROLLBACK_REVISION = "revision"
_CHANGE_BYTES_MAX = 4 * TRANSACTION_BYTES_MAX
_FILTERS = frozenset({"id", "name", "label", "mode", "runtime"})

_ROLLBACK_ADVICE = (
    ". A rollback cannot bring back what was removed: create it again, and deploy the earlier release anew"
)


class Services(ControlBase):
    async def list_services(self, request: pb.ListServicesRequest) -> pb.ListServicesResponse:
        view = self.store.view
        desired = filters.read_filters(request.filters, _FILTERS)
        modes = filters.read_words(desired, "mode", filters.MODES)
        runtimes = desired.get("runtime", ())
        services = [
            service
            for service in view.services
            if filters.has_prefix(service.id, desired.get("id", ()))
            and filters.has_prefix(service.spec.name, desired.get("name", ()))
            and filters.has_labels(service.spec.labels, desired.get("label", ()))
            and (not modes or service.spec.mode.WhichOneof("mode") in modes)
            and (not runtimes or (service.spec.task_template.runtime or "container") in runtimes)
        ]
        statuses = [service_status(view, service) for service in services] if request.status else []
        response = pb.ListServicesResponse()
        await self._add_all(response.services, services)
        for shown, status in zip(response.services, statuses, strict=False):
            shown.service_status.CopyFrom(status)
        return response

    async def get_service(self, request: pb.GetServiceRequest) -> pb.GetServiceResponse:
        shown = self._shown(find_named(self.store.view.services, request.reference))
        add_follow_status(self.store.view, shown)
        return pb.GetServiceResponse(service=shown)

    async def create_service(self, request: pb.CreateServiceRequest) -> pb.CreateServiceResponse:
        operation_id = self._operation_id(request.operation_id)
        service_id = id_from("service", operation_id)
        requested = deepcopy(request.spec)
        fill_defaults(requested)
        if not requested.name:
            view = self.store.view
            requested.name = generate_name(self.rng, lambda name: view.services.by_name(name) is not None)
        validate_service_spec(requested, self.checks)
        check_settings(requested)
        check_deployment(request.deployment)

        def create(transaction: Transaction) -> None:
            if transaction.get(pb.Service, service_id) is not None:
                return
            service = pb.Service(
                id=service_id, spec=requested, dependencies=dependencies_of(request.deployment)
            )
            service.spec_version.index = 1
            if is_job(requested.mode):
                service.job_status.CopyFrom(_first_status(requested, self.now()))
            resolve_networks(transaction.view, service.spec)
            check_ports(
                transaction.view,
                service.spec,
                self.checks,
                service_id=service_id,
                moving=request.moving_routes,
            )
            check_references(transaction.view, service.spec, self.checks)
            check_allowed(transaction.view, service.spec)
            check_supported(transaction.view, service.spec, self.checks)
            restore_import_guard(transaction, service.spec)
            transaction.create(service)

        lost = [] if request.losses_shown else await self._loss_warnings(create)
        index = await self._commit(operation_id, create)
        warnings = [*lost, *self._warnings(requested, None)]
        return pb.CreateServiceResponse(service_id=service_id, index=index, warnings=warnings)

    async def update_service(self, request: pb.UpdateServiceRequest) -> pb.UpdateServiceResponse:
        """Gives a service a new spec, or rolls it back, promotes it or rebalances it, as requested."""
        if request.rollback not in ("", "none", ROLLBACK_PREVIOUS, ROLLBACK_REVISION):
            raise InvalidArgument(f"unrecognized rollback option {request.rollback}")
        check_deployment(request.deployment)
        is_rollback = request.rollback in (ROLLBACK_PREVIOUS, ROLLBACK_REVISION)
        requested_for = pb.Service(id=request.service_id)

        def update(transaction: Transaction) -> None:
            nonlocal requested_for
            view = transaction.view
            requested_for = current = find_named(view.services, request.service_id)
            # What the leader itself changes in a service does not conflict with users' updates.
            if not view.services.is_spec_of(current, request.version):
                raise Conflict("update out of sequence")
            if current.spec.endpoint_spec.is_router:
                requested = request.spec if request.HasField("spec") and not is_rollback else None
                spec = restarted_router(current.spec, requested)
                changed = after_event(view, current, updates.SpecSubmitted(spec), self.now())
            elif request.rebalance:
                changed = self._to_rebalance(current)
            elif request.rollback == ROLLBACK_REVISION:
                changed = self._at_revision(view, current, request.revision)
            elif request.promote:
                changed = self._promoted(view, current)
            elif is_rollback:
                changed = current if is_rolling_back(current) else self._rolled_back(view, current)
            else:
                spec = updated_spec(view, current, request.spec, self.checks)
                changed = after_event(view, current, updates.SpecSubmitted(spec), self.now())
                if (dependencies := dependencies_of(request.deployment)) is not None:
                    changed.dependencies.CopyFrom(dependencies)
            if changed == current:
                return
            if not is_same_revision(changed.spec, current.spec):
                callers = {caller.name for caller in current.callers}
                changed.later_services[:] = sorted(callers.intersection(request.later_services))
            if is_job(changed.spec.mode) and changed.spec != current.spec:
                _update_runs(changed, self.now())
            if changed.spec.endpoint_spec != current.spec.endpoint_spec:
                check_ports(
                    view, changed.spec, self.checks, service_id=current.id, moving=request.moving_routes
                )
            check_references(view, changed.spec, self.checks, _ROLLBACK_ADVICE if is_rollback else "")
            check_supported(view, changed.spec, self.checks)
            check_volumes_stay(view, current, changed.spec)
            store_changed(transaction, changed)

        lost = [] if request.losses_shown else await self._loss_warnings(update, is_rollback=is_rollback)
        index = await self._commit(request.operation_id, update)
        try:
            service = find_named(self.store.view.services, requested_for.id)
        except NotFound:
            # The update succeeded, but the service was removed afterwards, possibly before this retry.
            service = requested_for
        warnings = [*lost, *self._warnings(service.spec, requested_for.spec)]
        if not is_rollback:
            before, after = (
                version.spec.task_template.container_spec for version in (requested_for, service)
            )
            warnings += volume_warnings(before, after)
            warnings += shadowed_host_warnings(before, after)
            if before.pull_auth and not after.pull_auth:
                warnings.append(
                    f"the stored login of service {service.spec.name} is for another registry than that of "
                    "its new image. If that image is private, repeat the command with --with-registry-auth"
                )
            if service.update_status.state in PAUSED and service.spec != requested_for.spec:
                warnings.append(still_paused_warning(service))
        elif request.rollback == ROLLBACK_PREVIOUS and is_rolling_back(requested_for):
            name = service.spec.name
            warnings.append(
                f"service {name} is being rolled back already, and that goes on. "
                f'"swarmlet service rollback --to N {name}" goes to another revision'
            )
        return pb.UpdateServiceResponse(service=self._shown(service), index=index, warnings=warnings)

    def _warnings(self, spec: pb.ServiceSpec, before: pb.ServiceSpec | None) -> list[str]:
        """Returns warnings about settings that are accepted, but will not do what the user expects."""
        template = spec.task_template
        return [
            *data_warnings(self.store.view, spec, before),
            *order_warnings(self.store.view, spec, before),
            *lan_warnings(self.store.view, spec),
            *(warning for warn in self.checks.service_warnings for warning in warn(spec)),
            *unrunnable_warnings(self.store.view, spec),
            *constraint_warnings(template.placement.constraints),
            *preference_warnings(template.placement.preferences),
            *engine_warnings(template.container_spec, self.store.view.nodes),
        ]

    async def remove_service(self, request: pb.RemoveServiceRequest) -> pb.RemoveServiceResponse:
        def remove(transaction: Transaction) -> None:
            service = find_named(transaction.view.services, request.service_id)
            check_removable(transaction.view, service)
            save_import_guard(transaction, service.spec)
            remember_virtual_ips(transaction, service)
            remember_names(transaction, service)
            note_lost_deployments(transaction, service)
            transaction.delete(pb.Service, service.id)

        index = await self._commit(request.operation_id, remove)
        return pb.RemoveServiceResponse(index=index)

    def _to_rebalance(self, current: pb.Service) -> pb.Service:
        """Returns a copy of the service with a rebalance requested. Refuses all but replicated services."""
        if current.spec.mode.WhichOneof("mode") != "replicated":
            raise FailedPrecondition("only replicated services can be rebalanced")
        changed = deepcopy(current)
        changed.rebalance_asked.FromDatetime(self.now())
        changed.ClearField("rebalance_result")
        return changed

    def _promoted(self, view: Tables, current: pb.Service) -> pb.Service:
        """Returns the service with its update promoted past the canaries. Raises FailedPrecondition."""
        name = current.spec.name
        if is_unseen(current) or current.gate.stage == pb.ROLLOUT_STAGE_PRE_START:
            raise FailedPrecondition(
                f'the update of service {name} has not reached its canaries: see "swarmlet service ps {name}"'
            )
        if not is_held_back(current):
            raise FailedPrecondition(f"service {name} has no update that waits to be promoted")
        return after_event(view, current, updates.Promoted(), self.now())

    def _at_revision(self, view: Tables, current: pb.Service, number: int) -> pb.Service:
        """Returns the service rolled back to a revision. A paused rollout of that revision is resumed."""
        spec, state = spec_of_revision(view, current, number), current.update_status.state
        if spec != current.spec or state == pb.UPDATE_STATE_ROLLBACK_PAUSED:
            return self._rolled_back(view, current, spec)
        if state == pb.UPDATE_STATE_PAUSED:
            return after_event(view, current, updates.SpecSubmitted(spec), self.now())
        return current

    def _rolled_back(
        self, view: Tables, current: pb.Service, spec: pb.ServiceSpec | None = None
    ) -> pb.Service:
        """Returns the service rolled back to `spec`, or else to its previous spec."""
        if spec is None and not current.HasField("previous_spec"):
            cause = ": its last update was already rolled back" if current.update_status.failure else ""
            raise FailedPrecondition(f"service {current.id} does not have a previous spec{cause}")
        previous = spec or with_present_safeguards(current.previous_spec, current.spec)
        if refusal := rollback_refusal(current.spec, previous, view.nodes):
            raise FailedPrecondition(refusal)
        if gone := rejoin_networks(view, previous, network_names(revisions_of(view, current))):
            raise NotFound(f"service {current.spec.name} cannot be rolled back: {gone}")
        resolve_networks(view, previous)
        return after_event(view, current, updates.RollbackRequested(previous), self.now())


def updated_spec(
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
    resolve_networks(view, spec)
    return spec


def _check_autoscaled(name: str, old: pb.ReplicatedMode, new: pb.ReplicatedMode) -> None:
    """Raises FailedPrecondition for a number of replicas that the autoscaler would change back."""
    bounds = new.autoscale
    if new.HasField("autoscale") and bounds == old.autoscale and new.replicas != old.replicas:
        raise FailedPrecondition(
            f"service {name} has between {bounds.min} and {bounds.max} replicas, set by its autoscaling: "
            "change the limits with --autoscale, or turn it off with --autoscale off"
        )


def store_changed(transaction: Transaction, changed: pb.Service) -> None:
    """Writes a service that a user has changed; all such changes end here.

    Raises FailedPrecondition for forbidden privileges.
    """
    check_allowed(transaction.view, changed.spec)
    # Only the new spec counts as the request's size: a service that was accepted can always be changed.
    beside_spec = changed.ByteSize() - changed.spec.ByteSize()
    transaction.bytes_max = min(transaction.bytes_max + beside_spec, _CHANGE_BYTES_MAX)
    transaction.update(changed)


def _first_status(spec: pb.ServiceSpec, now: datetime) -> pb.JobStatus:
    """Returns a new job's status. It runs at once, unless it has a schedule."""
    status = pb.JobStatus()
    status.job_iteration.SetInParent()
    if schedule_of(spec.mode) is None:
        status.last_execution.FromDatetime(now)
    return status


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


def check_supported(view: Tables, spec: pb.ServiceSpec, checks: AdmissionChecks) -> None:
    """Raises FailedPrecondition for settings that need a higher feature level, or can never work."""
    require_features(spec, view.feature_level)
    if any(
        is_ipv6_only(port) and port.publish_mode == pb.PUBLISH_MODE_INGRESS
        for port in spec.endpoint_spec.ports
    ):
        require_feature("publishing a port on an IPv6 address", IPV6_PORTS_LEVEL, view.feature_level)
    current = view.services.by_name(spec.name)
    if refusal := second_writer_refusal(spec, None if current is None else current.spec, view.nodes):
        raise FailedPrecondition(refusal)
    if folder_names(spec.task_template.container_spec):
        require_feature("a writable folder of a project", PROJECT_FOLDERS_LEVEL, view.feature_level)
    if saved_files(spec.task_template.container_spec):
        require_feature("keeping a writable file of a project", SAVED_FILES_LEVEL, view.feature_level)
    for check in checks.service_support:
        check(view, spec)
    check_runnable(view, spec)


def check_references(view: Tables, spec: pb.ServiceSpec, checks: AdmissionChecks, advice: str = "") -> None:
    """Raises InvalidArgument when a secret or config does not exist under that name, or cannot be used."""
    for check in checks.service_references:
        check(view, spec)
    container = spec.task_template.container_spec
    references: dict[str, list[tuple[str, pb.Secret | pb.Config | None]]] = {
        "secret": [(secret.secret_name, view.secrets.get(secret.secret_id)) for secret in container.secrets],
        "config": [(config.config_name, view.configs.get(config.config_id)) for config in container.configs],
    }
    # What was removed is kept only for the services that had it.
    own = stored_references(view.services.by_name(spec.name) or pb.Service())
    for kind, named in references.items():
        missing = [
            name
            for name, found in named
            if found is None or found.spec.name != name or (is_removed(found) and (kind, found.id) not in own)
        ]
        if missing:
            raise InvalidArgument(f"{plural(len(missing), kind)} not found: {', '.join(missing)}{advice}")
    for reference in container.secrets:
        if reference.env and (secret := view.secrets.get(reference.secret_id)):
            variable_value(reference, secret.spec.data)


def service_status(view: Tables, service: pb.Service) -> pb.ServiceStatus:
    """The numbers of running, desired and completed tasks.

    A task that is being replaced does not count as running, even while its node is lost and cannot
    report that the task has stopped.
    """
    tasks = view.tasks.find("service", service.id)
    if service.HasField("job_status"):
        # Docker counts the newest run alone.
        tasks = [task for task in tasks if task.job_iteration == service.job_status.job_iteration]
    status = pb.ServiceStatus()
    status.running_tasks = sum(taskstate.is_running(task) for task in tasks)
    completed = {slot_key(task) for task in tasks if taskstate.has_completed(task)}
    status.completed_tasks = len(completed)
    mode = service.spec.mode
    match mode.WhichOneof("mode"):
        case "replicated":
            status.desired_tasks = mode.replicated.replicas
        case "replicated_job":
            status.desired_tasks = mode.replicated_job.max_concurrent
        case _:
            status.desired_tasks = len(
                {slot_key(task) for task in tasks if taskstate.is_desired_up(task)} - completed
            )
    return status
