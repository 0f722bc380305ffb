"""What a rollback of a service or of a stack would store, so that its losses can be shown first."""

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from swarmlet.api import pb
from swarmlet.api.errors import Conflict, FailedPrecondition, NotFound
from swarmlet.api.updatestate import ROLLED_BACK, UNFINISHED, is_rolling_back
from swarmlet.control.changes.revision_changes import changes_between, readable_spec
from swarmlet.control.resources.revisions import with_present_safeguards
from swarmlet.rules.data.data_directories import is_known_database
from swarmlet.rules.data.writers import rollout_configs, second_writer_refusal, stop_first_flags
from swarmlet.rules.services.updates import is_verified, last_good_spec
from swarmlet.rules.tasks.slot_tasks import has_failed, slot_of
from swarmlet.stack.history import (
    Histories,
    PastDeployment,
    ServiceHistory,
    is_by_hand,
    matters,
    past_deployments,
    read_histories,
    repeats,
    truncated_histories,
)
from swarmlet.stack.migrations import is_migration, plan_migration, tasks_of
from swarmlet.stack.plan import DeploymentPlan, is_paused, published
from swarmlet.stack.references import refer_by_id, versions_of
from swarmlet.stack.state import Cluster, State
from swarmlet.stack.stored_specs import plan_specs
from swarmlet.store.lineage import is_same_revision, lineage, number_before, scale_spec_like


def rollback_target(
    service: pb.Service, revisions: Iterable[pb.ServiceRevision], number: int | None
) -> tuple[pb.ServiceSpec | None, list[str]]:
    """Returns the spec that a rollback to `number`, or else to the previous spec, stores; and warnings.

    The spec is None if there is none, or if a rollback is under way. The rollback itself then says so.
    """
    present, name = service.spec, service.spec.name
    if number is None:
        has_earlier = service.HasField("previous_spec") and not is_rolling_back(service)
        earlier = service.previous_spec if has_earlier else None
    else:
        earlier = next((revision.spec for revision in revisions if revision.number == number), None)
    if earlier is None:
        return None, []
    spec = with_present_safeguards(earlier, present)
    notes = []
    if stop_first_kinds := [
        kind
        for kind, config in rollout_configs(spec).items()
        if config.order != pb.UPDATE_ORDER_START_FIRST == rollout_configs(earlier)[kind].order
    ]:
        notes.append(
            f"service {name} keeps {stop_first_flags(stop_first_kinds)}, because it writes to a bind mount"
        )
    has_one = {version.HasField("disruption_budget") for version in (spec, earlier)}
    if spec.disruption_budget != earlier.disruption_budget or len(has_one) > 1:
        notes.append(f"service {name} keeps its present --max-unavailable")
    if number is not None:
        scale_spec_like(spec, present)
    elif is_same_revision(spec, present):
        before, after = (version.mode.replicated.replicas for version in (present, spec))
        does = "changes nothing" if before == after else f"only undoes the scaling, from {before} to {after}"
        return spec, [
            f'this rollback of {name} {does}. "swarmlet service history {name}" lists earlier versions, and '
            f'"swarmlet service rollback --to N {name}" goes back to one'
            + (". The backup settings stay" if spec.backup != earlier.backup else ""),
            *notes,
        ]
    if spec.backup != earlier.backup:
        notes.append(f"service {name} keeps its present backup settings")
    elif spec.backup != present.backup:
        notes.append(f"service {name} loses its present backup settings, which need a named volume")
    if number is None and service.update_status.state in ROLLED_BACK:
        notes.append(
            f'the last change of {name} was a rollback, which this one undoes. "swarmlet service history '
            f'{name}" lists earlier versions'
        )
    return spec, notes


