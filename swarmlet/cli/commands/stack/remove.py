"""Removes a stack's objects, each when nothing uses it any more."""

import time
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.cli.output.screen import display_for
from swarmlet.cli.wait.services import ServiceEvents
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, fail_with
from swarmlet.client.losses import Warnings, losses_of
from swarmlet.client.requests import kind_of, stack_filter
from swarmlet.client.stack_client import cluster_of, result_of
from swarmlet.client.work import CommandRecord, is_superseded
from swarmlet.convergence.results import REQUEUE_SECONDS
from swarmlet.convergence.timeout import WaitTimeout
from swarmlet.rules.routes.spec import password_secrets
from swarmlet.stack.ending_tasks import EndingTasks, of_removed_services
from swarmlet.stack.history import removal_order
from swarmlet.util.plurals import counted


def remove_stacks(
    client: Client,
    stacks: Mapping[str, CommandRecord],
    timeout: WaitTimeout | None,
    *,
    detach: bool,
    kept_ids: AbstractSet[str] = frozenset(),
) -> None:
    """Removes all objects of the stacks but `kept_ids`. Raises CliError at the end if others are left.

    A service ends before those that it depends on. Waits until the last task has ended, so that none runs
    beside what is deployed next; only then can networks be removed. With `detach`, all services end at once;
    then, or while a node with tasks on them is down, the networks are left to another `stack rm`.
    """
    services = [service.id for stack in stacks for service in client.find(pb.Service, stack_filter(stack))]
    Warnings().announce(losses_of(client, removed_service_ids=services))
    errors: dict[str, str] = {}
    networks: dict[str, Sequence[pb.Network]] = {}
    for record in stacks.values():
        record.begin()
    for stack, record in stacks.items():
        stack_networks = client.find(pb.Network, stack_filter(stack))
        networks[stack] = [network for network in stack_networks if network.id not in kept_ids]
        if not detach:
            _remove_dependents(record.client, stack, client.find(pb.Service, stack_filter(stack)), timeout)
        if not _remove_last_services(record.client, stack, networks[stack]):
            errors[stack] = f"failed to remove some resources from stack: {stack}"
    for stack, record in stacks.items():
        if not _remove_secrets_and_configs(record.client, stack, kept_ids):
            errors[stack] = f"failed to remove some resources from stack: {stack}"
    tasks = {stack: _ending_tasks_of(client, stack) for stack in stacks}
    lost: Sequence[pb.Task] = ()
    if not detach:
        ending = [task for stack_objects in tasks.values() for task in stack_objects]
        lost = _wait_for_end(client, ending, timeout)
    occupied = {attachment.network.id for task in lost for attachment in task.networks_attachments}
    for stack, stack_objects in networks.items():
        if stack_objects and detach and tasks[stack]:
            click.echo(f"Its networks stay: run `swarmlet stack rm {stack}` again once its tasks have ended")
            continue
        if occupied_names := [network.spec.name for network in stack_objects if network.id in occupied]:
            click.echo(
                f"Keeping network {', '.join(occupied_names)}, which these tasks may still use: "
                f"run `swarmlet stack rm {stack}` again once the node is back or removed",
                err=True,
            )
            stack_objects = [network for network in stack_objects if network.id not in occupied]
        if not _remove_all(stacks[stack].client, stack_objects):
            errors[stack] = f"failed to remove some resources from stack: {stack}"
    fail_with(list(errors.values()))


def remove_services(
    work: CommandRecord, stack: str, services: Sequence[pb.Service], timeout: WaitTimeout | None
) -> None:
    """Removes these services of a stack, each before those that it depends on. Raises CliError."""
    client = work.client
    Warnings().announce(losses_of(client, removed_service_ids=[service.id for service in services]))
    work.begin()
    _remove_and_wait(client, stack, _remove_dependents(client, stack, services, timeout), timeout)


def _remove_dependents(
    client: Client, stack: str, services: Sequence[pb.Service], timeout: WaitTimeout | None
) -> Sequence[pb.Service]:
    """Removes services in reverse dependency order, except the last group, which it returns."""
    *dependents, last = result_of(removal_order(cluster_of(client), stack, services))
    for group in dependents:
        _remove_and_wait(client, stack, group, timeout)
    return last


def _remove_and_wait(
    client: Client, stack: str, services: Sequence[pb.Service], timeout: WaitTimeout | None
) -> None:
    if not _remove_all(client, services):
        raise CliError(f"failed to remove some resources from stack: {stack}")
    ids = {service.id for service in services}
    ending = [task for task in _ending_tasks_of(client, stack) if task.service_id in ids]
    _wait_for_end(client, ending, timeout)


