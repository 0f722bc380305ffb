"""What carrying out a plan would do: objects and their settings, tasks, and tasks that would find no node.

For dry runs and the dashboard. It only reads, and never has the data of a secret.
"""

from collections.abc import Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Final

from swarmlet.api import pb
from swarmlet.api.updatestate import is_rolling_back
from swarmlet.compose.up.names import service_name
from swarmlet.compose.up.swarm.deployed import SOURCE_LABEL
from swarmlet.control.changes.difference import Difference, differences
from swarmlet.control.resources.revisions import network_names
from swarmlet.control.resources.service_admission import ROLLBACK_PREVIOUS
from swarmlet.rules.data.writers import has_default_writer, mark_writer_like
from swarmlet.rules.routes.router import ROUTER_NAME
from swarmlet.rules.services.updates import stays_paused
from swarmlet.rules.tasks.task_changes import TaskChanges, add_gates, task_changes
from swarmlet.stack.checks import checked_update
from swarmlet.stack.losses import losses_of_plan, read_losses
from swarmlet.stack.plan import DeploymentPlan, PayloadChange, is_paused
from swarmlet.stack.redaction import Redaction
from swarmlet.stack.state import Cluster, State, read_service_state
from swarmlet.util.diff import difference

CREATE, UPDATE, RESUME, REMOVE = "create", "update", "resume", "remove"
NEW_VERSION: Final = "(new version)"
"""Stands for the id of a secret or config that does not exist yet."""
_DIFF_BYTES_MAX: Final = 64 * 1024
"""The size of the largest config whose changed lines are shown."""
_CREDENTIALS: Final = Difference("RegistryAuth", is_hidden=True)


@dataclass
class PreviewedChange:
    action: str
    kind: str
    """One of "network", "secret", "config", "service" and "router"."""
    name: str
    settings: list[Difference] = field(default_factory=list)
    """The changed settings; for a new object, all of them."""
    lines: list[str] = field(default_factory=list)
    """The difference of a config's text, as in `diff -u`."""
    after: Sequence[str] = ()
    """The services that have to be up first."""
    tasks: TaskChanges | None = None
    unplaced: Sequence[pb.UnplacedTasks] | None = ()
    """None if that is not known."""


@dataclass
class Preview:
    changes: list[PreviewedChange]
    warnings: list[str]
    losses: Sequence[pb.Loss] = ()


@dataclass(frozen=True)
class _Target:
    """A service's current state and its planned spec; either is None if it does not exist."""

    current: pb.Service | None
    spec: pb.ServiceSpec | None
    after: Sequence[str] = ()
    is_rollback: bool = False


async def preview_plan(
    cluster: Cluster, plan: DeploymentPlan, state: State, *, is_redacted: bool = True
) -> Preview:
    """Returns what the plan would change. Call it once the images are pinned. Raises SwarmletError.

    Turn off `is_redacted` only for a user who may read the stack's passwords, and where nothing is logged.
    """
    targets = [_Target(service, None) for service in plan.removed]
    for change in (*plan.services, *plan.other_users):
        after = [service_name(plan.stack.name, need) for need in change.needs]
        spec = change.requested
        if change.current is not None and has_default_writer(spec):
            # Version 0.10 set no mark, so an unchanged file would count as drift after an upgrade.
            mark_writer_like(spec, change.current.spec)
        targets.append(_Target(change.current, spec, after, is_rollback=bool(change.revision)))
    preview = await _preview_services(cluster, targets, state, plan.networks)
    preview.changes[:0] = [
        *(PreviewedChange(CREATE, "network", spec.name, differences(None, spec)) for spec in plan.networks),
        *map(_preview_payload, plan.payloads),
    ]
    preview.warnings[:0] = plan.warnings
    if is_redacted:
        _redact(preview.changes, Redaction.of_plan(plan))
    preview.losses = await losses_of_plan(cluster, plan)
    return preview


async def preview_update(cluster: Cluster, current: pb.Service, requested: pb.ServiceSpec) -> Preview:
    """Returns what the update would change.

    Raises SwarmletError, also for what the update would be refused with.
    """
    state = await read_service_state(cluster, current, requested)
    spec = checked_update(state, current, pb.UpdateServiceRequest(spec=requested))
    return await _preview_single(cluster, _Target(current, spec), state)


