"""`compose stop`, `start`, `restart`, `pull` and `down`: work on the services as they are deployed."""

from __future__ import annotations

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
from swarmlet.compose.up.names import service_name
from swarmlet.compose.up.service import restarting_dependencies
from swarmlet.compose.up.swarm.deployed import untracked_sources
from swarmlet.rules.data.backup_coverage import describe_paths
from swarmlet.rules.data.project_files import folder_names
from swarmlet.rules.data.storage import storages
from swarmlet.rules.data.volumes import describe_volumes, local_mounts, written_volumes
from swarmlet.rules.services.scaling import how_to_stop
from swarmlet.stack.history import needed_services, plan_specs, read_histories
from swarmlet.stack.restarts import restarted_with, with_dependents


@attention.block()
def change_state(
    client: Client,
    verb: str,
    keys: Sequence[str],
    given: Mapping[str, Any],
    work: CommandRecord | None = None,
) -> None:
    """Carries out "stop", "start" or "restart", in the order of the services' dependencies."""
    name, cluster = project.name(), cluster_of(client)
    histories = result_of(read_histories(cluster, name))
    services = project.services(client, name, keys)
    if not keys:
        _name_inactive(name, services)
    named = {service.spec.name for service in services if keys}
    if named and verb == "restart" and not given["no_deps"]:
        services = _with_dependents(project.services(client, name, ()), name, named)
    specs, starting, left = [], [], []
    for service in services:
        history = histories[service.spec.name]
        spec = deepcopy(history.service.spec)
        mode = spec.mode.replicated
        is_at_work = mode.stopped_replicas or history.service.service_status.running_tasks
        # A migration is not run again: after a rollback it is newer than the other services.
        is_left_out = not is_at_work if history.runs_once else is_job(spec.mode) and verb != "stop"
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
            if keys:
                left.append(idle)
            else:
                warn([idle])
        elif verb == "stop" and (mode.HasField("autoscale") or not spec.mode.HasField("replicated")):
            left.append(f"service {spec.name} has no fixed number of replicas. {how_to_stop(spec)}")
            continue
        elif verb == "stop" and mode.replicas:
            mode.replicas, mode.stopped_replicas = 0, mode.replicas
        specs.append(spec)
    _check_timeout(given, services)
    brought = bring_files(client, services, starting, histories) if verb != "stop" else None
    plan, state = result_of(plan_specs(cluster, name, histories, specs, reverse=verb == "stop"))
    if brought is not None:
        # With new files it is a deployment, which "compose rollback" undoes.
        commit = check_commit(client, project.origin(), is_partial=True)
        plan = replace(plan, stack=replace(plan.stack, commit=commit), is_deployment=True)
    carry_out(client, plan, state, given, work=work)
    if brought is not None:
        warn_of_stale_files(client, starting, brought)
    fail_with(left)


def _with_dependents(every: Sequence[pb.Service], stack: str, named: Set[str]) -> list[pb.Service]:
    """The named services, and those that are restarted with them. Files win over what is deployed."""
    dependencies: dict[str, Iterable[str]] = {each.spec.name: restarted_with(each.spec) for each in every}
    with suppress(SwarmletError):
        application = project.read(())
        for key, service in {**application.inactive, **application.project.section("services")}.items():
            dependencies[service_name(stack, key)] = restarting_dependencies(stack, service)
    names = with_dependents(named, dependencies)
    return [service for service in every if service.spec.name in names]


def _name_inactive(name: str, services: Sequence[pb.Service]) -> None:
    """Says which of the services Docker Compose would leave alone. Commands need no files, so they count."""
    deployed = {service.spec.name for service in services}
    with suppress(SwarmletError):
        if keys := sorted(key for key in project.read(()).inactive if service_name(name, key) in deployed):
            warn([f"Including services whose profile is not enabled: {', '.join(keys)}"])


def _check_timeout(given: Mapping[str, Any], services: Sequence[pb.Service]) -> None:
    """Raises CliError if a task would be killed before --timeout, and says if one may get longer."""
    timeout = given.get("timeout")
    if timeout is None:
        return
    seconds = {}
    for service in services:
        container = service.spec.task_template.container_spec
        is_set = container.HasField("stop_grace_period_ns")
        seconds[service.spec.name] = (
            container.stop_grace_period_ns if is_set else STOP_GRACE_PERIOD_NS
        ) / 1e9
    if shorter := ", ".join(f"{name} after {each:g}s" for name, each in seconds.items() if each < timeout):
        raise CliError(
            f"a task keeps the stop_grace_period that it was started with, which kills {shorter}: set "
            f'stop_grace_period: {timeout}s and run "swarmlet compose up", or leave out --timeout'
        )
    if longer := ", ".join(f"{name} {each:g}s" for name, each in seconds.items() if each > timeout):
        warn([f"Tasks get their stop_grace_period to end, not --timeout: {longer}"])


def check_images(client: Client, keys: Sequence[str], *, may_fail: bool) -> None:
    """Raises CliError unless the services have the newest images of their tags.

    `may_fail`: a registry that cannot be asked is only a warning.
    """
    services = {each.spec.name: each for each in project.services(client, project.name(), keys)}
    warn_of_edits(client, [*services.values()])
    specs = [deepcopy(each.spec) for each in services.values()]
    found = put_images(client, specs, services, {"resolve_image": "always", "with_registry_auth": False})
    problems = []
    for spec in specs:
        image, before = (each.task_template.container_spec.image for each in (spec, services[spec.name].spec))
        if image != before:
            problems.append(
                f'service {spec.name} has a newer image: "swarmlet compose up --pull always" deploys {image}'
            )
        elif found[spec.name].is_unreachable and not (may_fail or is_pushed(before)):
            problems.append(
                f"cannot tell whether service {spec.name} has a newer image: {found[spec.name].reason}"
            )
    fail_with(problems)


