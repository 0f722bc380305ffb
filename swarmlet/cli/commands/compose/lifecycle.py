"""`compose stop`, `start`, `restart`, `pull` and `down`: work on the services as they are deployed."""

import re
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.api.defaults import STOP_GRACE_PERIOD_NS
from swarmlet.api.errors import SwarmletError
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.modes import is_job
from swarmlet.api.pushed_images import is_pushed
from swarmlet.cli.commands.compose import project
from swarmlet.cli.commands.compose.commits import check_commit
from swarmlet.cli.commands.compose.edits import bring_files, warn_of_edits
from swarmlet.cli.commands.compose.up import warn_of_stale_files
from swarmlet.cli.commands.stack.deploy import carry_out
from swarmlet.cli.commands.stack.remove import remove_services, remove_stacks
from swarmlet.cli.images.resolve import put_images
from swarmlet.client import attention
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, fail_with, failures_of
from swarmlet.client.losses import ALLOW_FLAG, Warnings, refuse_data_loss
from swarmlet.client.requests import stack_filter, warn
from swarmlet.client.stack_client import cluster_of, result_of
from swarmlet.client.terminal import one_line
from swarmlet.client.work import CommandRecord
from swarmlet.compose.convert import HEALTHY
from swarmlet.compose.up.names import service_name
from swarmlet.compose.up.service import restarting_dependencies
from swarmlet.compose.up.swarm.deployed import untracked_sources
from swarmlet.rules.data.backup_coverage import describe_paths
from swarmlet.rules.data.project_files import folder_names
from swarmlet.rules.data.storage import storages
from swarmlet.rules.data.volumes import describe_volumes, local_mounts, written_volumes
from swarmlet.rules.services.scaling import how_to_stop
from swarmlet.rules.tasks.task_changes import has_exited, has_failed_permanently
from swarmlet.stack.edit import configs_in_use
from swarmlet.stack.history import needed_services, read_histories
from swarmlet.stack.restarts import restarted_with, with_dependents
from swarmlet.stack.stored_specs import plan_specs


@attention.block()
def change_state(
    client: Client,
    verb: str,
    keys: Sequence[str],
    flags: Mapping[str, Any],
    work: CommandRecord | None = None,
    *,
    are_dependencies: bool = False,
) -> None:
    """Stops, starts or restarts the project's services, as `verb` says, in dependency order.

    A dependency that has ended is started again only if it is a server or has failed, and is no migration.
    `are_dependencies`: that also holds for `keys`, which the user has not named.
    """
    name, cluster = project.name(), cluster_of(client)
    histories = result_of(read_histories(cluster, name))
    services = project.services(client, name, keys)
    tasks = client.find(pb.Task, stack_filter(name))
    if not keys:
        services = _without_ended_tools(name, services, tasks, starts=verb != "stop")
        _warn_of_inactive(name, services)
    named = {service.spec.name for service in services if keys}
    if named and verb == "restart" and not flags["no_deps"]:
        services = _with_dependents(project.services(client, name, ()), name, named)
    elif named and verb == "start":
        needs = needed_services(histories, name)
        needed_names = named.union(*(needs.get(service, ()) for service in named))
        services = [
            service for service in project.services(client, name, ()) if service.spec.name in needed_names
        ]
    specs, starting, errors = [], [], []
    for service in services:
        history = histories[service.spec.name]
        spec = deepcopy(history.service.spec)
        mode = spec.mode.replicated
        is_over = not mode.stopped_replicas and has_exited(history.service, tasks)
        has_tasks = any(task.service_id == service.id for task in tasks)
        # A migration is not run again: after a rollback it is newer than the other services.
        is_left_out = is_over if history.runs_once else is_job(spec.mode) and verb != "stop"
        if is_left_out and spec.name not in named:
            continue
        if verb != "stop" and mode.stopped_replicas:
            mode.replicas, mode.stopped_replicas = mode.stopped_replicas, 0
            starting.append(spec)
        elif verb == "restart":
            spec.task_template.force_update += 1
            starting.append(spec)
        elif verb == "start" and spec.mode.HasField("replicated") and not mode.replicas:
            idle = f'service {spec.name} is scaled to 0: use "swarmlet service scale"'
            if spec.name in named:
                errors.append(idle)
            else:
                warn([idle])
        elif verb == "start" and is_over and has_tasks:
            is_requested = not are_dependencies and (not named or spec.name in named)
            has_failed = has_failed_permanently(history.service, tasks)
            if is_requested or (not history.runs_once and (has_failed or _is_server(spec, name))):
                spec.task_template.force_update += 1
                starting.append(spec)
            elif not are_dependencies:
                _warn_of_completed([spec.name])
        elif verb == "stop" and (mode.HasField("autoscale") or not spec.mode.HasField("replicated")):
            errors.append(f"service {spec.name} has no fixed number of replicas. {how_to_stop(spec)}")
            continue
        elif verb == "stop" and mode.replicas:
            mode.replicas, mode.stopped_replicas = 0, mode.replicas
        specs.append(spec)
    _check_timeout(flags, services)
    translation = bring_files(client, services, starting, histories) if verb != "stop" else None
    plan, state = result_of(plan_specs(cluster, name, histories, specs, reverse=verb == "stop"))
    if translation is not None:
        # With new files it is a deployment, which "compose rollback" undoes.
        commit = check_commit(client, project.origin(), is_partial=True)
        plan = replace(plan, stack=replace(plan.stack, commit=commit), is_deployment=True)
    carry_out(client, plan, state, flags, work=work)
    if translation is not None:
        warn_of_stale_files(client, starting, translation)
    fail_with(errors)


