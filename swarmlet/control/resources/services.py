"""Services: created, updated, rolled back, removed and listed. The leader's controllers make their tasks."""

from copy import deepcopy

from swarmlet.api import pb, taskstate
from swarmlet.api.errors import Conflict, InvalidArgument, NotFound
from swarmlet.api.ids import id_from
from swarmlet.api.updatestate import PAUSED, is_rolling_back, still_paused_warning
from swarmlet.control import filters
from swarmlet.control.base import ControlBase
from swarmlet.control.references import find_named
from swarmlet.control.resources.names import generate_name
from swarmlet.control.resources.networks import lan_warnings
from swarmlet.control.resources.revisions import (
    note_lost_deployments,
)
from swarmlet.control.resources.service_admission import (
    ROLLBACK_PREVIOUS,
    ROLLBACK_REVISION,
    admit,
    asks_for_rollback,
)
from swarmlet.control.resources.service_warnings import order_warnings, shadowed_host_warnings
from swarmlet.control.resources.volume_warnings import data_warnings
from swarmlet.control.validation.import_guard import (
    forget_import_guard,
    save_import_guard,
)
from swarmlet.control.validation.managed_services import check_removable
from swarmlet.control.validation.unrunnable import unrunnable_warnings
from swarmlet.rules.nodes.constraints import constraint_warnings, preference_warnings
from swarmlet.rules.services.engine_options import engine_warnings, volume_warnings
from swarmlet.store.following import add_follow_status
from swarmlet.store.former_addresses import remember_virtual_ips
from swarmlet.store.rollouts import checked
from swarmlet.store.stack_names import remember_names
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.transaction import TRANSACTION_BYTES_MAX

_CHANGE_BYTES_MAX = 4 * TRANSACTION_BYTES_MAX
_FILTERS = frozenset({"id", "name", "label", "mode", "runtime"})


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
        for service_copy, status in zip(response.services, statuses, strict=False):
            service_copy.service_status.CopyFrom(status)
        return response

    async def get_service(self, request: pb.GetServiceRequest) -> pb.GetServiceResponse:
        service_copy = self._shown(find_named(self.store.view.services, request.reference))
        add_follow_status(self.store.view, service_copy)
        return pb.GetServiceResponse(service=service_copy)

    async def create_service(self, request: pb.CreateServiceRequest) -> pb.CreateServiceResponse:
        operation_id = self._operation_id(request.operation_id)
        service_id = id_from("service", operation_id)
        named = deepcopy(request)

        def create(transaction: Transaction) -> None:
            view = transaction.view
            if view.services.get(service_id) is not None:
                return
            if not request.spec.name and (not named.spec.name or view.services.by_name(named.spec.name)):
                named.spec.name = generate_name(self.rng, lambda name: bool(view.services.by_name(name)))
            service = admit(view, pb.Service(id=service_id), named, self.checks, self.now())
            forget_import_guard(transaction, service.spec.name)
            transaction.create(service)

        lost = [] if request.losses_shown else await self._loss_warnings(create)
        index = await self._commit(operation_id, create)
        created = self.store.view.services.get(service_id)
        warnings = [*lost, *self._warnings((created or named).spec, None)]
        return pb.CreateServiceResponse(service_id=service_id, index=index, warnings=warnings)

    async def update_service(self, request: pb.UpdateServiceRequest) -> pb.UpdateServiceResponse:
        """Gives a service a new spec, or rolls it back, promotes it or rebalances it, as requested."""
        if request.rollback not in ("", "none", ROLLBACK_PREVIOUS, ROLLBACK_REVISION):
            raise InvalidArgument(f"unrecognized rollback option {request.rollback}")
        is_rollback = asks_for_rollback(request)
        requested_for = pb.Service(id=request.service_id)

        def update(transaction: Transaction) -> None:
            nonlocal requested_for
            view = transaction.view
            requested_for = current = find_named(view.services, request.service_id)
            # What the leader itself changes in a service does not conflict with users' updates.
            if not view.services.is_spec_of(current, request.version):
                raise Conflict("update out of sequence")
            changed = admit(view, current, request, self.checks, self.now())
            if changed.rollouts == current.rollouts and not request.rebalance:
                changed = checked(view, changed, self.now())
            if changed != current:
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

    async def check_services(self, request: pb.CheckServicesRequest) -> pb.CheckServicesResponse:
        """Returns the services, each with a rollout that says whether its replicas run now."""

        def check(transaction: Transaction) -> None:
            view = transaction.view
            for current in filter(None, map(view.services.get, request.service_ids)):
                changed = checked(
                    view, current, self.now(), must_serve=request.must_serve, is_final=request.is_final_check
                )
                if changed != current:
                    # The services were accepted one by one, whatever their size is together.
                    transaction.bytes_max = min(transaction.bytes_max + changed.ByteSize(), _CHANGE_BYTES_MAX)
                    transaction.update(changed)

        response = pb.CheckServicesResponse(index=await self._commit(request.operation_id, check))
        services = filter(None, map(self.store.view.services.get, request.service_ids))
        await self._add_all(response.services, list(services))
        return response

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


def store_changed(transaction: Transaction, changed: pb.Service) -> None:
    """Writes a service that `admit` has returned for a change."""
    # Only the new spec counts as the request's size: a service that was accepted can always be changed.
    beside_spec = changed.ByteSize() - changed.spec.ByteSize()
    transaction.bytes_max = min(transaction.bytes_max + beside_spec, _CHANGE_BYTES_MAX)
    transaction.update(changed)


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
