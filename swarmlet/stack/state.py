"""Reads the objects of the cluster that the plan for a stack depends on."""

from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.control.validation.other_stacks import sharing_stack
from swarmlet.rules.routes.spec import password_secrets
from swarmlet.rules.tasks.task_changes import has_exited, has_failed_permanently
from swarmlet.stack.references import versions_of

if TYPE_CHECKING:
    from swarmlet.compose.convert import Stack


class Cluster(Protocol):
    """A front end's connection to the cluster."""

    async def __call__(self, operation: str, /, **fields: Any) -> Any:
        """Calls a control operation such as "list_services"; returns its response. Raises SwarmletError."""


@dataclass(frozen=True)
class State:
    services: Mapping[str, pb.Service]
    """The stack's own, by name."""
    networks: Mapping[str, pb.Network]
    """All, by name."""
    secrets: Mapping[str, pb.Secret]
    """Those that the stack names, by name."""
    configs: Mapping[str, pb.Config]
    """Those that the stack names, by name; its own with their data."""
    same_secrets: Set[str]
    """The names of the secrets that have the stack's data, which only the cluster can compare."""
    cluster: pb.Cluster
    other_services: Collection[pb.Service]
    """Empty unless the stack needs a name or a port that it does not have yet."""
    nodes: Collection[pb.Node]
    """Read under the same condition as `other_services`."""
    users: Collection[pb.Service] = ()
    """All services that use one of the stack's own secrets or configs, in any version."""
    same_versions: Set[str] = frozenset()
    """The ids of earlier versions that they use, and that have the stack's content."""
    failed: Set[str] = frozenset()
    """The names of the services that others need to be complete, and whose last run has failed."""
    ended: Set[str] = frozenset()
    """The ids of the `users` whose tasks have all completed, or have failed for good."""
    sharing_stacks: Mapping[tuple[str, str], str] = field(default_factory=dict)
    """By kind and name, another stack that uses a secret or config which this one declares."""


async def read_state(cluster: Cluster, stack: Stack) -> State:
    """Reads the cluster state that planning the stack needs. Raises SwarmletError."""
    in_stack = pb.Filter(key="label", values=[f"{STACK_LABEL}={stack.name}"])
    services = _by_name((await cluster("list_services", filters=[in_stack])).services)
    may_conflict = any(_may_conflict(spec, services.get(spec.name)) for spec in stack.services.values())
    payloads = payloads_of(stack)
    others: list[pb.Service] = []
    if may_conflict or payloads:
        others = [s for s in (await cluster("list_services")).services if s.spec.name not in services]
    nodes = (await cluster("list_nodes")).nodes if may_conflict else ()

    containers = [spec.task_template.container_spec for spec in stack.services.values()]
    used_secrets = {secret.secret_name for container in containers for secret in container.secrets}
    used_secrets.update(*map(password_secrets, stack.services.values()))
    secrets = await _named(cluster, "secrets", used_secrets | {spec.name for spec in stack.secrets})
    same_secrets = set()
    for secret in stack.secrets:
        if secret.name in secrets:
            response = await cluster("get_secret", reference=secrets[secret.name].id, data=secret.data)
            if response.has_same_data:
                same_secrets.add(secret.name)

    used_configs = {config.config_name for container in containers for config in container.configs}
    configs = await _named(cluster, "configs", used_configs | {spec.name for spec in stack.configs})
    for config in stack.configs:
        if config.name in configs:
            # A list has no data.
            configs[config.name] = (await cluster("get_config", reference=configs[config.name].id)).config

    users = [s for s in (*services.values(), *others) if versions_of(s.spec).keys() & payloads.keys()]
    latest = {payload.id for payload in (*secrets.values(), *configs.values())}
    earlier = {
        version_id: payloads[key]
        for user in users
        for key, version_id in versions_of(user.spec).items()
        if key in payloads and version_id not in latest
    }

    stored: dict[str, Mapping[str, pb.Secret | pb.Config]] = {"secret": secrets, "config": configs}
    sharing_stacks = {
        (kind, name): sharing_stack(
            stored[kind][name].spec, stack.name, others, is_named=(kind, name) in stack.named_payloads
        )
        for kind, name in payloads
        if name in stored[kind]
    }
    return State(
        sharing_stacks={key: other_stack for key, other_stack in sharing_stacks.items() if other_stack},
        failed=await _failed(cluster, stack, services),
        ended=await _ended(cluster, stack, users),
        users=users,
        same_versions={
            version_id
            for version_id, spec in earlier.items()
            if await _has_content(cluster, version_id, spec)
        },
        services=services,
        networks=_by_name((await cluster("list_networks")).networks),
        secrets=secrets,
        configs=configs,
        same_secrets=same_secrets,
        cluster=(await cluster("get_cluster")).cluster,
        other_services=others if may_conflict else (),
        nodes=nodes,
    )