def _is_server(spec: pb.ServiceSpec, stack: str) -> bool:
    """Whether the service publishes a port or a route, or the files make another one wait for its health.

    A health check alone proves nothing, because a seed often shares the application's.
    """
    if spec.endpoint_spec.ports or spec.endpoint_spec.routes:
        return True
    try:
        application = project.read(())
    except SwarmletError:
        return False
    return any(
        service_name(stack, key) == spec.name and dependency.get("condition") == HEALTHY
        for service in {**application.inactive, **application.project.section("services")}.values()
        for key, dependency in service.get("depends_on", {}).items()
    )


def _warn_of_completed(names: Iterable[str]) -> None:
    warn([f"Leaving out what has completed: {', '.join(sorted(names))}. Name a service to run it again"])


def _with_dependents(services: Sequence[pb.Service], stack: str, named: Set[str]) -> list[pb.Service]:
    """Returns the named services and those that restart with them. The files override the deployed specs."""
    dependencies: dict[str, Iterable[str]] = {
        service.spec.name: restarted_with(service.spec) for service in services
    }
    with suppress(SwarmletError):
        application = project.read(())
        for key, service in {**application.inactive, **application.project.section("services")}.items():
            dependencies[service_name(stack, key)] = restarting_dependencies(stack, service)
    names = with_dependents(named, dependencies)
    return [service for service in services if service.spec.name in names]


def _without_ended_tools(
    name: str, services: Sequence[pb.Service], tasks: Sequence[pb.Task], *, starts: bool
) -> list[pb.Service]:
    """Leaves out the services that have exited and whose profile is not enabled, such as a database reset.

    Without valid files the profiles are unknown, so it leaves out all services that have completed.
    """
    with_tasks = {task.service_id for task in tasks}
    started = (service for service in services if not service.spec.mode.replicated.stopped_replicas)
    exited_services = [
        service for service in started if service.id in with_tasks and has_exited(service, tasks)
    ]
    try:
        inactive = {service_name(name, key) for key in project.read(()).inactive}
    except SwarmletError:
        inactive = {
            service.spec.name for service in exited_services if not has_failed_permanently(service, tasks)
        }
        if starts and inactive:
            _warn_of_completed(inactive)
    left_out = inactive & {service.spec.name for service in exited_services}
    return [service for service in services if service.spec.name not in left_out]


def _warn_of_inactive(name: str, services: Sequence[pb.Service]) -> None:
    """Warns of the services whose profile is not enabled.

    Docker Compose would skip them. These commands include them, because they also work without the files.
    """
    deployed = {service.spec.name for service in services}
    with suppress(SwarmletError):
        if keys := sorted(key for key in project.read(()).inactive if service_name(name, key) in deployed):
            warn([f"Including services whose profile is not enabled: {', '.join(keys)}"])


def _check_timeout(flags: Mapping[str, Any], services: Sequence[pb.Service]) -> None:
    """Raises CliError if a service's stop grace period is below --timeout, and warns if it is above."""
    timeout = flags.get("timeout")
    if timeout is None:
        return
    seconds = {}
    for service in services:
        container = service.spec.task_template.container_spec
        is_set = container.HasField("stop_grace_period_ns")
        seconds[service.spec.name] = (
            container.stop_grace_period_ns if is_set else STOP_GRACE_PERIOD_NS
        ) / 1e9
    if shorter := ", ".join(f"{name} after {grace:g}s" for name, grace in seconds.items() if grace < timeout):
        raise CliError(
            f"a task keeps the stop_grace_period that it was started with, which kills {shorter}: set "
            f'stop_grace_period: {timeout}s and run "swarmlet compose up", or leave out --timeout'
        )
    if longer := ", ".join(f"{name} {grace:g}s" for name, grace in seconds.items() if grace > timeout):
        warn([f"Tasks get their stop_grace_period to end, not --timeout: {longer}"])


