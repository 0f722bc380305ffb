"""Changes that users make from a page: one function per action, which works like the command of that name.

Each is written to the daemon's log, with the user, the action and the user's address, before it is
done.
"""

import contextlib
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import structlog
from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.enum_names import by_word
from swarmlet.api.errors import Conflict, FailedPrecondition, InvalidArgument, NotFound, SwarmletError
from swarmlet.api.labels import STACK_LABEL
from swarmlet.control.interface import ControlInterface
from swarmlet.control.resources.access import require_operator
from swarmlet.control.serving.frontend import Node, pin_image, rebuild_warnings, send_request
from swarmlet.dashboard import stacks
from swarmlet.dashboard.dependencies import until_ended
from swarmlet.dashboard.preconditions import require_seen, versions_of
from swarmlet.dashboard.request_context import PARTS, access_of, body_of, control_of, number_in, text_in
from swarmlet.dashboard.work import recorded
from swarmlet.dashboard.worker import Worker
from swarmlet.monitoring.rows import Changeable
from swarmlet.placement.overlap import rebalance_warnings
from swarmlet.registry.pinning import PinnedImage
from swarmlet.rules.commands.losses import describe_loss, without_explained_outages
from swarmlet.rules.services.scaling import set_replicas
from swarmlet.stack.history import removal_order
from swarmlet.stack.losses import losses_of_plan, read_losses
from swarmlet.stack.rollback import plan_rollback, rollback_target

_ATTEMPTS: Final = 5
"""How often a change is tried while it conflicts with others."""
_HIDDEN: Final = "…"
_SECRET_KEYS: Final = frozenset({"set", "file", "base", "accepted"})
"""The request keys that may hold values of variables, and so are not logged."""
_LOGGED_LENGTH_MAX: Final = 500

log = structlog.get_logger(__name__)

type Warnings = list[str]


@dataclass(frozen=True)
class ActionRequest:
    node: Node
    control: ControlInterface
    """Control, limited to the user's permissions."""
    body: dict[str, Any]
    worker: Worker

    async def read(self, kind: str) -> Any:
        """Returns the requested object. Raises FailedPrecondition if the user saw another version."""
        response = await send_request(self.control, f"get_{kind}", reference=text_in(self.body, "id"))
        self.require_seen(f"This {kind}", [getattr(response, kind)])
        return getattr(response, kind)

    def require_seen(self, subject: str, objects: Iterable[Changeable]) -> None:
        require_seen(self.body, subject, versions_of(objects))

    @property
    def asks_first(self) -> bool:
        return self.body.get("askFirst") is True or "accepted" in self.body

    def confirm(self, warnings: Warnings) -> None:
        """Raises _Unconfirmed if the user wants to be asked, and has not accepted all these warnings."""
        accepted = self.body.get("accepted", [])
        if not isinstance(accepted, list):
            raise InvalidArgument("accepted: expected a list")
        if self.asks_first and any(warning not in accepted for warning in warnings):
            raise _Unconfirmed(*warnings)

    async def check_losses(self, notes: Iterable[str] = (), **change: Any) -> None:
        """Asks the user to confirm the notes and the losses that the change would cause."""
        if self.asks_first:
            losses = await read_losses(stacks.cluster_of(self.control), **change)
            self.confirm([*notes, *map(describe_loss, without_explained_outages(losses))])


class _Unconfirmed(Exception):
    """The action needs the user's confirmation, and nothing was changed. The arguments are the losses."""


type Action = Callable[[ActionRequest], Awaitable[Warnings]]


async def act(request: web.Request) -> web.Response:
    """Runs the action that the body names, and responds with its warnings.

    The action completes even if the page is closed meanwhile. With "askFirst", an action that would lose
    something is not run, and the response lists the losses. The next request names them as "accepted".
    """
    access, control = await access_of(request), await control_of(request)
    body, state = await body_of(request, access), request.app[PARTS]
    name = text_in(body, "do")
    action = ACTIONS.get(name)
    if action is None:
        raise InvalidArgument(f"unknown action {name!r}")
    logger = log.bind(user=access.name, peer=request.remote, action=name, request=_redacted_body(body))
    logger.info("the dashboard was used")

    warnings: Warnings = []
    response = {"warnings": warnings}

    async def execute() -> None:
        try:
            # Some actions begin with a registry, which control does not see.
            require_operator(access)
            warnings.extend(await action(ActionRequest(state.node, control, body, state.worker)))
        except _Unconfirmed as unconfirmed:
            logger.info("the dashboard's change waits for a confirmation")
            response["losses"] = list(unconfirmed.args)
        except SwarmletError as error:
            logger.info("the dashboard's change was refused", reason=error.message)
            raise

    await state.running_actions.run_shielded(execute())
    return web.json_response(response)


