"""The steps of `swarm restore`: state, nodes, volumes, services.

From the first step on, what remains to be done follows from the swarm itself: `Cluster.recovery` has the
hosts, and a claim for a node that is gone is a volume to restore. So a second run finishes the first, and
never replaces data that services have written since.
"""

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import datetime
from functools import partial
from typing import NamedTuple

import click

from swarmlet.api import pb
from swarmlet.api.taskcause import has_cause
from swarmlet.api.taskstate import is_desired
from swarmlet.api.wire import SCHEDULES_PAUSED
from swarmlet.backups.databases.databases import dump_command
from swarmlet.backups.databases.default_method import backup_policy
from swarmlet.cli.commands.context import select
from swarmlet.cli.commands.volume.restore import restore_volume
from swarmlet.cli.images.resolve import list_images, lost_images
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, NotFound, fail_with, failures_of
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import warn
from swarmlet.client.stalled import not_running
from swarmlet.provision import enroll
from swarmlet.provision.host import Host, Refused
from swarmlet.provision.repository import Repository
from swarmlet.provision.waiting import wait_until
from swarmlet.rules.data.backup_coverage import mounted_volumes
from swarmlet.rules.data.storage import claimable_names
from swarmlet.rules.data.volumes import is_moving, is_path, volume_argument, volume_keys, written_volumes
from swarmlet.rules.nodes.constraints import node_matches
lazy from swarmlet.cli.commands.network.diagnose import diagnose_new_nodes

_MOVE_TIMEOUT_SECONDS = 120.0
_POLL_SECONDS = 1.0
_NEXT_STEPS = """

A dump is loaded by its service's image, and that of {} was in no registry. Do this next:
  1. swarmlet compose up --detach     (or "swarmlet image push"): brings the image
  2. this command again: loads the dump
  3. swarmlet swarm resume"""


class Settings(NamedTuple):
    join: pb.SwarmJoinRequest
    at: datetime | None
    swarm_id: str
    context: str
    kernel_settings: bool
    wait_timeout_seconds: float


def recover(
    options: GlobalOptions, hosts: Sequence[Host], repository: Repository, settings: Settings
) -> None:
    """Restores a swarm on the hosts from a backup repository.

    Raises CliError, also at the end to list whatever could not be restored.
    """
    fail_with(failures_of(Host.check, hosts))
    if twice := [name for name, count in Counter(host.hostname for host in hosts).items() if count > 1]:
        raise CliError(
            f'several hosts are named {twice[0]}: rename them with "hostnamectl set-hostname NAME"'
        )
    if hosts[0].membership is None:
        _restore_state(options, hosts, repository, settings)
    recovery = _recovery_of(options, hosts)
    context = enroll.adopt_manager(options, hosts[0], settings.context)
    select(context)
    options = options._replace(host="", context=context)
    client = options.connect()
    if recovery.holds_tasks:
        _join(options, hosts, recovery, settings)
    images = list_images(client)
    missing = lost_images(images)
    warn(missing, "WARNING: ")
    specs = [service.spec for service in client.find(pb.Service)]
    without_image = {name for image in images if not image.hostnames for name in image.services}
    waiting = [spec for spec in specs if spec.name in without_image and dump_command(backup_policy(spec))]
    missing += _restore_volumes(client, recovery, settings.at, waiting)
    missing += [
        f"the dump of {spec.name} is not loaded, as that service has no named local volume: it may start "
        f'empty. Get the dump with "swarmlet backup export {spec.name}" and load it, before you resume'
        for spec in specs
        if spec.backup.command and not written_volumes(spec.task_template)
    ]
    if recovery.holds_tasks:
        _start_services(client, recovery)
    missing += _wait_for_services(client, settings.wait_timeout_seconds)
    warn(recovery.notes, "WARNING: change this in your own files too: ")
    warn([SCHEDULES_PAUSED])
    if missing:
        steps = _NEXT_STEPS.format(", ".join(spec.name for spec in waiting)) if waiting else ""
        raise CliError("\n- ".join(["The swarm is restored, except for:", *missing]) + steps)
    addresses = ", ".join(sorted(node.status.addr for node in client.find(pb.Node)))
    click.echo(f"The swarm is restored, and its services run. Its nodes' addresses are now {addresses}.")