def check_images(client: Client, keys: Sequence[str], *, may_fail: bool) -> None:
    """Raises CliError unless the services have the newest images of their tags.

    With `may_fail`, an unreachable registry is only a warning.
    """
    services = {service.spec.name: service for service in project.services(client, project.name(), keys)}
    warn_of_edits(client, [*services.values()])
    specs = [deepcopy(service.spec) for service in services.values()]
    pinned_images = put_images(
        client, specs, services, {"resolve_image": "always", "with_registry_auth": False}
    )
    problems = []
    for spec in specs:
        image, before = (
            version.task_template.container_spec.image for version in (spec, services[spec.name].spec)
        )
        if image != before:
            problems.append(
                f'service {spec.name} has a newer image: "swarmlet compose up --pull always" deploys {image}'
            )
        elif pinned_images[spec.name].is_unreachable and not (may_fail or is_pushed(before)):
            problems.append(
                f"cannot tell whether service {spec.name} has a newer image: "
                f"{pinned_images[spec.name].reason}"
            )
    fail_with(problems)


def take_down(work: CommandRecord, keys: Sequence[str], flags: Mapping[str, Any]) -> None:
    """Removes the project, or only these services and those that depend on them."""
    client, name, removal = work.client, project.name(), work.spec.removal
    for earlier in (abandoned.spec.removal for abandoned in work.left):
        if not keys or set(keys) == set(earlier.keys):
            removal.MergeFrom(earlier)
    removal.keys[:] = keys
    services = project.services(client, name, () if removal.services else keys)
    if keys and removal.services:
        services = [service for service in services if service.spec.name in removal.services]
    elif keys:
        needs = needed_services(result_of(read_histories(cluster_of(client), name)), name)
        named = {service.spec.name for service in services}
        deployed = project.services(client, name, ())
        services = [
            service for service in deployed if named & {service.spec.name, *needs.get(service.spec.name, ())}
        ]
    elif services:
        _warn_of_inactive(name, services)
    elif not removal.services:
        _warn_of_other_projects(client)
    _check_timeout(flags, services)
    specs = [service.spec for service in services]
    removal.services[:] = sorted({*removal.services, *(spec.name for spec in specs)})
    removal.volumes[:] = sorted({*removal.volumes, *_own_sources(name, specs)})
    project_volumes, foreign = (
        _sources_in_files(client, name) if flags["volumes"] and not keys else (set(), set())
    )
    removal.volumes[:] = sorted({*removal.volumes, *project_volumes})
    to_delete = _own_volumes(client, name, removal) if flags["volumes"] else []
    texts = [
        f"the data in volume {volume.name} on {volume.hostname} would be deleted" for volume in to_delete
    ]
    losses, warnings = [pb.Loss(kind=pb.LOSS_KIND_EMPTY_VOLUME, text=text) for text in texts], Warnings()
    if not warnings.can_ask and not flags["allow_data_loss"]:
        refuse_data_loss(losses, ALLOW_FLAG)
    warnings.announce(losses, is_accepted=flags["allow_data_loss"])
    if keys:
        remove_services(work, name, services, flags["wait_timeout"])
    else:
        _remove_project(work, name, services, flags)

    def remove(volume: pb.Volume) -> None:
        click.echo(f"Removing volume {volume.name} on {volume.hostname}")
        request = pb.RemoveVolumeRequest(name=volume.name, node=volume.node_id, work_id=client.work_id)
        list(client.stream(client.control.RemoveVolume, lambda: request))

    fail_with(failures_of(remove, to_delete))
    tasks = [spec.task_template for spec in specs]
    kept_volumes = {
        source for task in tasks for source in (*written_volumes(task), *folder_names(task.container_spec))
    }
    kept_volumes.update(removal.volumes, foreign)
    if kept_volumes := {
        source for source in kept_volumes if not any(_matches(source, volume.name) for volume in to_delete)
    }:
        click.echo(f'Keeping {describe_volumes(kept_volumes)}: "swarmlet volume rm" removes data')
    if paths := sorted({storage.source for task in tasks for storage in storages(task) if storage.is_path}):
        click.echo(f"Keeping {describe_paths(paths)}")


def _remove_project(
    work: CommandRecord, name: str, services: Sequence[pb.Service], flags: Mapping[str, Any]
) -> None:
    """Removes the project's stack, but keeps files that git does not track, and networks that others use."""
    client, removal = work.client, work.spec.removal
    # Only the services tell which configs are outdated, and a second run may find none of them.
    used = {
        reference.config_id
        for service in services
        for reference in service.spec.task_template.container_spec.configs
    }
    outdated = set(removal.config_ids) - used
    configs = [config for config in client.find(pb.Config, stack_filter(name)) if config.id not in outdated]
    kept_files = untracked_sources(services, configs, lambda config: client.get(pb.Config, config).spec.data)
    kept_ids = {config.id for parts in kept_files.values() for config in parts}
    removal.config_ids[:] = sorted({*outdated, *(config.id for config in configs)} - kept_ids)
    kept_ids |= _keep_used_versions(client, name, services, kept_ids)
    shared = _shared_networks(client, name)
    remove_stacks(client, {name: work}, flags["wait_timeout"], detach=False, kept_ids={*kept_ids, *shared})
    if shared:
        click.echo(f"Keeping network {', '.join(sorted(shared.values()))}, which other services use")
    if kept_files:
        text = f"Keeping the files of {', '.join(sorted(kept_files))}, since git does not track all of them"
        click.echo(one_line(f'{text}: "swarmlet stack rm {name}" removes them'))


