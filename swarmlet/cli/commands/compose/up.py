"""`compose up`: translates the project into a stack, and deploys that."""

import math
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import click

from swarmlet.api import pb
from swarmlet.api.jobs import schedule_of
from swarmlet.api.taskstate import has_run
from swarmlet.cli.commands.compose.commits import check_commit
from swarmlet.cli.commands.compose.ignored_override import check_ignored_override
from swarmlet.cli.commands.compose.mount_checks import FolderChecks, with_paths
from swarmlet.cli.commands.compose.other_checkouts import other_checkouts
from swarmlet.cli.commands.compose.owners import ask_for_owners, warn_of_unowned
from swarmlet.cli.commands.compose.project import warnings_of
from swarmlet.cli.commands.compose.unset_variables import LostVariables, lost_variables, set_variables
from swarmlet.cli.commands.stack.deploy import carry_out, plan_stack
from swarmlet.cli.output.tasks import ingress_ports
from swarmlet.cli.wait.result import CommandResult
from swarmlet.client import attention
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.losses import Warnings
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import stack_filter, warn
from swarmlet.client.stack_client import cluster_of, result_of
from swarmlet.client.terminal import one_line
from swarmlet.client.work import CommandRecord
from swarmlet.compose.convert import Stack
from swarmlet.compose.up.loading.reader import Application
from swarmlet.compose.up.swarm.deployed import Deployed, find_deployed
from swarmlet.compose.up.sync.stale_files import stale_file_notices
from swarmlet.compose.up.translation import Translation, translate, with_builds
from swarmlet.rules.commands.notices import Notice
from swarmlet.rules.routes.spec import password_secrets
from swarmlet.rules.tasks.slot_tasks import group_slots
from swarmlet.rules.tasks.task_changes import has_exited, has_failed_permanently, task_changes
from swarmlet.stack.plan import DeploymentPlan, ServiceChange
from swarmlet.stack.references import versions_of
from swarmlet.stack.restarts import plan_restarts
from swarmlet.stack.volume_groups import plan_claims
from swarmlet.stack.volume_nodes import VolumeNodes

RESOLUTIONS = {"always": "always", "missing": "changed", "never": "never"}
"""For each --pull, the value of --resolve-image."""


@attention.block()
def deploy_project(
    options: GlobalOptions,
    application: Application,
    keys: Sequence[str],
    up_flags: Mapping[str, Any],
    result: CommandResult,
) -> None:
    """Deploys the Compose project as a stack.

    `keys` are the services that the user has named, `up_flags` the flags. Raises SwarmletError and CliError.
    """
    origin, selected = application.origin, application.project.section("services")
    names = [source.name for source in origin.sources]
    click.echo(one_line(f"Reading {', '.join(names)}"), err=True)
    if origin.implicit_override:
        remedy = f'If it is for development, use "-f {names[0]}". Otherwise name both files with -f'
        attention.add([Notice(f"{names[1]} is deployed too", remedy, is_destructive=True)])
    try:
        application.project.findings.check()
        if not selected:
            raise CliError("no service selected: the files have none, or only some with profiles (--profile)")
        _scale(selected, up_flags["scale"])
        client = options.connect()
        record = CommandRecord.on_stack(client, origin.name, is_partial=bool(keys))
        services, volumes, nodes, deployed = read_swarm(client, origin.name)
        changing = keys if keys and up_flags["no_deps"] else [*selected]
        translated = partial(
            translate,
            application,
            deployed,
            removes_untracked=up_flags["remove_untracked"],
            built=() if up_flags["no_build"] else changing,
        )
        translation = translated()
        if translation.proposal and not (services or up_flags["dry_run"]) and Warnings().can_ask:
            ask_for_owners(application, translation.proposal)
            translation = translated()
    finally:
        attention.warn(warnings_of(application.project))
    asks = not up_flags["dry_run"]
    stack = replace(translation.stack, resolutions={}) if up_flags["pull"] else translation.stack
    stack = with_only(stack, keys) if keys and up_flags["no_deps"] else stack
    check_ignored_override(client, origin, stack, services)
    lost = lost_variables(client, application, stack.services, services)
    _refuse_emptied(lost)
    attention.add([*translation.checkout_notices, *translation.notices_of(stack.services)])
    warn_of_unowned(application, translation.proposal)
    translation.check_volumes(stack.services)
    folder_checks = FolderChecks(client, translation, stack.services)
    folder_checks.refuse()
    stack = with_builds(stack, application, stack.services)
    if translation.ignored:
        warn([f"Ignoring options that have no meaning on several hosts: {', '.join(translation.ignored)}"])
    if not services and origin.is_named_after_folder:
        attention.add(other_checkouts(client, origin, stack))
    prune = up_flags["remove_orphans"] or origin.is_set("COMPOSE_REMOVE_ORPHANS")
    if not prune and not origin.is_set("COMPOSE_IGNORE_ORPHANS"):
        _note_orphans(stack, services)
    flags = {
        "prune": prune,
        "resolve_image": RESOLUTIONS[up_flags["pull"] or "missing"],
        "detach": up_flags["detach"] and not up_flags["wait"],
    }
    stack = replace(
        stack,
        is_project=True,
        with_profiles={key for key, service in selected.items() if service.get("profiles")},
        commit=check_commit(client, origin, is_partial=bool(keys), asks=asks),
        set_variables=set_variables(application),
        overridden_name=origin.overridden_name,
    )
    plan, state = plan_stack(client, stack, {**up_flags, **flags})
    _confirm_defaults(lost, plan, asks=asks)
    # The plan's specs have the platforms of their images.
    networks = [*state.networks.values(), *(pb.Network(id=spec.name, spec=spec) for spec in plan.networks)]
    claims = plan_claims(
        [change.spec for change in plan.services],
        volumes,
        VolumeNodes(
            with_paths(client, nodes, stack.services.values()), lambda: client.find(pb.Task), networks
        ),
        deployed=[service.spec for service in services],
    )
    forced = (keys or selected) if up_flags["force_recreate"] else ()
    plan = result_of(plan_restarts(cluster_of(client), plan, state, forced))
    _run_again(plan, client.find(pb.Task, stack_filter(origin.name)), nodes, forced)
    for line in news(plan, translation.mounts, is_complete=up_flags["dry_run"]):
        click.echo(one_line(line), err=bool(up_flags["template"]))
    with record:
        carry_out(client, plan, state, {**up_flags, **flags}, claims.items(), work=record, result=result)
    warn_of_stale_files(client, list(stack.services.values()), translation)
    folder_checks.fail_if_held_back()


