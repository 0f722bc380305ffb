"""Carries out a plan: networks, secrets and configs, removals, then each service once its needs are met.

New data of secrets and configs is only stored. A service gets it in its own update, so one that is not
reached keeps all that it had, and the same stack can be planned and deployed again at any point.
"""

from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any, Final, Protocol

from swarmlet.api import pb
from swarmlet.api.errors import Conflict, FailedPrecondition, NotFound, SwarmletError, TooOld
from swarmlet.api.taskstate import is_terminal
from swarmlet.compose.up.names import service_name
from swarmlet.convergence.goal import Goal, check_services, created_service
from swarmlet.rules.data.writers import has_default_writer
from swarmlet.rules.rollouts.takeover import UPGRADE_ADVICE
from swarmlet.rules.routes.spec import in_order, route_name
from swarmlet.rules.services.dependencies import dependencies_of
from swarmlet.rules.services.revision import is_held_back
from swarmlet.stack.edit import merged
from swarmlet.stack.history import identify_deployment
from swarmlet.stack.order import Order, deployment_order, optional_needs
from swarmlet.stack.plan import DeploymentPlan, PayloadChange, ServiceChange, keep_scale
from swarmlet.stack.references import refer_by_id
from swarmlet.stack.route_moves import Handover, RouteMove
from swarmlet.stack.state import Cluster
from swarmlet.store.lineage import is_same_revision

_ATTEMPTS: Final = 10
"""How often the update of a service is tried while it conflicts with others."""
_REMOVED_MAX: Final = 50
"""How many removed services a revision names."""
_VARIABLES_BYTES_MAX: Final = 8 << 10
"""The names of a project's variables are not recorded if they take more."""


class Progress(Protocol):
    """How a front end reports a deployment, and watches its services, which are named by their keys."""

    def report(self, text: str) -> None:
        """Reports that a change begins."""

    def warn(self, text: str) -> None: ...

    async def wait_for_former_tasks(self, names: Set[str]) -> None:
        """Returns when the tasks of removed services with one of these names have ended."""

    def follow(self, key: str, goal: Goal) -> None:
        """Begins to watch a service."""

    def is_up(self, key: str) -> bool:
        """Whether the service is being watched and is healthy, or has completed if it must complete."""

    def has_passed_steps(self, key: str) -> bool:
        """Whether the service is being watched, and its pre_start steps have succeeded."""

    def has_succeeded(self, key: str) -> bool:
        """Whether the service is being watched and has reached its goal, including the monitor time."""

    def failure(self, key: str) -> str | None:
        """Returns None unless the service will not come up; then the reason, empty if reported elsewhere."""

    async def wait(self, is_enough: Callable[[], bool]) -> None:
        """Watches the services until `is_enough` returns True."""