async def read_service_state(cluster: Cluster, current: pb.Service, spec: pb.ServiceSpec) -> State:
    """Reads the state that one service's update needs, without secrets and configs. Raises SwarmletError."""
    others = (await cluster("list_services")).services if _may_conflict(spec, current) else ()
    return State(
        services={current.spec.name: current},
        networks=_by_name((await cluster("list_networks")).networks),
        secrets={},
        configs={},
        same_secrets=set(),
        cluster=(await cluster("get_cluster")).cluster,
        other_services=[service for service in others if service.id != current.id],
        nodes=(await cluster("list_nodes")).nodes,
    )


def payloads_of(stack: Stack) -> dict[tuple[str, str], pb.SecretSpec | pb.ConfigSpec]:
    """The stack's own secrets and configs, by kind and name."""
    return {
        **{("secret", spec.name): spec for spec in stack.secrets},
        **{("config", spec.name): spec for spec in stack.configs},
    }


async def _failed(cluster: Cluster, stack: Stack, services: Mapping[str, pb.Service]) -> set[str]:
    """Returns the names of the services that must complete, but have failed permanently."""
    names = {spec.name for key, spec in stack.services.items() if key in stack.completing}
    tasks: dict[str, list[pb.Task]] = {services[name].id: [] for name in sorted(names & services.keys())}
    if tasks:
        for task in (await cluster("list_tasks", filters=[pb.Filter(key="service", values=tasks)])).tasks:
            tasks[task.service_id].append(task)
    return {name for name, s in services.items() if s.id in tasks and has_failed_permanently(s, tasks[s.id])}


async def _ended(cluster: Cluster, stack: Stack, users: Iterable[pb.Service]) -> set[str]:
    """Returns the ids of the users that the stack leaves out, and that run no task unless they change."""
    planned = {spec.name for spec in stack.services.values()}
    others = {user.id: user for user in users if user.spec.name not in planned}
    if not others:
        return set()
    tasks = (await cluster("list_tasks", filters=[pb.Filter(key="service", values=others)])).tasks
    started = {t.service_id for t in tasks if not t.one_off and t.desired_state != pb.TASK_STATE_REMOVE}
    return {service_id for service_id in started if has_exited(others[service_id], tasks)}


async def _has_content(cluster: Cluster, version_id: str, spec: pb.SecretSpec | pb.ConfigSpec) -> bool:
    """Whether the stored version of a secret or config has the spec's data and template driver."""
    if isinstance(spec, pb.SecretSpec):
        response = await cluster("get_secret", reference=version_id, data=spec.data)
        return bool(response.has_same_data and response.secret.spec.templating == spec.templating)
    stored = (await cluster("get_config", reference=version_id)).config.spec
    return (stored.data, stored.templating) == (spec.data, spec.templating)


def _may_conflict(spec: pb.ServiceSpec, current: pb.Service | None) -> bool:
    """Whether the service is new or changes its ports or routes, and so may conflict with others."""
    return current is None or (
        bool(spec.endpoint_spec.ports or spec.endpoint_spec.routes)
        and current.spec.endpoint_spec != spec.endpoint_spec
    )


async def _named(cluster: Cluster, kind: str, names: Set[str]) -> dict[str, Any]:
    """Fetches the secrets or configs with these names. Lists once, since each request scans them all."""
    if not names:
        return {}
    all_payloads = getattr(await cluster(f"list_{kind}"), kind)
    return _by_name(payload for payload in all_payloads if payload.spec.name in names)


def _by_name(objects: Iterable[Any]) -> dict[str, Any]:
    return {resource.spec.name: resource for resource in objects}