async def plan_rollback(
    cluster: Cluster, stack: str, steps: int, *, force: bool, failed: pb.Deployment | None = None
) -> tuple[DeploymentPlan, State]:
    """Plans to undo the last `steps` deployments; the plan's warnings say what stays. Raises SwarmletError.

    A rollback is no deployment, so running it again only completes it. `force` also undoes later changes.
    `failed` is a deployment that undoes itself. It has to be the last one, and leaves its updated databases.
    """
    histories = await read_histories(cluster, stack)
    deployments = past_deployments(stack, histories)
    if failed is not None and not (deployments and repeats(failed, deployments[-1][0][1].deployment)):
        raise FailedPrecondition(f'it is not the last deployment in "swarmlet stack history {stack}"')
    if not 0 < steps <= len(deployments):
        raise FailedPrecondition(
            f"cannot undo {steps} of the {len(deployments)} recorded deployments of stack {stack}. Those by "
            'Docker\'s client or an older version are undone with "swarmlet service rollback SERVICE"'
        )
    if truncated := truncated_histories(stack, histories, deployments[-steps]):
        raise FailedPrecondition(
            f"cannot tell which deployment to undo: the history of {', '.join(truncated)} does not go back "
            'far enough. Deploy the earlier files, or use "swarmlet service rollback --to N SERVICE"'
        )
    undone = [pair for deployment in deployments[-steps:] for pair in deployment]
    removed = sorted(
        {name for _, revision in undone for name in revision.deployment.removed} - histories.keys()
    )
    notes = [f"service {name} was removed, and does not come back: deploy its files" for name in removed]
    networks = {
        ("network", network.spec.name): network.id for network in (await cluster("list_networks")).networks
    }
    first_revisions = dict(reversed(undone))
    of_services = pb.Filter(key="service", values=[histories[name].service.id for name in first_revisions])
    tasks = (await cluster("list_tasks", filters=[of_services])).tasks
    migrations = {
        name
        for name, revision in first_revisions.items()
        if is_migration(histories[name], _number_to_restore(histories[name], revision), tasks)
    }
    dependents = {
        n for name, revision in undone if name not in migrations for n in revision.deployment.dependents
    }
    specs, numbers, problems, added = [], {}, [], []
    is_stopping = False
    for name, first_undone in first_revisions.items():
        number = _number_to_restore(histories[name], first_undone)
        if first_undone.last_good_number and name not in migrations:
            notes.append(
                f"service {name} skips revision {first_undone.number - 1}, whose update had not completed"
            )
        service, entries = histories[name].service, histories[name].entries
        target = next((entry.revision for entry in entries if entry.revision.number == number), None)
        if not number:
            notes.append(added_note(name))
            added.append(service.spec)
        if name in migrations:
            stopped, note = plan_migration(service, tasks)
            notes.append(note)
            if stopped is not None:
                specs.append(stopped)
                is_stopping = True
        elif not number:
            continue
        elif failed is not None and _is_updated_database(histories[name], number, tasks):
            notes.append(
                f"database {name} keeps its new version, since the earlier one may not open its files now. "
                f'If it can, "swarmlet service rollback --to {number} {name}" goes back'
            )
        elif target is None or target.obstacle:
            obstacle = "it is no longer in the history" if target is None else target.obstacle
            problems.append(f"service {name} cannot go back to revision {number}: {obstacle}")
        else:
            earlier = pb.ServiceRevision(number=number, spec=readable_spec(target))
            spec, target_notes = rollback_target(service, [earlier], number)
            assert spec is not None
            refer_by_id(spec, {**networks, **versions_of(spec)})
            notes += target_notes
            differences = changes_between(entries[-1].revision, target)
            # Undoing the restart of a dependent restarts it again, after its dependency has gone back.
            is_changed = matters(differences) or (differences and name in dependents)
            specs.append(spec if is_changed else service.spec)
            if specs[-1] is not spec:
                if is_paused(service):
                    # Only its spec has gone back. Asking for that revision again resumes the rollback.
                    numbers[name] = entries[-1].revision.number
                continue
            numbers[name] = number
            problems += _missing_services(stack, histories, target, spec, removed)
            if target.spec.mode.replicated.replicas == 1 and second_writer_refusal(spec, service.spec):
                problems.append(
                    f"service {name} was the single writer of its data, and a rollback keeps the replicas: "
                    f'first run "swarmlet service scale {name}=1"'
                )
            if service.spec.pre_start.steps:
                notes.append(f"what the pre_start steps of service {name} did to data stays")
            in_effect = {r.number for r in lineage(histories[name].revisions) if r.number > number}
            later = [e.summary for e in entries if e.revision.number in in_effect and is_by_hand(e)]
            changed = f"{name} was changed since ({'; '.join(later)})"
            if later and force:
                notes.append(f"{changed}, and the rollback undoes that too")
            elif later:
                problems.append(f"{changed}: --force undoes that too")
    if problems:
        raise FailedPrecondition("\n".join([*problems, "Nothing was changed"]))
    when = f"the deployment of {undone[0][1].created_at.ToDatetime():%Y-%m-%d %H:%M:%S} UTC"
    if not specs and failed is None:
        raise FailedPrecondition("\n".join([*notes, f"{when} changed no service that can be rolled back"]))
    further = _further_back_hint(histories, deployments, steps)
    head = (
        f"Going back to before {when}"
        if numbers or is_stopping
        else f"Already back to before {when}{further}"
    )
    try:
        plan, state = await plan_specs(cluster, stack, histories, specs, revisions=numbers)
    except FailedPrecondition as error:
        raise FailedPrecondition("\n".join([str(error), *_taken_ports(added, specs)])) from None
    return replace(plan, warnings=[head, *notes]), state


