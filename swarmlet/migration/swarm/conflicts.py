"""Finds what has happened in Docker's swarm since the import, and would cost a service its data."""

from collections.abc import Collection, Iterator

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.client.client import Client
from swarmlet.migration.swarm.plan import MigrationPlan
from swarmlet.rules.data.storage import storages
from swarmlet.rules.data.volumes import expected_node_id
from swarmlet.rules.nodes.constraints import parse_constraints


def conflicts(client: Client, plan: MigrationPlan, joined: Collection[str]) -> list[str]:
    """Returns the conflicts between the two swarms that forbid continuing the migration.

    Only the first kind that occurs is returned: the advice of a later one would be wrong.
    """
    return (
        [*_in_both_swarms(client, plan)]
        or [*_other_copies(client, plan, joined)]
        or [*_changed_in_docker(client, plan)]
    )


def _in_both_swarms(client: Client, plan: MigrationPlan) -> Iterator[str]:
    """Yields an error for each service with data that has started here, and still runs in Docker."""
    hostnames = {node.id: node.description.hostname for node in client.find(pb.Node)}
    started = [task for task in client.find(pb.Task) if task.HasField("running_since") or is_running(task)]
    for service in client.find(pb.Service):
        name = service.spec.name
        here = {hostnames.get(task.node_id, "") for task in started if task.service_id == service.id} - {""}
        if here and name in plan.running and storages(service.spec.task_template):
            yield (
                f"service {name} runs in both swarms, here on {', '.join(sorted(here))} and in Docker on "
                f'{", ".join(sorted(plan.hosts[name]))}: run "docker service scale {name}=0". '
                "What it wrote in Docker since its move stays in that copy"
            )


def _other_copies(client: Client, plan: MigrationPlan, joined: Collection[str]) -> Iterator[str]:
    """Yields an error for each volume that has moved here while Docker uses a copy on another host."""
    claims = (copy.claim.spec for copy in client.find(pb.Volume) if copy.HasField("claim"))
    moved = {
        (claim.name, claim.replica): claim.hostname
        for claim in claims
        if claim.node_id != expected_node_id(claim.hostname)
    }
    for key, hostname in sorted(plan.claims.items()):
        if hostname not in joined and moved.get(key, hostname) != hostname:
            yield (
                f"volume {key.name} has moved here with {moved[key]}, and Docker uses another copy on "
                f'{hostname}: stop its services there with "docker service scale SERVICE=0"'
            )


def _changed_in_docker(client: Client, plan: MigrationPlan) -> Iterator[str]:
    """Yields an error for each service that has new hosts or mounts in Docker since its import."""
    imported = {service.spec.name: service.spec.task_template for service in client.find(pb.Service)}
    for spec in (spec for spec in plan.specs.services if spec.name in plan.running & imported.keys()):
        here = imported[spec.name]
        by_name = [
            constraint
            for constraint in parse_constraints(here.placement.constraints)
            if constraint.key == "node.hostname"
        ]
        nodes = [
            pb.Node(description=pb.NodeDescription(hostname=hostname)) for hostname in plan.hosts[spec.name]
        ]
        has_moved = not all(constraint.matches(node) for constraint in by_name for node in nodes)
        if has_moved or set(storages(spec.task_template)) - set(storages(here)):
            yield (
                f"service {spec.name} has its data elsewhere in Docker than at the import: "
                f'run "swarmlet service rm {spec.name}", and import again'
            )