def _remove_last_services(client: Client, stack: str, networks: Sequence[pb.Network]) -> bool:
    """Removes the stack's services, or says that the stack is empty. Returns whether all are gone."""
    services = client.find(pb.Service, stack_filter(stack))
    if not (services or networks or _secrets_and_configs(client, stack) or _ending_tasks_of(client, stack)):
        click.echo(f"Nothing found in stack: {stack}", err=True)
    return _remove_all(client, services)


def _remove_secrets_and_configs(client: Client, stack: str, kept_ids: AbstractSet[str]) -> bool:
    """Removes the stack's secrets and configs, except shared ones and `kept_ids`. Returns success."""
    payloads = [payload for payload in _secrets_and_configs(client, stack) if payload.id not in kept_ids]
    users: dict[tuple[str, str], str] = {}
    for service in client.find(pb.Service) if payloads else ():
        container = service.spec.task_template.container_spec
        if service.spec.labels.get(STACK_LABEL, stack) != stack:
            secrets = [*(secret.secret_name for secret in container.secrets), *password_secrets(service.spec)]
            users |= {("secret", name): service.spec.name for name in secrets}
            users |= {("config", config.config_name): service.spec.name for config in container.configs}
    is_clean = True
    for payload in payloads:
        kind, name = kind_of(payload), payload.spec.name
        if user := users.get((kind, name)):
            click.echo(f"Keeping {kind} {name}, which {user} uses: `swarmlet {kind} rm` removes it later")
        else:
            is_clean &= _remove_all(client, [payload])
    return is_clean


def _secrets_and_configs(client: Client, stack: str) -> list[pb.Secret | pb.Config]:
    """Returns the stack's secrets and then its configs, each sorted by name."""
    payloads: list[pb.Secret | pb.Config] = [
        *client.find(pb.Secret, stack_filter(stack)),
        *client.find(pb.Config, stack_filter(stack)),
    ]
    return sorted(payloads, key=lambda payload: (isinstance(payload, pb.Config), payload.spec.name))


def wait_for_former_tasks(
    client: Client, stack: str, names: AbstractSet[str], timeout: WaitTimeout | None, *, quiet: bool
) -> None:
    """Waits until the tasks of removed services with one of these names have ended."""
    if names:
        ending_tasks = [task for task in _ending_tasks_of(client, stack) if task.service_name in names]
        _wait_for_end(client, ending_tasks, timeout, quiet=quiet)


def _remove_all(client: Client, objects: Iterable[Any]) -> bool:
    """Removes the objects, and prints which could not be removed. Returns whether all were."""
    is_clean = True
    for stored_object in sorted(objects, key=lambda stored_object: str(stored_object.spec.name)):
        word = kind_of(stored_object)
        click.echo(f"Removing {word} {stored_object.spec.name}")
        try:
            client.remove(type(stored_object), stored_object.id)
        except CliError as error:
            if is_superseded(error):
                raise
            click.echo(f"Failed to remove {word} {stored_object.spec.name}: {error}", err=True)
            is_clean = False
    return is_clean


def _ending_tasks_of(client: Client, stack: str) -> Sequence[pb.Task]:
    """The remaining tasks of the stack's removed services."""
    tasks = client.find(pb.Task, stack_filter(stack))
    return of_removed_services(tasks, client.find(pb.Service, stack_filter(stack)))


def _wait_for_end(
    client: Client, tasks: Sequence[pb.Task], timeout: WaitTimeout | None, *, quiet: bool = False
) -> Sequence[pb.Task]:
    """Waits until the tasks, of removed services, have ended.

    Does not wait for tasks on a node that is down, but returns them.
    """
    if not tasks:
        return ()
    ending = EndingTasks(tasks)
    deadline = time.monotonic() + ending.grace_seconds + (timeout or WaitTimeout()).seconds
    display = display_for(quiet=quiet)
    changes = ServiceEvents(client, list(ending.service_ids))

    def skip_lost_nodes() -> None:
        if lost := ending.take_nodes(client.find(pb.Node)):
            # Otherwise, the countdown would overwrite this line.
            display.close()
            click.echo(f"Not waiting for {ending.names(lost)}: the node is down", err=True)

    try:
        skip_lost_nodes()
        while ending.left:
            responses = changes.next(REQUEUE_SECONDS)
            for response in responses:
                ending.take(response)
            if not responses:
                display.show("", f"Waiting for {counted(len(ending.left), 'task')} to end", is_countdown=True)
                skip_lost_nodes()
            if ending.left and time.monotonic() > deadline:
                raise CliError(f"{ending.describe_late()}: run the command again later")
    finally:
        display.close()
        changes.close()
    return list(ending.lost.values())