def added_note(name: str) -> str:
    return f'service {name} was added, and stays: "swarmlet service rm {name}" removes it'


def has_release(plan: DeploymentPlan) -> bool:
    """Whether the plan brings or resumes a change that a rollback undoes.

    Scaling, restarts and services that are created again count as a part of the deployment before them,
    which they must not undo.
    """
    for change in (*plan.services, *plan.other_users):
        if change.current is None:
            continue
        requested, is_unfinished = change.requested, change.current.update_status.state in UNFINISHED
        requested.task_template.container_spec.ClearField("pull_auth")
        before = last_good_spec(change.current) if is_unfinished else change.current.spec
        if matters(changes_between(pb.ServiceRevision(spec=before), pb.ServiceRevision(spec=requested))):
            return True
    return False


async def dismiss_failures(cluster: Cluster, plan: DeploymentPlan) -> None:
    """Ends the warnings about services that had gone back by themselves before the stack's rollback."""
    for change in plan.services:
        with suppress(Conflict, NotFound):
            service = (await cluster("get_service", reference=change.spec.name)).service
            status = service.update_status
            if status.failure and status.state == pb.UPDATE_STATE_ROLLBACK_COMPLETED:
                await cluster(
                    "update_service", service_id=service.id, version=service.version.index, spec=service.spec
                )


def _is_updated_database(history: ServiceHistory, number: int, tasks: Sequence[pb.Task]) -> bool:
    """Whether the service is a database whose files the server of revision `number` may no longer open.

    That takes a new server that has started without a failure, and may be converting them.
    """
    service = history.service
    earlier = next((revision for revision in history.revisions if revision.number == number), None)
    new_tasks = tasks_of(service, service.spec, tasks)
    if earlier is not None and not _may_convert_files(earlier.spec, service.spec, new_tasks):
        return False
    is_in_effect = any(revision.number > number for revision in history.deployments)
    started_slots = {slot_of(task) for task in new_tasks if task.status.state >= pb.TASK_STATE_STARTING}
    working_slots = started_slots - set(map(slot_of, filter(has_failed, new_tasks)))
    return is_known_database(service.spec) and is_in_effect and (is_verified(service) or bool(working_slots))