def _keep_used_versions(
    client: Client, name: str, services: Sequence[pb.Service], kept_ids: Set[str]
) -> set[str]:
    """Stores the data that services were rolled back to as the latest of these configs; returns the new ids.

    Earlier versions go with the services, so the next `up` would bring back what was rolled back.
    """
    cluster, new_ids = cluster_of(client), set()
    for used in result_of(configs_in_use(cluster, name, services)) if kept_ids else ():
        latest = client.get(pb.Config, used.spec.name) if used.replaced_by else used
        if latest.id in kept_ids and latest.id != used.id:
            fields = {"config_id": latest.id, "version": latest.version.index, "spec": used.spec}
            new_ids.add(result_of(cluster("update_config", from_stack=True, force=True, **fields)).config.id)
    return new_ids


def _shared_networks(client: Client, name: str) -> dict[str, str]:
    """Returns, by id, the names of the project's networks that services outside it use."""
    others = (other.spec for other in client.find(pb.Service) if other.spec.labels.get(STACK_LABEL) != name)
    used = {network.target for spec in others for network in (*spec.task_template.networks, *spec.networks)}
    project_networks = client.find(pb.Network, stack_filter(name))
    return {network.id: network.spec.name for network in project_networks if network.id in used}


def _warn_of_other_projects(client: Client) -> None:
    """Prints the names of the deployed stacks, in case the project's folder was renamed."""
    stacks = {service.spec.labels.get(STACK_LABEL, "") for service in client.find(pb.Service)}
    if others := sorted(stacks - {""}):
        warn(
            [f'Deployed under other names: {", ".join(others)}. "swarmlet compose -p NAME down" removes one']
        )


def _own_sources(name: str, specs: Sequence[pb.ServiceSpec]) -> set[str]:
    """Returns the names of the project's local volumes, except external ones and project folders.

    Docker Compose does not delete those either.
    """
    mounts = [mount for spec in specs for mount in local_mounts(spec.task_template)]
    project_sources = {
        mount.source for mount in mounts if mount.volume_options.labels.get(STACK_LABEL) == name
    }
    return {source for source in project_sources if not source.startswith(f"{name}_dir-")}


def _sources_in_files(client: Client, name: str) -> tuple[set[str], set[str]]:
    """Returns the existing volumes that services mount in the files: the project's, and the doubtful ones.

    If the project's name is overridden, a volume with a `name` may belong to another project of these files.
    """
    try:
        files, is_renamed = project.read(()).project, bool(project.origin().overridden_name)
    except SwarmletError:
        return set(), set()
    mounts = (mount for service in files.section("services").values() for mount in service.get("volumes", ()))
    used = {mount.get("source") for mount in mounts if mount["type"] == "volume"}
    volumes = {key: volume or {} for key, volume in files.section("volumes").items() if key in used}
    sources = {
        volume.get("name") or f"{name}_{key}" for key, volume in volumes.items() if not volume.get("external")
    }
    sources &= {volume.name for volume in client.find(pb.Volume)}
    project_sources = sources & {f"{name}_{key}" for key in volumes} if is_renamed else sources
    return project_sources, sources - project_sources


def _own_volumes(client: Client, name: str, removal: pb.Removal) -> list[pb.Volume]:
    """Returns the removed services' volumes on all nodes, except those that other services mount."""
    if not removal.services:
        raise CliError(
            f'project {name} is not deployed: "swarmlet volume rm" removes the volumes it has left'
        )
    names, project_sources = set(removal.services), set(removal.volumes)
    others = (service.spec for service in client.find(pb.Service) if service.spec.name not in names)
    project_sources -= {mount.source for spec in others for mount in spec.task_template.container_spec.mounts}
    volumes = client.find(pb.Volume)
    return [
        volume
        for volume in volumes
        if volume.unnamed.service in names or any(_matches(source, volume.name) for source in project_sources)
    ]


def _matches(source: str, name: str) -> bool:
    """Whether a mount's source, in which "{{.Task.Slot}}" stands for any number, names this volume."""
    return bool(re.fullmatch(r"\d+".join(map(re.escape, source.split("{{.Task.Slot}}"))), name))