def _redacted_body(body: Mapping[str, Any]) -> str:
    """Returns the request body for the log, shortened and without what may be a secret."""
    redacted_fields = {
        key: _HIDDEN if key in _SECRET_KEYS else value for key, value in body.items() if key != "do"
    }
    text = json.dumps(redacted_fields, ensure_ascii=False)
    return text if len(text) <= _LOGGED_LENGTH_MAX else f"{text[:_LOGGED_LENGTH_MAX]}{_HIDDEN}"


async def _retry_on_conflict(change: Callable[[], Awaitable[Any]]) -> Warnings:
    """Runs `change`, which reads and writes an object, and returns its warnings. Retries after a conflict."""
    for _ in range(_ATTEMPTS - 1):
        with contextlib.suppress(Conflict):
            return list((await change()).warnings)
    return list((await change()).warnings)


async def _edit_service(
    requested: ActionRequest, edit: Callable[[pb.ServiceSpec], None] = lambda _: None, **request: Any
) -> Warnings:
    """Applies `edit` to the requested service's spec, checks for losses, and updates the service.

    `request` holds further fields of the UpdateServiceRequest. Retries after a conflict.
    """

    async def change() -> pb.UpdateServiceResponse:
        service = await requested.read("service")
        edit(service.spec)
        spec: pb.ServiceSpec | None = service.spec
        notes: Warnings = []
        if "rollback" in request:
            number, revisions = request.get("revision"), []
            if number is not None:
                revisions += (
                    await send_request(requested.control, "list_revisions", reference=service.id)
                ).revisions
            spec, notes = rollback_target(service, revisions, number)
        await requested.check_losses(
            notes, specs=[] if spec is None else [spec], is_rollback="rollback" in request
        )
        return await requested.control.update_service(
            pb.UpdateServiceRequest(
                service_id=service.id, version=service.version.index, spec=service.spec, **request
            )
        )

    return await _retry_on_conflict(change)


async def _scale_service(requested: ActionRequest) -> Warnings:
    replicas = number_in(requested.body, "replicas")
    return await _edit_service(requested, partial(set_replicas, replicas=replicas))


async def _update(requested: ActionRequest) -> Warnings:
    """Changes the service's image, variables or both in one rollout."""
    image = text_in(requested.body, "image")
    changed, removed = requested.body.get("set", {}), requested.body.get("remove", [])
    if not isinstance(changed, dict) or not isinstance(removed, list):
        raise InvalidArgument("set: expected an object; remove: expected a list")
    if any(not isinstance(text, str) for text in (*changed.values(), *removed)):
        raise InvalidArgument("the names and values of variables are texts")
    warnings: Warnings = []
    template = pb.TaskSpec()
    if image:
        template.container_spec.image = image
        service = await requested.read("service")
        warnings = await pin_image(requested.node, template, service)

    def edit(spec: pb.ServiceSpec) -> None:
        container = spec.task_template.container_spec
        if image:
            pinned = PinnedImage(template.container_spec.image, tuple(template.placement.platforms))
            pinned.apply_to(spec.task_template)
        replaced = {*changed, *removed}
        retained_variables = [entry for entry in container.env if entry.partition("=")[0] not in replaced]
        added = [f"{name}={value}" for name, value in changed.items()]
        if changed or removed:
            del container.env[:]
            container.env.extend([*retained_variables, *added])

    if image:
        edited = deepcopy(service.spec)
        edit(edited)
        warnings = [*warnings, *await rebuild_warnings(requested.node, service, edited)]
    return [*warnings, *await _edit_service(requested, edit)]


async def _roll_back_service(requested: ActionRequest) -> Warnings:
    if "to" in requested.body:
        return await _edit_service(requested, rollback="revision", revision=number_in(requested.body, "to"))
    return await _edit_service(requested, rollback="previous")


async def _restart_service(requested: ActionRequest) -> Warnings:
    def edit(spec: pb.ServiceSpec) -> None:
        spec.task_template.force_update += 1

    return await _edit_service(requested, edit)


async def _rebalance_services(requested: ActionRequest) -> Warnings:
    """Rebalances the service, or with "all" every replicated one."""
    if requested.body.get("all") is True:
        all_services = (await send_request(requested.control, "list_services")).services
        services = [service for service in all_services if service.spec.mode.HasField("replicated")]
        requested.require_seen("A service", services)
    else:
        services = [await requested.read("service")]
    requested.confirm(await requested.worker.run(rebalance_warnings, [service.spec for service in services]))
    warnings = []
    for service in services:
        body: dict[str, Any] = {"id": service.id}
        if "seen" in requested.body:
            body["seen"] = versions_of([service])
        warnings += await _edit_service(replace(requested, body=body), rebalance=True)
    return list(dict.fromkeys(warnings))