async def preview_rollback(cluster: Cluster, current: pb.Service) -> Preview:
    """Returns what a rollback would change. Raises SwarmletError."""
    if is_rolling_back(current):
        return await preview_update(cluster, current, current.spec)
    state = await read_service_state(cluster, current, current.previous_spec)
    service, present = deepcopy(current), {network.id for network in state.networks.values()}
    attachments = service.previous_spec.task_template.networks
    gone = [attachment for attachment in attachments if attachment.target not in present]
    if gone:
        # A network that has the name now takes its place.
        names = network_names((await cluster("list_revisions", reference=current.id)).revisions)
        for attachment in gone:
            attachment.target = names.get(attachment.target, attachment.target)
    spec = checked_update(state, service, pb.UpdateServiceRequest(rollback=ROLLBACK_PREVIOUS))
    return await _preview_single(cluster, _Target(current, spec, is_rollback=True), state)


async def _preview_single(cluster: Cluster, target: _Target, state: State) -> Preview:
    """Previews the change of a single service, with its losses; redacted if it belongs to a stack."""
    preview = await _preview_services(cluster, [target], state)
    specs = [spec for spec in (target.current and target.current.spec, target.spec) if spec is not None]
    if redaction := Redaction.of_specs(specs):
        _redact(preview.changes, redaction)
    return replace(
        preview, losses=await read_losses(cluster, specs=[target.spec], is_rollback=target.is_rollback)
    )


def _preview_payload(payload: PayloadChange) -> PreviewedChange:
    """Previews the creation or update of a secret or config."""
    spec, current = payload.spec, payload.current
    if current is None:
        settings = [setting for setting in differences(None, spec) if not setting.is_hidden]
        return PreviewedChange(CREATE, payload.kind, spec.name, settings)
    before = deepcopy(current.spec)
    if not payload.has_new_data:
        # No read returns the data of a secret.
        before.data = spec.data
    change = PreviewedChange(UPDATE, payload.kind, spec.name, differences(before, spec))
    if current.changed_outside_stack:
        change.settings.append(Difference("ChangedOutsideStack", old=True, new=False))
    # Nobody has declared a mounted file a config: it may be a key, or have passwords.
    is_mounted = SOURCE_LABEL in {*before.labels, *spec.labels}
    if payload.kind == "config" and not is_mounted and (lines := _changed_lines(before.data, spec.data)):
        change.lines, change.settings = (
            lines,
            [setting for setting in change.settings if setting.path != "Data"],
        )
    return change


def _changed_lines(before: bytes, after: bytes) -> list[str]:
    """Returns the lines of a diff; none unless both are texts of moderate size."""
    if max(len(before), len(after)) > _DIFF_BYTES_MAX:
        return []
    try:
        lines = difference(before.decode(), after.decode())
    except UnicodeDecodeError:
        return []
    return lines or ([] if before == after else ["\\ Only the line ends differ"])


def _redact(changes: Iterable[PreviewedChange], redaction: Redaction) -> None:
    for change in changes:
        change.settings = redaction.settings(change.settings)
        if change.lines:
            change.lines = redaction.lines(change.lines)
            if not change.lines:
                change.settings.append(Difference("Data", is_hidden=True))


async def _preview_services(
    cluster: Cluster, targets: Sequence[_Target], state: State, networks: Sequence[pb.NetworkSpec] = ()
) -> Preview:
    """Previews the changes of the services, with their effect on tasks, placement and the router."""
    names = {network.id: name for name, network in state.networks.items()}
    target_changes = [(target, _preview_service(target, names)) for target in targets]
    # Only a manager can compare credentials.
    target_changes = [
        (target, change)
        for target, change in target_changes
        if change.action or _registry_credentials(target.spec)
    ]
    if not target_changes:
        return Preview([], [])
    responses, warnings = await _query_manager(cluster, [target for target, _ in target_changes], networks)
    for target, change in target_changes:
        if target.spec is None:
            continue
        response = responses.get(change.name)
        change.unplaced = response.unplaced if response is not None and response.is_tried else None
        has_new_credentials = response is None or response.has_new_credentials
        if target.current is not None and _registry_credentials(target.spec) and has_new_credentials:
            change.action = UPDATE
            change.settings.append(_CREDENTIALS)
        if change.action and response is not None:
            warnings += response.warnings
    target_changes = [(target, change) for target, change in target_changes if change.action]
    await _add_tasks(cluster, target_changes, state)
    changes = [
        *(change for _, change in target_changes),
        *await _preview_router(cluster, [target for target, _ in target_changes]),
    ]
    return Preview(changes, list(dict.fromkeys(warnings)))