def _scale(services: Mapping[str, Any], flags: Sequence[str]) -> None:
    """Applies --scale SERVICE=NUM to the service definitions. Raises CliError."""
    for key, _, count in (text.partition("=") for text in flags):
        if key not in services or not count.isdecimal():
            raise CliError(f"--scale takes SERVICE=NUM, with one of {', '.join(services)}")
        services[key].pop("scale", None)
        services[key]["deploy"] = {**services[key].get("deploy", {}), "replicas": int(count)}


def _note_orphans(stack: Stack, deployed: Sequence[pb.Service]) -> None:
    """Warns of deployed services that the project's files no longer define."""
    defined_names = {*stack.inactive, *(spec.name for spec in stack.services.values())}
    if orphans := sorted({service.spec.name for service in deployed} - defined_names):
        text = f"Found orphan services ({', '.join(orphans)}) for this project"
        attention.add([Notice(text, "--remove-orphans removes them")])


def _refuse_emptied(lost: LostVariables) -> None:
    """Raises CliError if a variable that has a deployed value would become empty."""
    if lost.emptied:
        raise CliError(
            f"the deployed services have values for {', '.join(lost.emptied)}, which would be emptied. Bring "
            f'the .env file that the project was deployed with, or write "{lost.emptied[0]}=" there for an '
            "empty value. Nothing was changed"
        )


def _confirm_defaults(lost: LostVariables, plan: DeploymentPlan, *, asks: bool) -> None:
    """Asks before the files' defaults replace deployed variable values. Raises CliError if declined."""
    changes = (change for change in plan.services if change.is_changed)
    if names := sorted({name for change in changes for name in lost.defaulted.get(change.key, ())}):
        text = f"the deployed services have values for {', '.join(names)}, which the files' defaults replace"
        remedy = 'To keep them, set them as before, such as in .env, and run "swarmlet compose up" again'
        Warnings().confirm(Notice(text, remedy), asks=asks)


def warn_of_stale_files(client: Client, specs: Sequence[pb.ServiceSpec], translation: Translation) -> None:
    """Warns of project files that nodes did not update, as reported for these services' folders."""
    attention.add(stale_file_notices(specs, client.find(pb.Node), translation.databases))


class Swarm(NamedTuple):
    """The cluster state on which the translation of a Compose project depends."""

    services: Sequence[pb.Service]
    """The project's deployed services."""
    volumes: Sequence[pb.Volume]
    nodes: Sequence[pb.Node]
    deployed: Deployed