async def _update_node(requested: ActionRequest) -> Warnings:
    """Changes the node's availability or role."""
    availabilities, roles = by_word(pb.NodeAvailability), by_word(pb.NodeRole)
    availability, role = text_in(requested.body, "availability"), text_in(requested.body, "role")
    if (availability and availability not in availabilities) or (role and role not in roles):
        raise InvalidArgument("unknown availability or role")

    async def change() -> pb.UpdateNodeResponse:
        node = await requested.read("node")
        if availability:
            node.spec.availability = availabilities[availability]
        if role:
            node.spec.role = roles[role]
        await requested.check_losses(nodes=[node], finds_outages=availability == "drain")
        return await requested.control.update_node(
            pb.UpdateNodeRequest(node_id=node.id, version=node.version.index, spec=node.spec)
        )

    return await _retry_on_conflict(change)


def _removing(kind: str) -> Action:
    """Returns the action that removes an object of this kind."""

    async def remove(requested: ActionRequest) -> Warnings:
        force = {"force": True} if kind == "node" and requested.body.get("force") is True else {}
        object_id = text_in(requested.body, "id")
        await requested.read(kind)
        if kind in ("service", "node"):
            await requested.check_losses(**{f"removed_{kind}_ids": [object_id]})
            # The preview takes time, and a removal names no version that the leader could check.
            await requested.read(kind)
        await send_request(requested.control, f"remove_{kind}", **{f"{kind}_id": object_id}, **force)
        return []

    return remove


async def _read_stack(requested: ActionRequest) -> dict[str, Any]:
    """Returns the stack's objects by kind. Raises FailedPrecondition if the user saw others."""
    filters = [pb.Filter(key="label", values=[f"{STACK_LABEL}={text_in(requested.body, 'id')}"])]
    objects_by_kind = {
        kind: getattr(await send_request(requested.control, f"list_{kind}s", filters=filters), f"{kind}s")
        for kind in ("service", "secret", "config", "network")
    }
    requested.require_seen("This stack", (value for objects in objects_by_kind.values() for value in objects))
    return objects_by_kind


async def _remove_stack(requested: ActionRequest) -> Warnings:
    """Removes the stack, each service before those it depends on. Networks that tasks are still on stay."""
    stack, control = text_in(requested.body, "id"), requested.control
    objects_by_kind = await _read_stack(requested)
    if not any(objects_by_kind.values()):
        raise NotFound(f"nothing found in stack: {stack}")
    await requested.check_losses(removed_service_ids=[service.id for service in objects_by_kind["service"]])
    warnings = []
    async with recorded(control, stack, "rm") as cluster:
        *dependents, objects_by_kind["service"] = await removal_order(
            cluster, stack, objects_by_kind["service"]
        )
        for group in dependents:
            for service in group:
                await cluster("remove_service", service_id=service.id)
            await until_ended(control, stack, {service.spec.name for service in group})
        for kind, objects in objects_by_kind.items():
            if kind == "network" and objects and objects_by_kind["service"]:
                # A network that a late task is on gets its warning below.
                with suppress(FailedPrecondition):
                    await until_ended(
                        control, stack, {service.spec.name for service in objects_by_kind["service"]}
                    )
            for resource in objects:
                try:
                    await cluster(f"remove_{kind}", **{f"{kind}_id": resource.id})
                except SwarmletError as error:
                    warnings.append(f"{resource.spec.name} stays: {error.message}")
    return warnings


async def _deploy_stack(requested: ActionRequest) -> Warnings:
    return await stacks.deploy(requested.body, requested.node, requested.control, requested.worker)


async def _roll_back_stack(requested: ActionRequest) -> Warnings:
    # The daemon's own rights: the checks need the cluster's settings, which no token may read.
    cluster = stacks.cluster_of(requested.node.control())
    # Later changes are among the notes that the user confirms, which stands for --force.
    plan, _ = await plan_rollback(cluster, text_in(requested.body, "id"), 1, force=requested.asks_first)
    _headline, *notes = plan.warnings
    losses = [*map(describe_loss, await losses_of_plan(cluster, plan))]
    # Checked after planning, so that the plan cannot be that of a newer deployment.
    await _read_stack(requested)
    if losses or notes:
        requested.confirm([*losses, *plan.warnings])
    if any(change.starts_rollout for change in plan.services):
        # The headline is a warning only if it says that there is nothing to do.
        plan = replace(plan, warnings=notes)
    return await stacks.carry_out(plan, requested.control, losses, "rollback")


ACTIONS: Final[Mapping[str, Action]] = {
    "service scale": _scale_service,
    "service update": _update,
    "service restart": _restart_service,
    "service rollback": _roll_back_service,
    "service promote": partial(_edit_service, promote=True),
    "service rebalance": _rebalance_services,
    "service rm": _removing("service"),
    "node update": _update_node,
    "node rm": _removing("node"),
    "network rm": _removing("network"),
    "secret rm": _removing("secret"),
    "config rm": _removing("config"),
    "stack deploy": _deploy_stack,
    "stack rollback": _roll_back_stack,
    "stack rm": _remove_stack,
}