def _preview_service(target: _Target, networks: Mapping[str, str]) -> PreviewedChange:
    """Returns the change of one service; without an action if nothing happens to it."""
    current, spec = target.current, target.spec
    if spec is None:
        assert current is not None
        return PreviewedChange(REMOVE, "service", current.spec.name)
    before = None if current is None else _readable(current.spec, networks)
    settings = differences(before, _readable(spec, networks))
    if current is None or settings:
        return PreviewedChange(
            CREATE if current is None else UPDATE, "service", spec.name, settings, after=target.after
        )
    return PreviewedChange(RESUME if is_paused(current) else "", "service", spec.name, after=target.after)


def _readable(stored: pb.ServiceSpec, networks: Mapping[str, str]) -> pb.ServiceSpec:
    """Copies the spec for display: with network names, NEW_VERSION for missing ids, and no credentials."""
    spec = deepcopy(stored)
    for attachment in spec.task_template.networks:
        attachment.target = networks.get(attachment.target, attachment.target)
    container = spec.task_template.container_spec
    container.ClearField("pull_auth")
    for secret in container.secrets:
        secret.secret_id = NEW_VERSION if secret.secret_id == secret.secret_name else secret.secret_id
    for config in container.configs:
        config.config_id = NEW_VERSION if config.config_id == config.config_name else config.config_id
    return spec


def _registry_credentials(spec: pb.ServiceSpec | None) -> bytes:
    return b"" if spec is None else spec.task_template.container_spec.pull_auth


async def _query_manager(
    cluster: Cluster, targets: Sequence[_Target], networks: Sequence[pb.NetworkSpec]
) -> tuple[dict[str, pb.ServicePreview], list[str]]:
    """Requests the manager's preview of placement and credentials. Returns it by service, with warnings."""
    specs = [target.spec for target in targets if target.spec is not None]
    if not specs:
        return {}, []
    removed = [target.current.id for target in targets if target.spec is None and target.current is not None]
    response = await cluster(
        "preview_services", specs=specs, removed_service_ids=removed, networks=networks, losses_shown=True
    )
    return {service.name: service for service in response.services}, [
        f"it is unknown whether the tasks of {service.name} would find a node: there are too many to try"
        for service in response.services
        if not service.is_tried
    ]


async def _add_tasks(
    cluster: Cluster, target_changes: Sequence[tuple[_Target, PreviewedChange]], state: State
) -> None:
    """Sets each change's `tasks` to those that would be created, replaced, removed and kept."""
    nodes = {node.id: node for node in state.nodes or (await cluster("list_nodes")).nodes}
    tasks: dict[str, list[pb.Task]] = {t.current.id: [] for t, _ in target_changes if t.current is not None}
    if tasks:
        for task in (await cluster("list_tasks", filters=[pb.Filter(key="service", values=tasks)])).tasks:
            tasks[task.service_id].append(task)
    for target, change in target_changes:
        if target.current is None:
            change.tasks = task_changes(None, target.spec, (), nodes)
        else:
            change.tasks = task_changes(target.current.spec, target.spec, tasks[target.current.id], nodes)
        if target.spec is not None and not target.is_rollback:
            add_gates(change.tasks, target.current, target.spec)
            if (
                target.current is not None
                and not target.current.gate.stage
                and stays_paused(target.current, target.spec)
            ):
                change.tasks.kept += change.tasks.replaced
                change.tasks.replaced = []


async def _preview_router(cluster: Cluster, targets: Sequence[_Target]) -> list[PreviewedChange]:
    """Returns the router's creation if the targets add the first route, or its removal with the last."""
    had = {t.current.id for t in targets if t.current is not None and t.current.spec.endpoint_spec.routes}
    will_have = any(target.spec is not None and target.spec.endpoint_spec.routes for target in targets)
    if bool(had) == will_have:
        return []
    if any(
        s.spec.endpoint_spec.routes and s.id not in had for s in (await cluster("list_services")).services
    ):
        return []
    return [PreviewedChange(CREATE if will_have else REMOVE, "router", ROUTER_NAME)]
