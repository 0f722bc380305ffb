"""Carries out a plan in the swarm, and keeps services with data waiting for the hosts that have it.

Most wait by a claim for a host that has not joined yet. The others have one constraint for each such host,
which no node meets, and which the host's move removes.
"""

from collections.abc import Collection, Iterable, Sequence
from functools import partial

import click

from swarmlet.api import pb
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, fail_with, failures_of
from swarmlet.client.requests import kind_of, warn
from swarmlet.client.work import importing
from swarmlet.control.validation.import_guard import WAITS_FOR
from swarmlet.migration.engine import Engine
from swarmlet.migration.swarm import objects
from swarmlet.migration.swarm.conflicts import conflicts
from swarmlet.migration.swarm.ipv6_ports import keep_ipv6_closed
from swarmlet.migration.swarm.plan import MigrationPlan, make_plan, role_constraints
from swarmlet.migration.swarm.secrets import read_secrets
from swarmlet.migration.swarm.source import DockerSwarm, attached_containers, hostname_of, read_swarm
from swarmlet.rules.data.volumes import expected_node_id

MANAGER_LABEL = "swarmlet.docker-manager"
"""The swarm's label with the [user@]host[:port] that it was imported from, until Docker's last host moves."""


def import_swarm(client: Client, manager: Engine, *, with_registry_auth: bool) -> None:
    """Imports what the swarm does not have yet. Raises CliError."""
    with manager.host.step("read Docker's swarm"):
        swarm = read_swarm(manager)
    check_hostnames(client, swarm)
    with manager.host.step("read the secrets"):
        existing_names = {secret.spec.name for secret in client.find(pb.Secret)}
        read_secrets(
            manager, [secret for secret in swarm.secrets if secret["Spec"]["Name"] not in existing_names]
        )
        plan = make_plan(swarm, client.find(pb.Node))
    fail_with(conflicts(client, plan, joined_hosts(client)))
    with importing(client) as recorded:
        recorded.update(
            pb.Cluster, None, lambda cluster: cluster.spec.labels.update({MANAGER_LABEL: str(manager.host)})
        )
        apply_plan(recorded, plan, with_registry_auth=with_registry_auth)
    if remaining := sorted(set(map(hostname_of, swarm.nodes)) - joined_hosts(client).keys()):
        command = "swarmlet node add --leave-docker-swarm USER@HOST"
        click.echo(f'To move {", ".join(remaining)}, run "{command}" for each.')


def apply_plan(client: Client, plan: MigrationPlan, *, with_registry_auth: bool) -> None:
    """Claims the volumes, and then creates the objects. Raises CliError."""
    update_waiting(client, plan)
    joined = joined_hosts(client)
    for spec in plan.specs.services:
        if spec.name in plan.needs_constraint:
            _set_awaited_hosts(spec, plan.hosts[spec.name] - joined.keys())
    keep_ipv6_closed(client, plan.specs.services, plan.modes_without_ipv6)
    errors = objects.create_missing(client, plan.specs, with_registry_auth=with_registry_auth)
    _show_waiting(plan, joined)
    warn(plan.changes, "WARNING: ")
    existing = existing_objects(client)
    errors += [str(problem) for problem in plan.problems if f"{problem.kind} {problem.name}" not in existing]
    fail_with(errors)


def preview_import(manager: Engine) -> None:
    """Prints what an import would do, and changes nothing. Raises CliError with what it would refuse."""
    with manager.host.step("read Docker's swarm"):
        swarm = read_swarm(manager)
        containers = attached_containers(manager, swarm)
    plan = make_plan(swarm)
    plan.changes += (
        f"container {container} on {hostname} is on network {network}: before that host moves, run "
        f'"docker network disconnect {network} {container}" there, and connect it again afterwards'
        for hostname, container, network in containers
    )
    if any(node["Spec"]["Role"] == "worker" for node in swarm.nodes):
        plan.changes += (
            f"service {spec.name} has {' and '.join(roles)}, and the first host that moves becomes a manager"
            for spec in plan.specs.services
            if (roles := role_constraints(spec))
        )
    images = {spec.task_template.container_spec.image for spec in plan.specs.services}
    if unknown := sorted(image.partition("@")[0] for image in images - swarm.image_volumes.keys()):
        plan.changes.append(
            f"{manager.host} lacks {', '.join(unknown)}: volumes that these images declare would start "
            "empty, and the move of a host refuses if they have files"
        )
    for spec in plan.specs:
        click.echo(f"Would create {kind_of(spec)} {spec.name}")
    for key, hostname in sorted(plan.claims.items()):
        click.echo(f"Would claim volume {key.name} on {hostname}")
    _show_waiting(plan, ())
    if plan.changes:
        click.echo("\n- ".join(["Would not carry over as it is:", *plan.changes]))
    if plan.problems:
        raise CliError("\n- ".join(["Cannot be imported:", *map(str, plan.problems)]))
    if not plan.changes:
        click.echo("Everything would carry over.")