def _restore_state(
    options: GlobalOptions, hosts: Sequence[Host], repository: Repository, settings: Settings
) -> None:
    """Installs Swarmlet on the first host, and restores the cluster state there from the repository."""
    first = hosts[0]
    fail_with(failures_of(enroll.check_outside, hosts))
    first.install(kernel_settings=settings.kernel_settings)
    with first.step("read the repository"):
        header, state = repository.read_state(first, swarm_id=settings.swarm_id, at=settings.at)
    first.say(f"restoring the state of {header.time.ToDatetime():%Y-%m-%d %H:%M:%S} UTC")
    request = pb.RestoreRequest(
        header=header,
        advertise_addr=settings.join.advertise_addr,
        data_path_addr=settings.join.data_path_addr,
        recovery=pb.RecoveryRequest(
            hostnames=[host.hostname for host in hosts],
            repository=repository.url,
            image=repository.image,
            credentials=repository.secret,
        ),
    )
    enroll.restore_state(options, first, request, state)


def _recovery_of(options: GlobalOptions, hosts: Sequence[Host]) -> pb.Recovery:
    """Returns the recovery plan of the first host's swarm. Raises StepFailed unless it is for these hosts."""
    first = hosts[0]
    with first.step("check the host"):
        client = enroll.connect(options, first)
        if not client.read(client.local.Info, pb.SwarmInfoRequest()).schedules_paused:
            raise Refused(
                'it is part of a swarm that is in use. "swarmlet volume restore" brings single volumes back; '
                f'to give that swarm up, first run "swarmlet -H {first.destination.url} swarm leave --force"'
            )
        recovery: pb.Recovery = client.get(pb.Cluster).recovery
        planned = [host.hostname for host in recovery.hosts]
        if sorted(planned) != sorted(host.hostname for host in hosts):
            raise Refused(
                f"its swarm is being restored on {', '.join(planned)}: name the same hosts again, or start "
                f'anew after "swarmlet -H ssh://USER@HOST swarm leave --force" for each'
            )
    if first.membership is not None:
        first.say(f"continuing the restore of the state of {recovery.backup_time.ToDatetime():%F %T} UTC")
    return recovery


def _join(options: GlobalOptions, hosts: Sequence[Host], recovery: pb.Recovery, settings: Settings) -> None:
    """Joins the hosts to the restored swarm, each with the role and labels of the nodes that it replaces."""
    planned = {host.hostname: host for host in recovery.hosts}
    client = options.connect()
    for host in hosts:
        plan = planned[host.hostname]
        if host is not hosts[0]:
            role = "manager" if plan.spec.role == pb.NODE_ROLE_MANAGER else ""
            enroll.add_nodes(
                options,
                [host],
                settings.join,
                role=role,
                kernel_settings=settings.kernel_settings,
                is_recorded=False,
            )

        def label(node: pb.Node, plan: pb.RecoveryHost = plan) -> None:
            node.spec.labels.update({**plan.spec.labels, **node.spec.labels})

        with host.step("label the node"):
            client.update(pb.Node, enroll.node_id_of(options, host), label)
        if plan.replaces:
            host.say(f"{host.hostname} takes the place of {', '.join(sorted(set(plan.replaces.values())))}")
    if len(hosts) > 1 and not diagnose_new_nodes(client):
        warn(['WARNING: the network has the problems above; see "swarmlet network diagnose"'])


def _restore_volumes(
    client: Client, recovery: pb.Recovery, at: datetime | None, waiting: Sequence[pb.ServiceSpec]
) -> list[str]:
    """Restores the volumes, except the claimed ones of the services that are `waiting` for their image.

    Returns what could not be restored. Raises CliError if that must keep all services from starting.
    """
    missing = _restore_copies(client, recovery, at) if recovery.holds_tasks else []
    # A replacement of an interrupted run may still be under way.
    wait_until(
        lambda: "a volume is still being moved" if any(map(is_moving, _lost_claims(client))) else "",
        _MOVE_TIMEOUT_SECONDS,
    )
    skipped = {name for spec in waiting for name in written_volumes(spec.task_template)}
    tasks = filter(is_desired, client.find(pb.Task))
    needed = {key.claim_id for task in tasks for key in volume_keys(task, task.spec.placement)}
    lost = _lost_claims(client)
    # Each replica's volume takes a node, so those of removed replicas come last.
    for claim in sorted(lost, key=lambda claim: claim.id not in needed):
        spec = claim.spec
        if spec.name in skipped or claim.id not in {other.id for other in lost}:
            continue
        volume = volume_argument(spec)
        if is_path(spec.name):
            missing.append(
                f"path {spec.name} of a node is in no backup. Put a copy on a node, and run "
                f'"swarmlet volume claim --force {volume} NODE". To start its services without it: '
                f'"swarmlet volume release {volume}"'
            )
            continue
        try:
            # A dump may fill several volumes.
            if len(restore_volume(client, _restore_request(spec, at)).volumes) > 1:
                lost = _lost_claims(client)
        except CliError as error:
            reason = _reason(error)
            if isinstance(error, NotFound):
                missing.append(
                    f'{reason}. To start its services without it: "swarmlet volume release {volume}"'
                )
            else:
                missing.append(f"volume {spec.name}: {reason}\n  Run the command again when that is fixed.")
    return missing