def read_swarm(client: Client, name: str) -> Swarm:
    """Reads the cluster state that the translation of the project `name` depends on."""
    services = client.find(pb.Service, stack_filter(name))
    volumes = client.read(client.control.ListVolumes, pb.ListVolumesRequest()).volumes
    configs, nodes = client.find(pb.Config, stack_filter(name)), client.find(pb.Node)
    deployed = find_deployed(
        services, configs, volumes, nodes, lambda config: client.get(pb.Config, config).spec.data
    )
    return Swarm(services, volumes, nodes, deployed)


def news(plan: DeploymentPlan, mounts: Sequence[str], *, is_complete: bool = False) -> Iterator[str]:
    """Yields a line for each restart and each changed mount or port, or for all with `is_complete`."""

    def at(spec: pb.ServiceSpec, target: str) -> list[object]:
        """Returns the spec's configs and mounts at this target path."""
        container = spec.task_template.container_spec
        files = (config for config in container.configs if config.file.name == target)
        return [*files, *(mount for mount in container.mounts if mount.target == target)]

    for change in plan.services:
        before = pb.ServiceSpec() if is_complete or change.current is None else change.current.spec
        old, spec = before.task_template.container_spec, change.requested
        targets = {*(mount.target for mount in old.mounts), *(config.file.name for config in old.configs)}
        same = [f" {target}: " for target in targets if at(before, target) == at(spec, target)]
        for line in (description for description in mounts if description.startswith(f"{change.key}: ")):
            if not any(text in line for text in same):
                yield f"Mount of {line}"
        if change.restarted_after:
            yield f"Restart of {change.key}, after {', '.join(change.restarted_after)} (restart: true)"
        ports = ingress_ports(spec.endpoint_spec.ports)
        if ports and ports != ingress_ports(before.endpoint_spec.ports):
            yield f"Ports of {change.key}, open on every node: {ports.replace(':0->', ':any->')}"


def _run_again(
    plan: DeploymentPlan, tasks: Sequence[pb.Task], nodes: Sequence[pb.Node], forced: Container[str]
) -> None:
    """Forces an update of `forced` and crashed services, and of completed ones that predate a dependency.

    Task ages decide, so that the next deployment finishes one that was interrupted between the two.
    """
    # While a task may return from a network partition, its waiting replacement is no reason to run anything.
    awaited = {task.service_name for task in tasks if task.may_return}
    counted = (task for task in tasks if has_run(task) or task.service_name not in awaited)
    current = (slot.last for slot in group_slots(counted))
    by_age = sorted(current, key=lambda task: task.created_at.ToNanoseconds())
    newest = {task.service_name: task for task in by_age}
    changes, started = {change.key: change for change in plan.services}, dict[str, float]()
    for change in map(changes.__getitem__, plan.stack.services):
        task = newest.get(change.spec.name, pb.Task())
        started[change.key] = task.created_at.ToNanoseconds()
        is_over = task.status.state == pb.TASK_STATE_COMPLETE
        is_stale = is_over and any(started.get(need, 0) > started[change.key] for need in change.needs)
        has_crashed = (
            change.current is not None
            and not change.starts_rollout
            and has_failed_permanently(change.current, tasks)
            and has_exited(change.current, tasks)
        )
        if (is_stale or has_crashed or change.key in forced) and not schedule_of(change.spec.mode):
            change.spec.task_template.force_update += 1
        if change.is_changed and _starts_tasks(change, tasks, nodes):
            started[change.key] = math.inf


def _starts_tasks(change: ServiceChange, tasks: Sequence[pb.Task], nodes: Sequence[pb.Node]) -> bool:
    """Whether the change gives its service a new task."""
    if change.current is None:
        return True
    service_tasks = [task for task in tasks if task.service_id == change.current.id]
    nodes_by_id = {node.id: node for node in nodes}
    predicted = task_changes(change.current.spec, change.requested, service_tasks, nodes_by_id)
    return bool(predicted.replaced or predicted.created)


def with_only(stack: Stack, keys: Container[str]) -> Stack:
    """Returns the stack reduced to these services and their secrets and configs."""
    services = {key: spec for key, spec in stack.services.items() if key in keys}
    used = {name for spec in services.values() for _, name in versions_of(spec)}
    used.update(*map(password_secrets, services.values()))
    return replace(
        stack,
        services=services,
        needs={key: [need for need in stack.needs[key] if need in services] for key in services},
        left_out_needs={key: [need for need in stack.needs[key] if need not in services] for key in services},
        secrets=[spec for spec in stack.secrets if spec.name in used],
        configs=[spec for spec in stack.configs if spec.name in used],
        inactive={*stack.inactive, *(spec.name for key, spec in stack.services.items() if key not in keys)},
    )