def take_down(work: CommandRecord, keys: Sequence[str], given: Mapping[str, Any]) -> None:
    """Removes the project, or only these services and those that depend on them."""
    client, name, removal = work.client, project.name(), work.spec.removal
    for earlier in (each.spec.removal for each in work.left):
        if not keys or set(keys) == set(earlier.keys):
            removal.MergeFrom(earlier)
    removal.keys[:] = keys
    services = project.services(client, name, () if removal.services else keys)
    if keys and removal.services:
        services = [service for service in services if service.spec.name in removal.services]
    elif keys:
        needs = needed_services(result_of(read_histories(cluster_of(client), name)), name)
        named = {service.spec.name for service in services}
        every = project.services(client, name, ())
        services = [s for s in every if named & {s.spec.name, *needs.get(s.spec.name, ())}]
    elif services:
        _name_inactive(name, services)
    elif not removal.services:
        _name_other_projects(client)
    _check_timeout(given, services)
    specs = [service.spec for service in services]
    removal.services[:] = sorted({*removal.services, *(spec.name for spec in specs)})
    removal.volumes[:] = sorted({*removal.volumes, *_own_sources(name, specs)})
    doomed = _own_volumes(client, name, removal) if given["volumes"] else []
    texts = [f"the data in volume {v.name} on {v.hostname} would be deleted" for v in doomed]
    losses, warnings = [pb.Loss(kind=pb.LOSS_KIND_EMPTY_VOLUME, text=text) for text in texts], Warnings()
    if not warnings.can_ask and not given["allow_data_loss"]:
        refuse_data_loss(losses, ALLOW_FLAG)
    warnings.announce(losses, is_accepted=given["allow_data_loss"])
    if keys:
        remove_services(work, name, services, given["wait_timeout"])
    else:
        _remove_project(work, name, services, given)

    def remove(volume: pb.Volume) -> None:
        click.echo(f"Removing volume {volume.name} on {volume.hostname}")
        request = pb.RemoveVolumeRequest(name=volume.name, node=volume.node_id, work_id=client.work_id)
        list(client.stream(client.control.RemoveVolume, lambda: request))

    fail_with(failures_of(remove, doomed))
    tasks = [spec.task_template for spec in specs]
    kept = {each for task in tasks for each in (*written_volumes(task), *folder_names(task.container_spec))}
    kept.update(removal.volumes)
    if kept := {source for source in kept if not any(_matches(source, each.name) for each in doomed)}:
        click.echo(f'Keeping {describe_volumes(kept)}: "swarmlet volume rm" removes data')
    if paths := sorted({each.source for task in tasks for each in storages(task) if each.is_path}):
        click.echo(f"Keeping {describe_paths(paths)}")


def _remove_project(
    work: CommandRecord, name: str, services: Sequence[pb.Service], given: Mapping[str, Any]
) -> None:
    client, removal = work.client, work.spec.removal
    # Only the services tell which configs are outdated, and a second run may find none of them.
    used = {each.config_id for s in services for each in s.spec.task_template.container_spec.configs}
    outdated = set(removal.config_ids) - used
    configs = [each for each in client.find(pb.Config, stack_filter(name)) if each.id not in outdated]
    kept = untracked_sources(services, configs, lambda config: client.get(pb.Config, config).spec.data)
    kept_ids = {config.id for parts in kept.values() for config in parts}
    removal.config_ids[:] = sorted({*outdated, *(config.id for config in configs)} - kept_ids)
    remove_stacks(client, {name: work}, given["wait_timeout"], detach=False, kept_ids=kept_ids)
    if kept:
        text = f"Keeping the files of {', '.join(sorted(kept))}, since git does not track all of them"
        click.echo(one_line(f'{text}: "swarmlet stack rm {name}" removes them'))


def _name_other_projects(client: Client) -> None:
    """A project is named after its folder, which may have been renamed."""
    stacks = {service.spec.labels.get(STACK_LABEL, "") for service in client.find(pb.Service)}
    if others := sorted(stacks - {""}):
        warn(
            [f'Deployed under other names: {", ".join(others)}. "swarmlet compose -p NAME down" removes one']
        )


def _own_sources(name: str, specs: Sequence[pb.ServiceSpec]) -> set[str]:
    """The project's local volumes, except external ones. Nor its folders, which Compose leaves alone."""
    mounts = [mount for spec in specs for mount in local_mounts(spec.task_template)]
    own = {mount.source for mount in mounts if mount.volume_options.labels.get(STACK_LABEL) == name}
    return {source for source in own if not source.startswith(f"{name}_dir-")}


def _own_volumes(client: Client, name: str, removal: pb.Removal) -> list[pb.Volume]:
    """The copies of the removed services' volumes, except those that others mount."""
    if not removal.services:
        raise CliError(
            f'project {name} is not deployed: "swarmlet volume rm" removes the volumes it has left'
        )
    names, own = set(removal.services), set(removal.volumes)
    others = (each.spec for each in client.find(pb.Service) if each.spec.name not in names)
    own -= {mount.source for spec in others for mount in local_mounts(spec.task_template)}
    volumes = client.find(pb.Volume)
    return [v for v in volumes if v.unnamed.service in names or any(_matches(each, v.name) for each in own)]


def _matches(source: str, name: str) -> bool:
    return bool(re.fullmatch(r"\d+".join(map(re.escape, source.split("{{.Task.Slot}}"))), name))
