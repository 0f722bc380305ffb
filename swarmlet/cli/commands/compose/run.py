"""`compose run`: a one-off task of a service as the project's files define it. The service is unchanged."""

import sys
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout, suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import is_terminal
from swarmlet.cli.commands.compose import project
from swarmlet.cli.commands.compose.edits import (
    first_line,
    store_objects,
    translate_with,
    warn_of_edits,
    with_ids,
)
from swarmlet.cli.commands.compose.lifecycle import change_state
from swarmlet.cli.commands.compose.mount_checks import with_paths
from swarmlet.cli.commands.compose.unset_variables import set_variables
from swarmlet.cli.commands.compose.up import RESOLUTIONS, Swarm, news, warn_of_stale_files, with_only
from swarmlet.cli.commands.service.exec import Connection, run_request
from swarmlet.cli.commands.stack.deploy import carry_out, plan_stack
from swarmlet.client import attention
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.losses import ALLOW_FLAG, refuse_data_loss
from swarmlet.client.requests import stack_filter, warn
from swarmlet.client.stack_client import cluster_of, result_of
from swarmlet.client.terminal import one_line
from swarmlet.compose.convert import Stack
from swarmlet.compose.project import absolute
from swarmlet.compose.syntax import split_volume
from swarmlet.compose.up.kinds import LOCAL
from swarmlet.compose.up.loading.reader import Application
from swarmlet.compose.up.names import service_name
from swarmlet.compose.up.translation import Translation, check_contexts, with_builds
from swarmlet.rules.data.project_files import archive_targets, is_folder
from swarmlet.rules.data.writers import allows_writers, own_storages, starts_second_writer
from swarmlet.stack.history import needed_services, read_histories
from swarmlet.stack.losses import losses_of_plan
from swarmlet.stack.plan import ServiceChange, make_plan
from swarmlet.stack.state import read_state
from swarmlet.stack.volume_groups import plan_claims
from swarmlet.stack.volume_nodes import VolumeNodes

_NEED_FILES = ("build", "pull", "volume", "label", "cap_add", "cap_drop")
"""The flags that rule out falling back to the deployed spec."""


def run_once(client: Client, args: Sequence[str], flags: Mapping[str, Any]) -> int:
    """Runs the command in a one-off task, and returns its exit code. Raises SwarmletError and CliError."""
    name, key = project.name(), args[0]
    request = run_request([service_name(name, key), *args[1:]], {**flags, "node": ""})
    services = client.find(pb.Service, stack_filter(name))
    deployed = next((service for service in services if service.spec.name == request.reference), None)
    may_use_deployed = deployed is not None and not any(flags[flag] for flag in _NEED_FILES)
    translation = None
    if not may_use_deployed or project.has_files():
        try:
            # Standard output is the command's alone.
            with redirect_stdout(sys.stderr), attention.block():
                prepared, translation = _prepare(client, key, flags, is_deployed=deployed is not None)
            request.service_spec.CopyFrom(prepared)
        except (SwarmletError, CliError) as error:
            if not may_use_deployed:
                raise
            warn([f"WARNING: running {key} as it is deployed, NOT as the files have it: {first_line(error)}"])
    if translation is None and not flags["no_deps"]:
        with redirect_stdout(sys.stderr), attention.block():
            _start_deployed_dependencies(client, key, flags)
    spec = request.service_spec if request.HasField("service_spec") or deployed is None else deployed.spec
    _protect_data(client, request, spec, is_allowed=flags["allow_data_loss"])
    if translation is None:
        return Connection(client, request).run()
    # The node compares the files just before the task starts, and takes them back when it ends.
    return Connection(client, request).run(on_start=partial(warn_of_stale_files, client, [spec], translation))


def _prepare(
    client: Client, key: str, run_flags: Mapping[str, Any], *, is_deployed: bool
) -> tuple[pb.ServiceSpec, Translation]:
    """Sets up the image, networks, files and dependencies of a one-off task.

    Returns the task's spec and the translated project.
    """
    application, translation, swarm = translate_with(client, [key], partial(_apply_flags, key, run_flags))
    attention.warn(project.warnings_of(application.project))
    stack = replace(translation.stack, is_project=True, set_variables=set_variables(application))
    stack = replace(stack, resolutions={}) if run_flags["pull"] else stack
    flags = _deployment_flags(run_flags)
    # Ports and routes stay with the service.
    spec = deepcopy(stack.services[key])
    spec.ClearField("endpoint_spec")
    reduced_stack = with_only(replace(stack, services={**stack.services, key: spec}), [key])
    dependencies = [] if run_flags["no_deps"] else _dependencies(stack, key)
    check_contexts(application, [key, *dependencies])
    translation.check_volumes([key, *dependencies])
    if not run_flags["allow_data_loss"]:
        _refuse_forgotten_data(client, stack, [key, *dependencies], swarm)
        if application.all_services[key].get("volumes_from"):
            _check_anonymous_volumes(key, stack, swarm)
    attention.add(translation.notices_of([key, *dependencies]))
    claims = plan_claims(
        stack.services.values(),
        swarm.volumes,
        VolumeNodes(
            with_paths(client, swarm.nodes, stack.services.values()),
            lambda: client.find(pb.Task),
            one_off=spec.name,
        ),
        deployed=[service.spec for service in swarm.services],
    )
    used = {
        mount.source
        for service_key in (key, *dependencies)
        for mount in stack.services[service_key].task_template.container_spec.mounts
    }
    for volume in sorted(used & claims.keys()):
        result_of(cluster_of(client)("claim_volume", name=volume, node=claims[volume].id))
    try:
        _start(client, application, with_only(stack, dependencies), swarm, flags)
    except (SwarmletError, CliError) as error:
        if not is_deployed:
            raise CliError(f"{error}\n--no-deps runs {key} without its dependencies") from None
        attention.warn([f"running {key} although a dependency is not up: {first_line(error)}"])
    plan, state = plan_stack(client, with_builds(reduced_stack, application, [key]), flags)
    warn(map(one_line, news(plan, translation.mounts)))
    store_objects(client, plan, state)
    (change,) = plan.services
    _warn_of_shared_folders(change)
    return with_ids(client, change), translation