def update_waiting(client: Client, plan: MigrationPlan) -> None:
    """Points claims and constraints at the hosts where Docker has the data now. Raises CliError."""
    joined = joined_hosts(client)
    claims = (copy.claim.spec for copy in client.find(pb.Volume) if copy.HasField("claim"))
    current = {(claim.name, claim.replica): claim for claim in claims}
    requests = []
    for key, hostname in sorted(plan.claims.items()):
        request = pb.ClaimVolumeRequest(name=key.name, replica=key.replica)
        claim = current.get(key)
        if hostname not in joined and (claim is None or claim.hostname != hostname):
            request.expected_hostname = hostname
            requests.append(request)
        elif hostname in joined and (claim is None or _awaits_another(claim, hostname)):
            request.node, request.force = joined[hostname], True
            requests.append(request)
    fail_with(failures_of(partial(_claim, client), requests))
    for service in client.find(pb.Service):
        if awaited := awaited_hosts(service.spec):
            _update_awaited_hosts(
                client, service, (plan.hosts.get(service.spec.name) or awaited) - joined.keys()
            )


def release_services(client: Client, hostname: str) -> None:
    """Removes the constraints by which services wait for the host. Raises CliError."""
    for service in client.find(pb.Service):
        _update_awaited_hosts(client, service, awaited_hosts(service.spec) - {hostname})


def awaited_hosts(spec: pb.ServiceSpec) -> set[str]:
    """Returns the hosts that a service waits for by its constraints."""
    constraints = spec.task_template.placement.constraints
    return {
        constraint.removeprefix(WAITS_FOR) for constraint in constraints if constraint.startswith(WAITS_FOR)
    }


def joined_hosts(client: Client) -> dict[str, str]:
    """Returns the ids of the swarm's nodes by hostname."""
    return {node.description.hostname: node.id for node in client.find(pb.Node)}


def existing_objects(client: Client) -> set[str]:
    """Returns the kind and name of each object that an import creates: "service shop_db"."""
    stored_objects: Iterable[pb.Network | pb.Secret | pb.Config | pb.Service]
    stored_objects = [
        *client.find(pb.Network),
        *client.find(pb.Secret),
        *client.find(pb.Config),
        *client.find(pb.Service),
    ]
    return {f"{kind_of(stored.spec)} {stored.spec.name}" for stored in stored_objects}


def check_hostnames(client: Client, swarm: DockerSwarm) -> None:
    """Raises CliError unless hostnames tell the hosts apart, as claims and constraints rely on that."""
    joined = joined_hosts(client)
    up = {
        member.description.hostname
        for member in client.find(pb.Node)
        if member.status.state != pb.NODE_STATE_DOWN
    }
    seen_names = set()
    for node in swarm.nodes:
        # A host that has moved is drained, and Docker takes a while to see that it is gone.
        if node["Status"]["State"] == "ready" and node["Spec"]["Availability"] != "drain":
            if (name := hostname_of(node)) in joined.keys() - up:
                raise CliError(f'{name} is in Docker\'s swarm, and Down here: run "swarmlet node rm {name}"')
            if name in seen_names or name in joined:
                raise CliError(f"two hosts have the name {name}, and one is in Docker's swarm: rename one")
            seen_names.add(name)


def _awaits_another(claim: pb.VolumeClaimSpec, hostname: str) -> bool:
    """Whether the claim is for a different host, which has not joined yet."""
    return claim.hostname != hostname and claim.node_id == expected_node_id(claim.hostname)


def _claim(client: Client, request: pb.ClaimVolumeRequest) -> None:
    try:
        client.write(client.control.ClaimVolume, request)
    except CliError as error:
        raise CliError(f"failed to claim volume {request.name}: {error}") from None


def _update_awaited_hosts(client: Client, service: pb.Service, hosts: Collection[str]) -> None:
    if awaited_hosts(service.spec) != set(hosts):
        client.update(pb.Service, service.id, lambda current: _set_awaited_hosts(current.spec, hosts))


def _set_awaited_hosts(spec: pb.ServiceSpec, hosts: Collection[str]) -> None:
    """Replaces the constraints that keep the service waiting with one for each of the hosts."""
    constraints = spec.task_template.placement.constraints
    user_constraints: Sequence[str] = [
        constraint for constraint in constraints if not constraint.startswith(WAITS_FOR)
    ]
    constraints[:] = [*user_constraints, *(WAITS_FOR + hostname for hostname in sorted(hosts))]


def _show_waiting(plan: MigrationPlan, joined: Collection[str]) -> None:
    """Prints which hosts each service with data still waits for."""
    for name, hosts in sorted(plan.hosts.items()):
        if awaited := sorted(hosts.difference(joined)):
            click.echo(f"Service {name} has data, and starts after the move of {', '.join(awaited)}")
