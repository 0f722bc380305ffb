"""Decides what a Docker swarm's objects become, where each service's data is, and what does not carry over.

Pure. A spec is changed only where the service would otherwise start without its data, or not at all: the
next `stack deploy` would undo the change.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from swarmlet.api import pb
from swarmlet.api.constraints import node_matches
from swarmlet.api.docker_json import from_docker
from swarmlet.api.jobs import is_job
from swarmlet.api.storage import is_data_path
from swarmlet.api.volumes import SHARED, VolumeKey, is_local, local_mounts, volume_keys
from swarmlet.cli.migration import objects
from swarmlet.cli.migration.engine import Json
from swarmlet.cli.migration.secrets import why_unreadable
from swarmlet.cli.migration.source import STOPPED_LABEL, DockerSwarm, hostname_of

_NODE_ID = re.compile(r"\s*node\.id\s*([!=]=)\s*(\w+)\s*", re.IGNORECASE)
_ID_TEMPLATE = re.compile(r"\.(Node|Service)\.ID\b")


@dataclass
class Plan:
    specs: objects.Specs = field(default_factory=objects.Specs)
    hosts: dict[str, set[str]] = field(default_factory=dict)
    """By service, the hosts that have its data. It may start when all of them have joined."""
    claims: dict[VolumeKey, str] = field(default_factory=dict)
    """The host of each volume that is on only one."""
    held: set[str] = field(default_factory=set)
    """The services with data that claims alone would not keep waiting."""
    changes: list[str] = field(default_factory=list)
    """What will be different, or is left out on purpose."""
    problems: list[str] = field(default_factory=list)
    """What cannot be imported until the user acts."""


def make_plan(swarm: DockerSwarm) -> Plan:
    """Plans the import of a Docker swarm.

    Raises CliError and InvalidArgument for objects that cannot be read.
    """
    plan = Plan()
    specs = plan.specs
    specs.networks = [objects.network_spec(each) for each in swarm.networks if objects.is_made_by_users(each)]
    specs.configs = [from_docker(pb.ConfigSpec, each["Spec"]) for each in swarm.configs]
    for spec in (each["Spec"] for each in swarm.secrets):
        if reason := why_unreadable(spec):
            plan.problems.append(f'secret {spec["Name"]}: {reason}; create it with "swarmlet secret create"')
        else:
            specs.secrets.append(from_docker(pb.SecretSpec, spec))
    nodes = [from_docker(pb.Node, node) for node in swarm.nodes]
    networks = {network["Id"]: network["Name"] for network in swarm.networks}
    slots = {}
    for service in swarm.services:
        spec = _spec_before_the_move(swarm, service, networks)
        slots[spec.name] = swarm.slots_of(service)
        if is_job(spec.mode):
            plan.changes.append(f"job {spec.name} is left out, as it would run again")
        elif problem := _why_volumes_are_lost(spec, slots[spec.name]):
            plan.problems.append(f"service {spec.name}: {problem}")
            plan.hosts[spec.name] = set(slots[spec.name].values())
        else:
            specs.services.append(spec)
            plan.changes += [*_replace_node_ids(spec, swarm.nodes), *_losses(spec, service)]
    _place_data(plan, slots, nodes)
    plan.problems += objects.refusals(specs)
    for network in swarm.networks:
        if network["Ingress"] and set(network["Options"] or ()) - {objects.VXLAN_OPTION}:
            plan.changes.append(f"network {network['Name']} loses its options: the swarm has its own ingress")
    if swarm.has_autolock:
        plan.changes.append('autolock is off: turn it on with "swarmlet swarm update --autolock"')
    return plan


def _spec_before_the_move(swarm: DockerSwarm, service: Json, networks: Mapping[str, str]) -> pb.ServiceSpec:
    spec = objects.service_spec(service["Spec"], networks)
    if spec.mode.HasField("replicated"):
        spec.mode.replicated.replicas = swarm.replicas_of(service)
    spec.labels.pop(STOPPED_LABEL, None)
    return spec


def _why_volumes_are_lost(spec: pb.ServiceSpec, slots: Mapping[int, str]) -> str:
    """Returns why the tasks would look for their data under other names; empty if they would not."""
    for source in (mount.source for mount in _data_mounts(spec) if "{{" in mount.source):
        if _ID_TEMPLATE.search(source):
            return f"{source} has an id in its name, and ids change: give its data a fixed name"
        if ".Task.Slot" in source and max(slots, default=0) > spec.mode.replicated.replicas > 0:
            return f"its slots are {sorted(slots)}, and {source} needs them without gaps: scale it up"
    return ""


def _replace_node_ids(spec: pb.ServiceSpec, nodes: list[Json]) -> Iterator[str]:
    constraints = spec.task_template.placement.constraints
    hostnames = {node["ID"]: hostname_of(node) for node in nodes}
    for index, constraint in enumerate(constraints):
        if (match := _NODE_ID.fullmatch(constraint)) and match[2] in hostnames:
            constraints[index] = f"node.hostname{match[1]}{hostnames[match[2]]}"
            yield f"service {spec.name} gets {constraints[index]} for {constraint}: nodes get new ids"


def _losses(spec: pb.ServiceSpec, service: Json) -> Iterator[str]:
    if not spec.mode.replicated.replicas and service["Spec"]["Mode"].get("Replicated", {}).get("Replicas"):
        yield f"service {spec.name} gets 0 replicas, as its tasks have completed and would run again"
    fixed = {port.published_port for port in spec.endpoint_spec.ports}
    for port in service.get("Endpoint", {}).get("Ports") or ():
        if port.get("PublishedPort", 0) not in (0, *fixed):
            yield f"service {spec.name} may get another port for {port['PublishedPort']}, which Docker chose"
    for mount in spec.task_template.container_spec.mounts:
        if mount.type == pb.MOUNT_TYPE_VOLUME and not mount.source:
            yield f"service {spec.name} gets an empty volume at {mount.target}, as the volume has no name"


def _data_mounts(spec: pb.ServiceSpec) -> list[pb.Mount]:
    """Returns the mounts that make it matter where the service runs, or that it runs only once."""

    def has_data(mount: pb.Mount) -> bool:
        if mount.type == pb.MOUNT_TYPE_BIND:
            return not mount.read_only and is_data_path(mount.source)
        return (
            mount.type != pb.MOUNT_TYPE_TMPFS
            and bool(mount.source)
            and (_is_on_host(mount) or not mount.read_only)
        )

    return list(filter(has_data, spec.task_template.container_spec.mounts))


def _is_on_host(mount: pb.Mount) -> bool:
    return mount.type != pb.MOUNT_TYPE_CLUSTER and is_local(mount.volume_options.driver_config)


def _place_data(plan: Plan, slots: Mapping[str, Mapping[int, str]], nodes: list[pb.Node]) -> None:
    """Fills in hosts, claims and held. The tasks of global services need none: they move with their hosts."""
    stateful = [
        spec for spec in plan.specs.services if spec.mode.HasField("replicated") and _data_mounts(spec)
    ]
    uses = {spec.name: list(_volumes_in_use(spec, slots[spec.name])) for spec in stateful}
    holders: defaultdict[VolumeKey, set[str]] = defaultdict(set)
    for key, hostname in (use for each in uses.values() for use in each):
        holders[key].add(hostname)
    for key, hostnames in holders.items():
        # A host's copy can be claimed only once.
        if len(hostnames) == 1 and (key.replica == SHARED or len(holders.get(VolumeKey(key.name), ())) == 1):
            (plan.claims[key],) = hostnames
    for spec in stateful:
        hosts = plan.hosts[spec.name] = set(slots[spec.name].values())
        is_claimed = bool(uses[spec.name]) and all(key in plan.claims for key, _ in uses[spec.name])
        if not is_claimed or len(hosts) > 1:
            plan.held.add(spec.name)
        if not hosts:
            hosts.update(
                node.description.hostname for node in nodes if node.status.state != pb.NODE_STATE_DOWN
            )
            if local_mounts(spec.task_template):
                spec.task_template.placement.pin_volumes = True
                plan.changes.append(
                    f"service {spec.name} gets --pin-volumes: no task shows where its data is"
                )
        elif not is_claimed and any(map(_is_on_host, _data_mounts(spec))):
            plan.changes += _keep_on_hosts(spec, hosts, nodes)


def _volumes_in_use(spec: pb.ServiceSpec, slots: Mapping[int, str]) -> Iterator[tuple[VolumeKey, str]]:
    """Yields each local volume of each replica, with its host."""
    is_named_by_slot = any(".Task.Slot" in mount.source for mount in local_mounts(spec.task_template))
    # Docker's slots have gaps after scaling down.
    for rank, slot in enumerate(sorted(slots), start=1):
        task = pb.Task(
            spec=spec.task_template,
            slot=slot if is_named_by_slot else rank,
            service_name=spec.name,
            service_labels=spec.labels,
        )
        yield from ((key, slots[slot]) for key in volume_keys(task, spec.task_template.placement))


def _keep_on_hosts(spec: pb.ServiceSpec, hosts: set[str], nodes: list[pb.Node]) -> Iterator[str]:
    """Adds constraints, unless the service's own already exclude the hosts without its data."""
    constraints = spec.task_template.placement.constraints
    others = sorted({node.description.hostname for node in nodes if node_matches(constraints, node)} - hosts)
    if others:
        added = (
            [f"node.hostname=={min(hosts)}"]
            if len(hosts) == 1
            else [f"node.hostname!={each}" for each in others]
        )
        constraints.extend(added)
        yield f"service {spec.name} gets {' and '.join(added)}, to stay with its data: add that to its file"
