"""`compose stop`, `start`, `restart`, `pull` and `down`: work on the services as they are deployed."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.modes import is_job
from swarmlet.cli.client import Client
from swarmlet.cli.commands.compose import project
from swarmlet.cli.commands.stack.deploy import carry_out
from swarmlet.cli.commands.stack.remove import remove_stacks
from swarmlet.cli.errors import CliError, fail_with, failures_of
from swarmlet.cli.images.resolve import put_images
from swarmlet.cli.losses import ALLOW_FLAG, Warnings, refuse_data_loss
from swarmlet.cli.requests import stack_filter
from swarmlet.cli.stack_client import cluster_of, result_of
from swarmlet.rules.project_files import folder_names
from swarmlet.rules.volumes import describe_volumes, local_mounts, written_volumes
from swarmlet.stack.history import plan_specs, read_histories


def change_state(client: Client, verb: str, keys: Sequence[str], given: Mapping[str, Any]) -> None:
    """Carries out "stop", "start" or "restart", in the order of the services' dependencies."""
    name, cluster = project.name(), cluster_of(client)
    histories = result_of(read_histories(cluster, name))
    specs, left = [], []
    for service in project.services(client, name, keys):
        history = histories[service.spec.name]
        spec = deepcopy(history.service.spec)
        mode = spec.mode.replicated
        is_at_work = mode.stopped_replicas or history.service.service_status.running_tasks
        # A migration is not run again: after a rollback it is newer than the other services.
        if not keys and (not is_at_work if history.runs_once else is_job(spec.mode) and verb != "stop"):
            continue
        if verb != "stop" and mode.stopped_replicas:
            mode.replicas, mode.stopped_replicas = mode.stopped_replicas, 0
        elif verb == "restart":
            spec.task_template.force_update += 1
        elif verb == "start" and spec.mode.HasField("replicated") and not mode.replicas and keys:
            left.append(f'service {spec.name} is scaled to 0: use "swarmlet service scale"')
        elif verb == "stop" and (mode.HasField("autoscale") or not spec.mode.HasField("replicated")):
            left.append(f"service {spec.name} has no fixed number of replicas, so it can only be removed")
            continue
        elif verb == "stop" and mode.replicas:
            mode.replicas, mode.stopped_replicas = 0, mode.replicas
        specs.append(spec)
    carry_out(client, *result_of(plan_specs(cluster, name, histories, specs, reverse=verb == "stop")), given)
    fail_with(left)


def check_images(client: Client, keys: Sequence[str]) -> None:
    """Raises CliError unless the services have the newest images of their tags."""
    services = {each.spec.name: each for each in project.services(client, project.name(), keys)}
    specs = [deepcopy(each.spec) for each in services.values()]
    put_images(client, specs, services, {"resolve_image": "always", "with_registry_auth": False})
    fail_with(
        [
            f'service {spec.name} has a newer image: "swarmlet compose up --pull always" deploys {image}'
            for spec in specs
            if (image := spec.task_template.container_spec.image)
            != services[spec.name].spec.task_template.container_spec.image
        ]
    )


def take_down(client: Client, given: Mapping[str, Any]) -> None:
    name = project.name()
    specs = [service.spec for service in client.find(pb.Service, stack_filter(name))]
    doomed = _own_volumes(client, name, specs) if given["volumes"] else []
    texts = [f"the data in volume {v.name} on {v.hostname} would be deleted" for v in doomed]
    losses, warnings = [pb.Loss(kind=pb.LOSS_KIND_EMPTY_VOLUME, text=text) for text in texts], Warnings()
    if not warnings.can_ask and not given["allow_data_loss"]:
        refuse_data_loss(losses, ALLOW_FLAG)
    warnings.announce(losses, is_accepted=given["allow_data_loss"])
    remove_stacks(client, [name], given["wait_timeout"], detach=False)

    def remove(volume: pb.Volume) -> None:
        click.echo(f"Removing volume {volume.name} on {volume.hostname}")
        request = pb.RemoveVolumeRequest(name=volume.name, node=volume.node_id)
        list(client.stream(client.control.RemoveVolume, lambda: request))

    fail_with(failures_of(remove, doomed))
    tasks = [spec.task_template for spec in specs]
    kept = {each for task in tasks for each in (*written_volumes(task), *folder_names(task.container_spec))}
    if kept := {source for source in kept if not any(_matches(source, each.name) for each in doomed)}:
        click.echo(f'Keeping {describe_volumes(kept)}: "swarmlet volume rm" removes data')


def _own_volumes(client: Client, name: str, specs: Sequence[pb.ServiceSpec]) -> list[pb.Volume]:
    """The copies of the project's local volumes, except external ones and those that others mount.

    Nor those that stand for its folders, which Compose leaves alone.
    """
    if not specs:
        raise CliError(
            f'project {name} is not deployed: "swarmlet volume rm" removes the volumes it has left'
        )
    names = {spec.name for spec in specs}
    mounts = [mount for spec in specs for mount in local_mounts(spec.task_template)]
    own = {mount.source for mount in mounts if mount.volume_options.labels.get(STACK_LABEL) == name}
    own -= {source for source in own if source.startswith(f"{name}_dir-")}
    others = (each.spec for each in client.find(pb.Service) if each.spec.name not in names)
    own -= {mount.source for spec in others for mount in local_mounts(spec.task_template)}
    volumes = client.find(pb.Volume)
    return [v for v in volumes if v.unnamed.service in names or any(_matches(each, v.name) for each in own)]


def _matches(source: str, name: str) -> bool:
    return bool(re.fullmatch(r"\d+".join(map(re.escape, source.split("{{.Task.Slot}}"))), name))