class Deployment:
    """Applies one plan to the cluster. The caller shows `losses_of_plan` first.

    `is_edit`: the plan is `plan_edit`'s, so changes that others make to a service meanwhile are kept.
    `needs_outcome`: the caller acts on how the rollouts end, so they must be known even in an upgrade.
    """

    def __init__(
        self,
        plan: DeploymentPlan,
        cluster: Cluster,
        progress: Progress,
        *,
        is_edit: bool = False,
        needs_outcome: bool = False,
    ) -> None:
        self._plan = plan
        self._cluster = cluster
        self._progress = progress
        self._is_edit = is_edit
        self._needs_outcome = needs_outcome
        self._checked: dict[str, pb.Service] = {}
        """The services that get no update, by id, as the leader has checked them."""
        self._ids = dict(plan.ids)
        self._moving = sorted({route_name(move.route) for move in plan.moves})
        self._must_serve: set[str] = set()
        """The keys of the services that take a route over from a server."""
        self._other_users = {change.key for change in plan.other_users}
        # Docker's `stack deploy` names unchanged services too. If all are, that would mislead.
        has_changes = any(change.starts_rollout for change in plan.services)
        self._names_all = plan.is_deployment and not plan.stack.is_project and has_changes
        self.pending = {change.key: change for change in (*plan.services, *plan.other_users)}
        """The services that have not been reached."""
        self.identity = pb.Deployment()
        self.has_revised = False
        """Whether it has given an existing service a new revision."""
        self.is_unchecked = False
        """Whether a manager is too old to check the unchanged services."""
        self.removed: list[str] = []
        """The names of the services that it has removed."""
        self.refused: dict[str, str] = {}
        """By key, why services were not deployed: what they depend on has not come up."""

    async def run(self) -> None:
        """Carries out the plan.

        Raises SwarmletError if the cluster has changed since the plan and refuses; what was done stays.
        """
        plan = self._plan
        order = deployment_order(plan)
        if order.needs or plan.moves or self._needs_outcome:
            await self._require_rollouts()
        for warning in plan.warnings:
            self._progress.warn(warning)
        for network in plan.networks:
            response = await self._create("network", network)
            self._ids["network", network.name] = response.network_id
            for warning in response.warnings:
                self._progress.warn(warning)
        for payload in plan.payloads:
            self._ids[payload.kind, payload.spec.name] = await self._store(payload)
        self.identity = identify_deployment(map(self._spec_of, plan.services))
        # Before the services, which may need their ports.
        for service in plan.removed:
            if not self._moves_from(service, Handover.REMOVED):
                await self._remove(service)
        await self._reserve_names()
        for move in plan.moves:
            target = next(change.spec.name for change in plan.services if change.key == move.target)
            self._progress.report(
                f"Moving route {route_name(move.route)} from {move.source.spec.name} to {target}"
            )
            of_source = pb.Filter(key="service", values=[move.source.id])
            tasks = (await self._cluster("list_tasks", filters=[of_source])).tasks
            if move.source.known_ports.listening or not all(is_terminal(task.status.state) for task in tasks):
                self._must_serve.add(move.target)
        # The last tasks of a service that was just removed may still use the volumes of the new one.
        await self._progress.wait_for_former_tasks({c.spec.name for c in plan.services if c.current is None})
        await self._check_unchanged()
        for key, service in plan.untouched.items():
            await self._follow(key, Goal(self._checked.get(service.id, service), is_changed=False))
        for change in list(self.pending.values()):
            if change.key not in order.needs:
                await self._deploy(change)
        while self.pending:
            await self._deploy_next(order)
        await self._finish_moves()

    async def _require_rollouts(self) -> None:
        """Raises FailedPrecondition if the deployment would stop halfway, since nothing can be awaited."""
        try:
            await self._cluster("check_services")
        except TooOld:
            raise FailedPrecondition(
                f"nothing was changed, because this deployment has to wait for its services: {UPGRADE_ADVICE}"
            ) from None

    async def _check_unchanged(self) -> None:
        """Has the leader check the services that get no update, with one request for many."""
        service_ids = [service.id for service in self._plan.untouched.values()]
        for change in self.pending.values():
            if change.current is not None and not self._needs_update(change, change.current):
                service_ids.append(change.current.id)
        try:
            self._checked = {
                service.id: service for service in await check_services(self._cluster, service_ids)
            }
        except TooOld:
            self.is_unchecked = True

    async def _reserve_names(self) -> None:
        """Reserves the DNS names of services not yet created, so they do not resolve to other stacks."""
        stack = self._plan.stack
        if stack.dns_names is None:
            return
        networks = [
            pb.NamesOnNetwork(network_id=self._ids.get(("network", network), network), names=sorted(names))
            for network, names in stack.dns_names.items()
        ]
        await self._cluster(
            "reserve_names", name=stack.name, networks=networks, other_service_names=sorted(stack.inactive)
        )

    def _moves_from(self, service: pb.Service | None, handover: Handover) -> list[RouteMove]:
        """Returns the planned moves of routes away from the service that use this kind of handover."""
        source_id = "" if service is None else service.id
        return [move for move in self._plan.moves if (move.source.id, move.handover) == (source_id, handover)]

    async def _finish_moves(self) -> None:
        """Takes routes from the services that still have them, once their new owners have succeeded."""
        for service in self._plan.removed:
            targets = [move.target for move in self._moves_from(service, Handover.REMOVED)]
            if targets and await self._may_give_up_routes(service, targets):
                await self._remove(service)
        for change in self._plan.services:
            targets = [move.target for move in self._moves_from(change.current, Handover.KEEPS)]
            if not targets or change.current is None or change.key in self.refused:
                continue
            # A second update would end its own rollout's chance to roll back.
            await self._progress.wait(partial(self._is_decided, [change.key], [change.key]))
            if not self._failed_dependency([change.key]) and await self._may_give_up_routes(
                change.current, targets
            ):
                with _failing_to(f"update service {change.spec.name}"):
                    await self._update(change, self._spec_of(change), change.current)

    async def _may_give_up_routes(self, service: pb.Service, targets: Sequence[str]) -> bool:
        """Waits for the new owners of a service's routes, and returns whether they have succeeded."""
        await self._progress.wait(partial(self._is_decided, targets, targets))
        if obstacle := self._failed_dependency(targets):
            self.refused[service.id] = f"service {service.spec.name} keeps its routes: their move {obstacle}"
        return not obstacle

    async def _remove(self, service: pb.Service) -> None:
        self._progress.report(f"Removing service {service.spec.name}")
        with _failing_to(f"remove service {service.spec.name}"), suppress(NotFound):
            await self._cluster("remove_service", service_id=service.id)
        self.removed.append(service.spec.name)

    async def _create(self, kind: str, spec: Any, **fields: Any) -> Any:
        """Reports and sends the request that creates an object of this kind; returns the response."""
        self._progress.report(f"Creating {kind} {spec.name}")
        with _failing_to(f"create {kind} {spec.name}"):
            return await self._cluster(f"create_{kind}", spec=spec, **fields)

    async def _store(self, change: PayloadChange) -> str:
        """Creates or updates the secret or config, and returns the id that it has now."""
        kind, spec, current = change.kind, deepcopy(change.spec), change.current
        if current is None:
            return str(getattr(await self._create(kind, spec), f"{kind}_id"))
        if current.spec.HasField("templating"):
            # Otherwise, the update would keep the present template driver.
            spec.templating.SetInParent()
        self._progress.report(f"Updating {kind} {spec.name}")
        # The plan has allowed it for this version alone: it is not repeated after a conflict.
        planned = {f"{kind}_id": current.id, "version": current.version.index}
        force = change.has_new_data and current.changed_outside_stack
        with _failing_to(f"update {kind} {spec.name}"):
            response = await self._cluster(
                f"update_{kind}",
                spec=spec,
                from_stack=True,
                force=force,
                deferred_service_ids=change.user_ids,
                **planned,
            )
        return str(getattr(response, kind).id)

    async def _deploy_next(self, order: Order) -> None:
        """Waits for dependencies, then deploys the pending services that can start; refuses blocked ones."""
        optional = {key: optional_needs(self._plan, key) for key in self.pending}

        def awaited(key: str) -> list[str]:
            return [n for n in order.needs[key] if not (n in optional[key] and self._failed_dependency([n]))]

        def obstacle_to(key: str) -> str:
            return self._failed_dependency(awaited(key)) or self._failed_step(order.steps.get(key, ()))

        def is_decided(key: str) -> bool:
            moves = self._moves_from(self.pending[key].current, Handover.WAITS)
            return bool(obstacle_to(key)) or (
                self._is_decided(awaited(key), [move.target for move in moves])
                and all(map(self._progress.has_passed_steps, order.steps.get(key, ())))
            )

        await self._progress.wait(lambda: any(map(is_decided, self.pending)))
        for key, change in list(self.pending.items()):
            if obstacle := obstacle_to(key):
                self.refused[key] = f"service {change.spec.name} was not deployed, because it {obstacle}"
                del self.pending[key]
            elif is_decided(key):
                await self._deploy(change)

    def _is_decided(self, needs: Sequence[str], successors: Sequence[str]) -> bool:
        """Whether all of the services are up, or one of them has failed.

        Those among `successors` must also have succeeded, because what they replace is given up next.
        """
        progress = self._progress
        return bool(self._failed_dependency(needs)) or all(
            progress.has_succeeded(key) if key in successors else progress.is_up(key) for key in needs
        )

    def _failed_dependency(self, needs: Sequence[str]) -> str:
        """Returns "depends on SERVICE ..." for the first of the services that will not come up; else ""."""
        for need in needs:
            reason = "" if need in self.refused else self._progress.failure(need)
            if reason is not None:
                return (
                    f"depends on {service_name(self._plan.stack.name, need)}{reason and f', which {reason}'}"
                )
        return ""

    def _failed_step(self, owners: Sequence[str]) -> str:
        """Returns "waits for the pre_start ..." for the first service whose steps will not succeed."""
        for owner in owners:
            wait = f"waits for the pre_start of {service_name(self._plan.stack.name, owner)}"
            if owner in self.refused:
                return f"{wait}, which has not run"
            if not self._progress.has_passed_steps(owner) and self._progress.failure(owner) is not None:
                return (
                    f"{wait}, which has its image. If that step needs the new version, add the service to "
                    f"the depends_on of {owner}"
                )
        return ""

    def _spec_of(self, change: ServiceChange) -> pb.ServiceSpec:
        """Returns a copy of the change's spec that refers to networks, secrets and configs by id."""
        spec = deepcopy(change.spec)
        refer_by_id(spec, {**self._ids, **change.kept_versions})
        return spec

    async def _deploy(self, change: ServiceChange) -> None:
        """Creates the service or updates it if needed, and starts watching its progress."""
        spec, service, is_changed = self._spec_of(change), change.current, change.starts_rollout
        if kept_routes := [move.route for move in self._moves_from(service, Handover.KEEPS)]:
            routes = in_order([*change.spec.endpoint_spec.routes, *kept_routes])
            del spec.endpoint_spec.routes[:]
            spec.endpoint_spec.routes.extend(routes)
        warnings: Sequence[str] = ()
        if service is None:
            response = await self._create("service", spec, **self._options(change))
            service = created_service(response.service_id, spec)
            warnings = response.warnings
        else:
            if change.revision:
                self._progress.report(f"Rolling back service {spec.name} to revision {change.revision}")
            elif change.starts_rollout or self._names_all:
                self._progress.report(f"Updating service {spec.name} (id: {service.id})")
            if self._needs_update(change, service):
                with _failing_to(f"update service {spec.name}"):
                    response = await self._update(change, spec, service)
                    is_paused = response.service.update_status.state == pb.UPDATE_STATE_PAUSED
                    if is_paused and is_held_back(response.service) and self._plan.is_deployment:
                        # Scaling alone does not try a failed pre_start again; deploying does.
                        response = await self._update(change, spec, response.service)
                self.has_revised |= not is_same_revision(change.requested, service.spec)
                service, warnings = response.service, response.warnings
            service = self._checked.get(service.id, service)
        del self.pending[change.key]
        for warning in warnings:
            self._progress.warn(warning)
        accepts_pause = not (self._plan.is_deployment or change.revision)
        await self._follow(change.key, Goal(service, is_changed=is_changed, accepts_pause=accepts_pause))

    async def _follow(self, key: str, goal: Goal) -> None:
        """Starts watching the service. The leader is told first if it takes a route over from a server."""
        if key in self._must_serve:
            for service in await check_services(
                self._cluster, [goal.service.id], must_serve=True, is_final_check=True
            ):
                goal = replace(goal, service=service)
        self._progress.follow(key, goal)

    def _needs_update(self, change: ServiceChange, service: pb.Service) -> bool:
        """Whether the service has to be sent an update.

        Even without changes, a deployment stores credentials, dependencies and the mark of a default single
        writer, resumes a paused update, and clears the status of a completed rollback.
        """
        if has_default_writer(change.spec) != has_default_writer(service.spec):
            return True
        has_login = bool(change.spec.task_template.container_spec.pull_auth)
        if change.is_changed or change.revision or has_login or self._has_other_dependencies(change, service):
            return True
        was_rolled_back = service.update_status.state == pb.UPDATE_STATE_ROLLBACK_COMPLETED
        return self._plan.is_deployment and (change.starts_rollout or was_rolled_back)

    def _has_other_dependencies(self, change: ServiceChange, service: pb.Service) -> bool:
        """Whether the deployment changes the dependencies or variables that are stored with the service."""
        dependencies = dependencies_of(self._options(change).get("deployment", pb.Deployment()))
        stack = self._plan.stack
        # Most stacks have none, and their services stay untouched.
        stored = service.dependencies.needs, service.dependencies.variables
        is_relevant = any(
            (*stored, stack.set_variables, *stack.needs.values(), *stack.left_out_needs.values())
        )
        return is_relevant and dependencies is not None and dependencies != service.dependencies

    def _options(self, change: ServiceChange) -> dict[str, Any]:
        """Returns the extra fields of the create or update request, such as the deployment record."""
        stack = self._plan.stack
        options: dict[str, Any] = {"moving_routes": self._moving, "losses_shown": True}
        if not self._plan.is_deployment:
            return options | {"rollback": "revision" if change.revision else "", "revision": change.revision}
        record = pb.Deployment(stack=stack.name, is_project=stack.is_project, commit=stack.commit)
        record.MergeFrom(self.identity)
        record.removed.extend(service.spec.name for service in self._plan.removed[:_REMOVED_MAX])
        record.is_partial = self._plan.is_partial
        # A later update of the service, which only takes routes from it, is followed by no restart.
        record.dependents.extend(change.dependents if change.key in self.pending else ())
        if not self._is_edit and change.key in stack.services:
            record.key, record.must_complete = change.key, change.key in stack.completing
            record.has_profile = change.key in stack.with_profiles
            record.needs.extend(change.needs)
            record.left_out_needs.extend(stack.left_out_needs.get(change.key, ()))
        if record.key and stack.set_variables is not None:
            variables = pb.DeployedVariables(names=stack.set_variables)
            if variables.ByteSize() <= _VARIABLES_BYTES_MAX:
                record.variables.CopyFrom(variables)
        return options | {"deployment": record}

    async def _update(self, change: ServiceChange, spec: pb.ServiceSpec, planned: pb.Service) -> Any:
        """Updates the service, and retries after a conflict. A partial update keeps concurrent changes."""
        # A port may move if its callers change too, also if they wait for this service first.
        later = [other.spec.name for other in self.pending.values() if other.starts_rollout]

        async def attempt() -> Any:
            # It may have changed since the plan, while other services were waited for.
            current = (await self._cluster("get_service", reference=planned.id)).service
            is_partial = self._is_edit or planned.id in self._other_users
            is_merged = is_partial and current.spec != planned.spec
            requested = merged(planned.spec, spec, current.spec) if is_merged else spec
            keep_scale(requested.mode, current.spec.mode)
            fields = {"service_id": current.id, "version": current.version.index, **self._options(change)}
            return await self._cluster("update_service", spec=requested, later_services=later, **fields)

        for _ in range(_ATTEMPTS - 1):
            with suppress(Conflict):
                return await attempt()
        return await attempt()


@contextmanager
def _failing_to(action: str) -> Iterator[None]:
    """Prefixes the message of a SwarmletError from the block with "failed to ACTION"."""
    try:
        yield
    except SwarmletError as error:
        error.args = (f"failed to {action}: {error}",)
        raise
