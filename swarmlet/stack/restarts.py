"""`restart: true` below `depends_on`: which services of a project are restarted with others.

As in Docker Compose, a deployment restarts the direct dependents of a service whose tasks it replaces, and
`compose restart` all that depend on the named services. A task that fails or moves restarts nothing.

The new revision of a service records the dependents that are to follow it. So a deployment that ends
between the two is completed by the next, and no other difference in age restarts anything.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import replace

from swarmlet.api import pb
from swarmlet.compose import RESTART_WITH_LABEL
from swarmlet.rules.services.revision import revision_digest
from swarmlet.rules.tasks.task_changes import task_changes
from swarmlet.stack.history import ServiceHistory, read_histories
from swarmlet.stack.plan import DeploymentPlan, ServiceChange
from swarmlet.stack.state import Cluster, State


def restarted_with(spec: pb.ServiceSpec) -> set[str]:
    """The names of the services that this one is restarted with."""
    return set(spec.labels.get(RESTART_WITH_LABEL, "").split(",")) - {""}


def with_dependents(names: Iterable[str], dependencies: Mapping[str, Iterable[str]]) -> set[str]:
    """The names, and those of all services that are restarted with them, directly or not."""
    restarted_names = set(names)
    while (
        more := {name for name, others in dependencies.items() if restarted_names.intersection(others)}
        - restarted_names
    ):
        restarted_names |= more
    return restarted_names


async def plan_restarts(
    cluster: Cluster, plan: DeploymentPlan, state: State, forced: Container[str]
) -> DeploymentPlan:
    """Returns the plan with the restarts of dependents. Call it once the images are pinned.

    `forced` are the keys of services whose tasks the caller replaces anyway. Raises SwarmletError.
    """
    planned = {change.spec.name: change for change in plan.services}
    removed = {service.spec.name for service in plan.removed}
    existing = {name: service for name, service in state.services.items() if name not in removed}
    dependencies = {
        name: restarted_with(planned.get(name, service).spec) & existing.keys() & planned.keys()
        for name, service in existing.items()
    }
    if not any(dependencies.values()):
        return plan
    replaced = {
        name
        for name in set[str]().union(*dependencies.values())
        if planned[name].key in forced or await _replaces_tasks(cluster, planned[name])
    }
    histories = await read_histories(cluster, plan.stack.name)
    warnings = list(plan.warnings)
    for name, others in sorted(dependencies.items()):
        if name not in planned:
            if others & replaced and not existing[name].spec.mode.replicated.stopped_replicas:
                warnings.append(_not_restarted_warning(name, sorted(others & replaced)))
            continue
        causes = [other for other in sorted(others) if other in replaced or _is_due(name, other, histories)]
        if causes and planned[name].key not in forced and not _changes_task_spec(planned[name]):
            planned[name].spec.task_template.force_update += 1
            planned[name] = replace(planned[name], restarted_after=causes)
        for other in others & replaced:
            planned[other] = replace(planned[other], dependents=(*planned[other].dependents, name))
    return replace(plan, services=[*planned.values()], warnings=warnings)


def _changes_task_spec(change: ServiceChange) -> bool:
    """Whether the change gives the service's tasks other settings."""
    assert change.current is not None
    return revision_digest(change.requested) != revision_digest(change.current.spec)


async def _replaces_tasks(cluster: Cluster, change: ServiceChange) -> bool:
    assert change.current is not None
    current, spec = change.current.spec, change.requested
    if _changes_task_spec(change):
        return True
    if spec.task_template.placement == current.task_template.placement:
        return False
    of_service = pb.Filter(key="service", values=[change.current.id])
    tasks = (await cluster("list_tasks", filters=[of_service])).tasks
    nodes = {node.id: node for node in (await cluster("list_nodes")).nodes}
    return bool(task_changes(current, spec, tasks, nodes).replaced)


def _is_due(name: str, dependency: str, histories: Mapping[str, ServiceHistory]) -> bool:
    """Whether a deployment ended before it could restart the service after its dependency."""
    revisions = (entry.revision for entry in histories[dependency].entries)
    times_ns = (
        revision.created_at.ToNanoseconds()
        for revision in revisions
        if name in revision.deployment.dependents
    )
    return max(times_ns, default=0) > histories[name].unchanged_since_ns(revision_digest)


def _not_restarted_warning(name: str, dependencies: Sequence[str]) -> str:
    return (
        f"service {name} is not restarted with {', '.join(dependencies)}, since this command leaves it out: "
        f'"swarmlet service restart {name}" restarts it'
    )