def _deployment_flags(flags: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the flags with which the task's image is resolved, and its dependencies are started."""
    return {
        "allow_data_loss": flags["allow_data_loss"],
        "detach": False,
        "dry_run": False,
        "force": False,
        "prune": False,
        "quiet": flags["quiet"] or flags["quiet_build"],
        "resolve_image": RESOLUTIONS[flags["pull"] or "missing"],
        "wait_timeout": flags["wait_timeout"],
        "with_registry_auth": flags["with_registry_auth"],
    }


def _start_deployed_dependencies(client: Client, key: str, flags: Mapping[str, Any]) -> None:
    """Starts the stopped services that the deployed service depends on. A failure is only a warning."""
    name = project.name()
    stopped: list[str] = []
    # Managers without a history know no dependencies.
    with suppress(SwarmletError):
        histories = result_of(read_histories(cluster_of(client), name))
        needs = sorted(needed_services(histories, name).get(service_name(name, key), ()))
        stopped = [histories[need].role.key for need in needs if _is_awaited(histories[need].service)]
    try:
        if stopped:
            _start_stopped(client, stopped, _deployment_flags(flags))
    except (SwarmletError, CliError) as error:
        attention.warn([f"running {key} although a dependency is not up: {first_line(error)}"])


def _refuse_forgotten_data(client: Client, stack: Stack, keys: Sequence[str], swarm: Swarm) -> None:
    """Raises CliError if `up` would refuse to create one of the services without its former data.

    The task would make the empty volume, and `up` would then take that for the user's choice.
    """
    deployed = {service.spec.name for service in swarm.services}
    if missing := [key for key in keys if stack.services[key].name not in deployed]:
        cluster, new = cluster_of(client), with_only(stack, missing)
        losses = result_of(losses_of_plan(cluster, make_plan(new, result_of(read_state(cluster, new)))))
        refuse_data_loss((loss for loss in losses if loss.kind == pb.LOSS_KIND_EMPTY_VOLUME), ALLOW_FLAG)


def _check_anonymous_volumes(key: str, stack: Stack, swarm: Swarm) -> None:
    """Raises CliError if `volumes_from` would give the task an empty volume for all of a service's data.

    An anonymous volume gets a name once it is shared, so not while the sharing service's profile is off.
    It only warns if the task may be after other data, or after the folder that has the anonymous volume.
    """
    shared = {mount.source for mount in stack.services[key].task_template.container_spec.mounts} - {""}
    named = {
        (spec.name, mount.target)
        for spec in stack.services.values()
        for mount in spec.task_template.container_spec.mounts
        if mount.source in shared
    }
    for spec in (service.spec for service in swarm.services):
        container = spec.task_template.container_spec
        volumes = [m for m in container.mounts if m.type == pb.MOUNT_TYPE_VOLUME]
        binds = [m for m in container.mounts if m.type == pb.MOUNT_TYPE_BIND]
        has_named = any(m.source and not is_folder(m) for m in volumes)
        has_other_data = has_named or any(not m.read_only for m in binds)
        folders = tuple(f"{folder}/" for folder in archive_targets(container) | {m.target for m in binds})
        for target in (m.target for m in volumes if not m.source and (spec.name, m.target) in named):
            problem = (
                f"{key} cannot share the anonymous volume of {spec.name} at {target}, and gets an empty one. "
                'Give the volume a name in the files: "swarmlet compose up" then says how to keep its data'
            )
            if not has_other_data and not target.startswith(folders):
                raise CliError(f"{problem}. To run all the same, use {ALLOW_FLAG}")
            attention.warn([problem])


def _apply_flags(key: str, flags: Mapping[str, Any], application: Application) -> None:
    """Adds the values of --cap-add, --cap-drop, --volume and --label to the service's definition."""
    service = application.project.section("services")[key]
    additions = {flag: flags[flag] for flag in ("cap_add", "cap_drop")}
    additions["volumes"] = [_mount(application, text) for text in flags["volume"]]
    for field, added in additions.items():
        if added:
            service[field] = [*service.get(field, ()), *added]
    if flags["label"]:
        service["labels"] = {
            **service.get("labels", {}),
            **dict(label.partition("=")[::2] for label in flags["label"]),
        }


def _mount(application: Application, text: str) -> dict[str, Any]:
    """Parses a value of --volume. A path refers to this computer, as in Docker Compose."""
    try:
        mount = split_volume(text)
    except ValueError as error:
        raise CliError(f"invalid --volume {text}: {error}") from None
    source = mount.get("source", "")
    if mount["type"] == "bind":
        if not mount.get("read_only"):
            raise CliError(
                f"the task runs on a node, so what it writes cannot reach {source} here: add :ro to send the "
                'files, and get results through standard output, or with "swarmlet compose cp"'
            )
        mount["source"] = absolute(Path.cwd(), str(Path(source).expanduser()))
        return {**mount, LOCAL: True}
    volumes = application.project.section("volumes")
    if source and source not in volumes:
        raise CliError(f"the files have no volume {source}: add it below volumes, as external if it exists")
    return mount


def _dependencies(stack: Stack, key: str) -> list[str]:
    """Returns the keys of the service's direct and indirect dependencies."""
    dependency_keys = list(stack.needs[key])
    for dependency in dependency_keys:
        dependency_keys += [need for need in stack.needs[dependency] if need not in dependency_keys]
    return dependency_keys


def _start(
    client: Client, application: Application, stack: Stack, swarm: Swarm, flags: Mapping[str, Any]
) -> None:
    """Starts the stack's stopped services, and deploys the missing ones. The others stay."""
    deployed = {service.spec.name: service for service in swarm.services}
    present = {key: deployed[spec.name] for key, spec in stack.services.items() if spec.name in deployed}
    stack_services = result_of(
        cluster_of(client)("list_services", filters=[stack_filter(stack.name)], status=True)
    ).services
    idle = {service.id for service in stack_services if _is_awaited(service)}
    if stopped := [key for key, service in present.items() if service.id in idle]:
        _start_stopped(client, stopped, flags)
    warn_of_edits(client, [service for service in present.values() if service.id not in idle])
    if missing := [key for key in stack.services if key not in present]:
        plan, state = plan_stack(client, with_builds(with_only(stack, missing), application, missing), flags)
        carry_out(client, replace(plan, other_users=()), state, flags)


def _start_stopped(client: Client, keys: Sequence[str], flags: Mapping[str, Any]) -> None:
    """Starts deployed dependencies with the images that they have, and runs no migration again."""
    flags = {flag: value for flag, value in flags.items() if flag != "resolve_image"}
    change_state(client, "start", keys, flags, are_dependencies=True)


def _is_awaited(service: pb.Service) -> bool:
    """Whether the service is no job, and is stopped or has no running task yet."""
    status, mode = service.service_status, service.spec.mode
    is_starting = status.desired_tasks and not (status.running_tasks or status.completed_tasks)
    return not is_job(mode) and bool(mode.replicated.stopped_replicas or is_starting)


def _warn_of_shared_folders(change: ServiceChange) -> None:
    """Warns if the one-off task brings edited files into folders that the deployed service also mounts."""
    if change.current is None:
        return
    new, old = (spec.task_template.container_spec for spec in (change.spec, change.current.spec))
    targets = {mount.target for mount in new.mounts if is_folder(mount) and mount in old.mounts}
    if edited := sorted(targets & {config.file.name for config in new.configs if config not in old.configs}):
        attention.warn(
            [f"{change.key} shares {', '.join(edited)} with this task, and sees the edits meanwhile"]
        )


def _protect_data(
    client: Client,
    request: pb.RunTaskRequest,
    spec: pb.ServiceSpec,
    *,
    is_allowed: bool,
) -> None:
    """Makes the data read-only if the task would be a second server on it."""
    in_stack = stack_filter(project.name())
    services, tasks = client.find(pb.Service, in_stack), client.find(pb.Task, in_stack)
    active = {task.service_id for task in tasks if not task.one_off and not is_terminal(task.status.state)}
    data = own_storages(spec)
    places = {storage.place for storage in data}
    writers = [
        service.spec
        for service in services
        if service.id in active
        and not allows_writers(service.spec)
        and any(storage.place in places for storage in own_storages(service.spec))
    ]
    first_writer = next((writer for writer in writers if starts_second_writer(request, spec, writer)), None)
    if first_writer is None or is_allowed:
        # The leader looks for one-off servers, and for those of other projects.
        request.accepts_second_writer = is_allowed or allows_writers(spec)
        if not request.spec.command and not request.entrypoint:
            # The leader wants a command for a single writer that runs as it is deployed.
            request.spec.command.extend(spec.task_template.container_spec.args)
        return
    request.read_only_data = True
    hint = f'use "swarmlet compose exec", stop the service, or allow two writers with {ALLOW_FLAG}'
    data_text = ", ".join(map(str, data))
    cause = f"this would be a second server beside {first_writer.name}"
    warn([f"Read-only, as {cause}: {data_text}. To write, {hint}"])