def _restore_copies(client: Client, recovery: pb.Recovery, at: datetime | None) -> list[str]:
    """Restores the volumes that each node had for itself, and returns what could not be restored.

    No claim keeps their tasks from starting without the data, so this raises CliError if one would.
    """
    missing = []
    commands: set[str] = set()
    successors = {node_id: host.hostname for host in recovery.hosts for node_id in host.replaces}
    for copy in recovery.copies:
        request = _restore_request(copy, at)
        request.node, request.origin = successors[copy.node_id], copy.hostname
        try:
            restore_volume(client, request)
        except NotFound:
            warn([f"WARNING: volume {copy.name} of {copy.hostname} has no backup, and starts empty"])
        except CliError as error:
            moment = f" --at {request.at.ToJsonString()}" if at else ""
            missing.append(
                f'"swarmlet volume restore --node {request.node} --origin {copy.hostname}{moment} '
                f'{volume_argument(copy)}" has failed: {_reason(error)}'
            )
            commands.update(_stop_commands(client, copy.name, request.node))
    if commands:
        hint = (
            "No service was started, because some would lack their data. Run this command again when that "
            "is fixed. To start only the other services, first run:"
        )
        fail_with([*missing, hint, *(f'  "{command}"' for command in sorted(commands))])
    return missing


def _stop_commands(client: Client, name: str, hostname: str) -> Iterator[str]:
    """Yields, for each service that could start on the node's volume, a command that prevents this."""
    node = client.get(pb.Node, hostname)
    for spec in (service.spec for service in client.find(pb.Service) if name in mounted_volumes(service)):
        if spec.mode.HasField("replicated"):
            # With a constraint, its replica would start empty on another node.
            if spec.mode.replicated.replicas:
                yield f"swarmlet service scale --detach {spec.name}=0"
        elif node_matches(spec.task_template.placement.constraints, node):
            yield f"swarmlet service update --detach --constraint-add node.hostname!={hostname} {spec.name}"


def _reason(error: CliError) -> str:
    return str(error).removeprefix("Error response from daemon: ").rstrip(".")


def _restore_request(volume: pb.VolumeClaimSpec, at: datetime | None) -> pb.RestoreVolumeRequest:
    request = pb.RestoreVolumeRequest(name=volume.name, replica=volume.replica)
    if at is not None:
        request.at.FromDatetime(at)
    return request


def _lost_claims(client: Client) -> list[pb.VolumeClaim]:
    """Returns the volume claims for nodes that are no longer in the swarm."""
    nodes = {node.id for node in client.find(pb.Node)}
    return [
        copy.claim for copy in client.find(pb.Volume) if copy.HasField("claim") and copy.node_id not in nodes
    ]


def _start_services(client: Client, recovery: pb.Recovery) -> None:
    """Restores the nodes' former availability, and releases the tasks that the recovery has held."""

    def set_availability(host: pb.RecoveryHost, node: pb.Node) -> None:
        node.spec.availability = host.spec.availability

    for host in recovery.hosts:
        if host.spec.availability != pb.NODE_AVAILABILITY_ACTIVE:
            client.update(pb.Node, host.hostname, partial(set_availability, host))
    client.update(pb.Cluster, None, release_tasks=True)


def _wait_for_services(client: Client, timeout_seconds: float) -> list[str]:
    """Waits for all services that have their volumes and images. Returns those that do not run, and why."""
    click.echo("Waiting for the services to start", err=True)
    claims = _lost_claims(client)
    lost = {claim.spec.name for claim in claims}
    without_image = {name for image in list_images(client) if not image.hostnames for name in image.services}
    # A task refers to an anonymous volume only once it has a node.
    cannot_start = without_image | {claim.owner.service for claim in claims}
    deadline = time.monotonic() + timeout_seconds
    printed_reasons: set[str] = set()
    while True:
        stalled = not_running(client)
        reasons = [
            f"service {name}: {(task and task.status.err) or 'it is starting'}" for name, _, task in stalled
        ]
        held = {
            name
            for name, _, task in stalled
            if task and has_cause(task.status, pb.TASK_CAUSE_KIND_AWAITS_RESTORE)
        }
        lack_volumes = all(
            task is not None and name not in held and lost.intersection(claimable_names(task))
            for name, _, task in stalled
            if name not in cannot_start
        )
        if lack_volumes or time.monotonic() > deadline:
            return reasons
        warn(
            reason
            for service, reason in zip(stalled, reasons, strict=True)
            if reason not in printed_reasons and service.name not in held
        )
        printed_reasons.update(reasons)
        time.sleep(_POLL_SECONDS)