def _may_convert_files(before: pb.ServiceSpec, after: pb.ServiceSpec, new_tasks: Iterable[pb.Task]) -> bool:
    """Whether the service has files that outlive its tasks, and the change brings another image or mount."""
    old, new = before.task_template.container_spec, after.task_template.container_spec
    old_mounts, new_mounts = (
        [mount for mount in container.mounts if mount.source and not mount.read_only]
        for container in (old, new)
    )
    has_files = bool(new_mounts) or any(task.unnamed_volumes for task in new_tasks)
    return has_files and (old.image, old_mounts) != (new.image, new_mounts)


def _taken_ports(added: Iterable[pb.ServiceSpec], specs: Iterable[pb.ServiceSpec]) -> Iterator[str]:
    """Yields the remedy for each added service that has a port or route which the rollback's `specs` need."""
    needed = {port for spec in specs for port in published(spec)}
    for spec in added:
        if needed.intersection(published(spec)):
            yield (
                f"service {spec.name} was added by the deployment, and a rollback removes no service: run "
                f'"swarmlet service rm {spec.name}", and then this command again'
            )


def _number_to_restore(history: ServiceHistory, first_undone: pb.ServiceRevision) -> int:
    """Returns the number of the revision before the undone one, unless a rollback has gone further back."""
    number = number_before(first_undone)
    if any(revision.number >= first_undone.number for revision in history.deployments):
        return number
    # Both lineages leave out rollbacks, whose own numbers say nothing about the age of their specs.
    target = next(lineage([revision for revision in history.revisions if revision.number <= number]), None)
    reached = next((r.number for r in lineage(history.revisions) if r.number < first_undone.number), number)
    return reached if target is not None and reached < target.number else number


def _further_back_hint(histories: Histories, deployments: Sequence[PastDeployment], steps: int) -> str:
    """Names the next number of steps that reaches a deployment which is still in effect; empty if none."""
    for more_steps in range(steps + 1, len(deployments) + 1):
        if any(revision in histories[name].deployments for name, revision in deployments[-more_steps]):
            return f": --steps {more_steps} goes further back"
    return ""


def _missing_services(
    stack: str, histories: Histories, target: pb.ServiceRevision, spec: pb.ServiceSpec, removed: Iterable[str]
) -> Iterator[str]:
    """Yields an error for each removed service that the rollback's `spec` needs and the current one does not.

    A service needs those that it depends on, and those that its variables or its command name as a host.
    """
    history = histories[spec.name]
    needs_then, needs_now = history.role_at(target.number).needs, history.role.needs
    attachments = (n for other in histories.values() for n in other.service.spec.task_template.networks)
    aliases = {alias for attachment in attachments for alias in attachment.aliases}
    for name in removed:
        key = name.removeprefix(f"{stack}_")
        was_needed = key in needs_then or _names_host(spec, key, name)
        is_needed = key in needs_now or _names_host(history.service.spec, key, name)
        if was_needed and not is_needed and key not in aliases:
            command = "compose up" if history.is_of_project else "stack deploy"
            yield (
                f"service {spec.name} would need {name}, which was removed and does not come back: check out "
                f'the earlier files, and run "swarmlet {command}". To go back without {name}, run '
                f'"swarmlet service rollback --to {target.number} {spec.name}"'
            )


def _names_host(spec: pb.ServiceSpec, *names: str) -> bool:
    """Whether the spec's environment or command uses one of the names as a host name."""
    container = spec.task_template.container_spec
    texts = [*(entry.partition("=")[2] for entry in container.env), *container.command, *container.args]
    # Neither the scheme of a URL nor a part of a path, as in redis://cache/redis.
    host = re.compile(rf"(?:^|(?<=//)|(?<=[\s=@,;]))(?:{'|'.join(map(re.escape, names))})(?![\w.-]|://)")
    return any(map(host.search, texts))
