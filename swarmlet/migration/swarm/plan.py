"""Decides what a Docker swarm's objects become, where each service's data is, and what does not carry over.

Pure. A spec is changed only where the service would otherwise start without its data, or not at all.
`control.validation.import_guard` keeps the next `stack deploy` from undoing that.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import PERIOD_NS_MIN
from swarmlet.control.validation.import_guard import DOCKER_NODE_LABEL, IMPORT_GUARD_LABEL, PIN
from swarmlet.migration.engine import Json
from swarmlet.migration.swarm import objects
from swarmlet.migration.swarm.ipv6_ports import modes_without_ipv6
from swarmlet.migration.swarm.secrets import why_unreadable
from swarmlet.migration.swarm.source import STOPPED_LABEL, DockerSwarm, hostname_of, stopped_state
from swarmlet.rules.data.storage import Storage, storages, unnamed_storages
from swarmlet.rules.data.volumes import SHARED, VolumeKey, is_local, local_mounts, volume_keys
from swarmlet.rules.nodes.constraints import node_matches

_NODE_ID = re.compile(r"\s*node\.id\s*([!=]=)\s*(\w+)\s*", re.IGNORECASE)
_ID_TEMPLATE = re.compile(r"\.(Node|Service)\.ID\b")
_ROLE = re.compile(r"\s*node\.role\b", re.IGNORECASE)
_DOCKER_DELAY_NS = 5 * 10**9
"""The restart delay of a service that sets none."""
_UNFINISHED = {
    "updating": 'is under way: wait for it, or run "docker service rollback {}"',
    "paused": 'is paused: run "docker service rollback {}"',
    "rollback_started": "is being rolled back: wait for that",
    "rollback_paused": 'could not be rolled back: repair it with "docker service update {}"',
}
"""The advice for each update state in which a service's spec is not what its tasks run."""


@dataclass
class MigrationPlan:
    specs: objects.Specs = field(default_factory=objects.Specs)
    hosts: dict[str, set[str]] = field(default_factory=dict)
    """By service, the hosts that have its data. It may start when all of them have joined."""
    claims: dict[VolumeKey, str] = field(default_factory=dict)
    """The host of each volume that is on only one."""
    needs_constraint: set[str] = field(default_factory=set)
    """The services with data that claims alone would not keep waiting."""
    running: set[str] = field(default_factory=set)
    """The services with data that Docker has started, and not stopped."""
    modes_without_ipv6: set[pb.PublishMode.ValueType] = field(default_factory=set)
    """The modes of the ports that Docker serves over IPv4 only."""
    changes: list[str] = field(default_factory=list)
    """What will be different, or is left out on purpose."""
    problems: list[objects.Refusal] = field(default_factory=list)


def make_plan(swarm: DockerSwarm, joined: Iterable[pb.Node] = ()) -> MigrationPlan:
    """Plans the import of a Docker swarm into one with the `joined` nodes.

    Raises CliError and InvalidArgument for objects that cannot be read.
    """
    plan = MigrationPlan(modes_without_ipv6=modes_without_ipv6(swarm))
    specs = plan.specs
    specs.networks = [
        objects.network_spec(network) for network in swarm.networks if objects.is_made_by_users(network)
    ]
    specs.configs = [from_docker(pb.ConfigSpec, config["Spec"]) for config in swarm.configs]
    for spec in (secret["Spec"] for secret in swarm.secrets):
        if reason := why_unreadable(spec):
            hint = 'create it with "swarmlet secret create"'
            plan.problems.append(objects.Refusal("secret", spec["Name"], f"{reason}; {hint}"))
        else:
            specs.secrets.append(from_docker(pb.SecretSpec, spec))
    nodes = [from_docker(pb.Node, node) for node in swarm.nodes]
    networks = {network["Id"]: network["Name"] for network in swarm.networks}
    everywhere = [*nodes, *joined]
    slots = {}
    for service in swarm.services:
        spec = _spec_before_the_move(swarm, service, networks)
        name, task = spec.name, spec.task_template
        if is_job(spec.mode):
            plan.changes.append(f"job {name} is left out, as it would run again")
            continue
        places, unnamed = swarm.slots_of(service), _unnamed(swarm, spec)
        changes = [*_replace_node_ids(spec, swarm.nodes), *_losses(spec, service, unnamed)]
        changes += _short_period(
            spec, (docker_task for docker_task in swarm.tasks if docker_task["ServiceID"] == service["ID"])
        )
        if spec.mode.HasField("replicated") and (unnamed or _data_mounts(spec)):
            slots[name], plan.hosts[name] = places, set(places.values()) or _only_host(task, nodes)
            if places and not stopped_state(service):
                plan.running.add(name)
        elif role_constraints(spec) and storages(task) and (hosts := swarm.hosts_of(service)):
            # The tasks of a global service move with their hosts, but a promoted host would get one too.
            changes += _keep_on_hosts(spec, hosts, everywhere)
        if problem := unfinished_update(service) or _why_data_is_lost(spec, places, plan.hosts.get(name)):
            plan.problems.append(objects.Refusal("service", name, problem))
        else:
            if storages(task):
                _record_guard(spec)
            specs.services.append(spec)
            plan.changes += changes
    _place_data(plan, slots, nodes, everywhere)
    plan.problems += objects.refusals(specs)
    for network in swarm.networks:
        if network["Ingress"] and set(network["Options"] or ()) - {objects.VXLAN_OPTION}:
            plan.changes.append(f"network {network['Name']} loses its options: the swarm has its own ingress")
    if swarm.has_autolock:
        plan.changes.append('autolock is off: turn it on with "swarmlet swarm update --autolock"')
    return plan


def unfinished_update(service: Json) -> str:
    """Returns what to do about an update that has not ended; empty if there is none."""
    text = _UNFINISHED.get((service.get("UpdateStatus") or {}).get("State", ""))
    return f"its update {text.format(service['Spec']['Name'])}" if text else ""


def role_constraints(spec: pb.ServiceSpec) -> list[str]:
    return list(filter(_ROLE.match, spec.task_template.placement.constraints))


def _spec_before_the_move(swarm: DockerSwarm, service: Json, networks: Mapping[str, str]) -> pb.ServiceSpec:
    """Converts a Docker service to a spec, undoing the scaling to 0 by which the move has stopped it."""
    spec = objects.service_spec(service["Spec"], networks)
    if spec.mode.HasField("replicated"):
        spec.mode.replicated.replicas = swarm.replicas_of(service)
    spec.labels.pop(STOPPED_LABEL, None)
    return spec


def _only_host(task: pb.TaskSpec, nodes: list[pb.Node]) -> set[str]:
    """Returns the only host that the constraints allow, if the task mounts host paths; else an empty set."""
    allowed = _matching_hostnames(task.placement.constraints, nodes)
    return allowed if len(allowed) == 1 and any(storage.is_path for storage in storages(task)) else set()


def _why_data_is_lost(spec: pb.ServiceSpec, slots: Mapping[int, str], hosts: set[str] | None) -> str:
    """Returns why the tasks would look for their data elsewhere; empty if they would not."""
    paths = [storage.source for storage in storages(spec.task_template) if storage.is_path]
    if paths and hosts == set():
        return (
            f"no task shows which host has its data in {paths[0]}: "
            f'run "docker service update --constraint-add node.hostname==HOST {spec.name}"'
        )
    for source in (mount.source for mount in _data_mounts(spec) if "{{" in mount.source):
        if _ID_TEMPLATE.search(source):
            return f"{source} has an id in its name, and ids change: give its data a fixed name"
        if ".Task.Slot" in source and max(slots, default=0) > spec.mode.replicated.replicas > 0:
            return f"its slots are {sorted(slots)}, and {source} needs them without gaps: scale it up"
    return ""


def _replace_node_ids(spec: pb.ServiceSpec, nodes: list[Json]) -> Iterator[str]:
    """Rewrites `node.id` constraints as `node.hostname`, and yields a notice for each."""
    constraints = spec.task_template.placement.constraints
    hostnames = {node["ID"]: hostname_of(node) for node in nodes}
    for index, constraint in enumerate(constraints):
        if (match := _NODE_ID.fullmatch(constraint)) and match[2] in hostnames:
            constraints[index] = f"node.hostname{match[1]}{hostnames[match[2]]}"
            spec.labels[DOCKER_NODE_LABEL + match[2]] = hostnames[match[2]]
            yield (
                f"service {spec.name} gets {constraints[index]} for {constraint}, as nodes get new ids: "
                "change that in its file"
            )


def _losses(spec: pb.ServiceSpec, service: Json, unnamed: Iterable[Storage]) -> Iterator[str]:
    """Yields what the service does not keep: completed replicas, ports that Docker chose, unnamed volumes."""
    if not spec.mode.replicated.replicas and service["Spec"]["Mode"].get("Replicated", {}).get("Replicas"):
        yield f"service {spec.name} gets 0 replicas, as its tasks have completed and would run again"
    fixed = {port.published_port for port in spec.endpoint_spec.ports}
    for port in service.get("Endpoint", {}).get("Ports") or ():
        if port.get("PublishedPort", 0) not in (0, *fixed):
            yield f"service {spec.name} may get another port for {port['PublishedPort']}, which Docker chose"
    for storage in unnamed:
        yield (
            f"service {spec.name} gets an empty volume at {storage.target}, as the volume has no name: "
            "the move of its host refuses if that has files"
        )


def _short_period(spec: pb.ServiceSpec, tasks: Iterable[Json]) -> Iterator[str]:
    """Yields a warning if the service is rerun by a restart delay too short to count as periodic."""
    policy = spec.task_template.restart_policy
    is_short = _DOCKER_DELAY_NS < policy.delay_ns < PERIOD_NS_MIN
    is_repeated = policy.condition == pb.RESTART_CONDITION_ANY and not spec.endpoint_spec.ports
    if is_short and is_repeated and any(task["Status"].get("State") == "complete" for task in tasks):
        yield (
            f"service {spec.name} ends and is repeated every {policy.delay_ns // 10**9} s, so commands that "
            "wait for it fail: give it a restart delay of a minute or more, or deploy with --detach"
        )


def _unnamed(swarm: DockerSwarm, spec: pb.ServiceSpec) -> list[Storage]:
    """Returns the anonymous volumes that the spec declares, and its image if the manager has that."""
    container = spec.task_template.container_spec
    mounts = {Storage.of(mount).target: mount for mount in container.mounts}
    targets = {target.rstrip("/") for target in swarm.image_volumes.get(container.image, ())} - mounts.keys()
    targets |= {
        target for target, mount in mounts.items() if mount.type == pb.MOUNT_TYPE_VOLUME and not mount.source
    }
    return unnamed_storages(pb.Task(unnamed_volumes=[pb.UnnamedVolume(target=target) for target in targets]))


def _data_mounts(spec: pb.ServiceSpec) -> list[pb.Mount]:
    """Returns the mounts with data on a host, and the other volumes that must not get a second writer."""
    stored, local = storages(spec.task_template), local_mounts(spec.task_template)
    volumes = (pb.MOUNT_TYPE_VOLUME, pb.MOUNT_TYPE_CLUSTER)
    return [
        mount
        for mount in spec.task_template.container_spec.mounts
        if Storage.of(mount) in stored
        or mount in local
        or (mount.type in volumes and mount.source and not mount.read_only)
    ]


def _is_on_host(mount: pb.Mount) -> bool:
    """Whether the mount's data is on the host itself: no cluster volume, and no remote driver."""
    return mount.type != pb.MOUNT_TYPE_CLUSTER and is_local(mount.volume_options.driver_config)


def _place_data(
    plan: MigrationPlan,
    slots: Mapping[str, Mapping[int, str]],
    nodes: list[pb.Node],
    everywhere: list[pb.Node],
) -> None:
    """Adds the volume claims and constraints that keep the services of `slots` with their data.

    `everywhere` has the nodes of both swarms.
    """
    stateful = [spec for spec in plan.specs.services if spec.name in slots]
    uses = {spec.name: list(_volumes_in_use(spec, slots[spec.name])) for spec in stateful}
    holders: defaultdict[VolumeKey, set[str]] = defaultdict(set)
    for key, hostname in (use for service_uses in uses.values() for use in service_uses):
        holders[key].add(hostname)
    for key, hostnames in holders.items():
        # A host's copy can be claimed only once.
        if len(hostnames) == 1 and (key.replica == SHARED or len(holders.get(VolumeKey(key.name), ())) == 1):
            (plan.claims[key],) = hostnames
    for spec in stateful:
        hosts = plan.hosts[spec.name]
        is_claimed = bool(uses[spec.name]) and all(key in plan.claims for key, _ in uses[spec.name])
        if not is_claimed or len(hosts) > 1:
            plan.needs_constraint.add(spec.name)
            _record_guard(spec)
        if not hosts:
            hosts.update(
                node.description.hostname for node in nodes if node.status.state != pb.NODE_STATE_DOWN
            )
            if local_mounts(spec.task_template):
                spec.task_template.placement.pin_volumes = True
                _record_guard(spec, PIN)
                plan.changes.append(
                    f"service {spec.name} gets --pin-volumes, as no task shows where its data is: "
                    f'add "{PIN}" below x-swarmlet in its file'
                )
        elif not is_claimed and any(map(_is_on_host, _data_mounts(spec))):
            plan.changes += _keep_on_hosts(spec, hosts, everywhere)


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
    """Constrains the service to `hosts` and yields a notice, unless its own constraints already do that.

    Constraints on roles do not count: the first host that moves becomes a manager, and others may.
    """
    constraints = spec.task_template.placement.constraints
    user_constraints = [constraint for constraint in constraints if not _ROLE.match(constraint)]
    others, added = sorted(_matching_hostnames(user_constraints, nodes) - hosts), []
    if others:
        added = (
            [f"node.hostname!={hostname}" for hostname in others]
            if len(hosts) > 1
            else [f"node.hostname=={min(hosts)}"]
        )
        constraints.extend(added)
        yield f"service {spec.name} gets {' and '.join(added)}, to stay with its data: add that to its file"
    # Its own may have been added by `docker service update`, and be in no file either.
    excluding = [
        constraint
        for constraint in user_constraints
        if _matching_hostnames([constraint], nodes) != _matching_hostnames([], nodes)
    ]
    _record_guard(spec, *added, *(() if added and len(hosts) == 1 else excluding))


def _matching_hostnames(constraints: Sequence[str], nodes: Iterable[pb.Node]) -> set[str]:
    return {node.description.hostname for node in nodes if node_matches(constraints, node)}


def _record_guard(spec: pb.ServiceSpec, *parts: str) -> None:
    """Sets the import guard's label, and appends the settings that a later deploy must keep."""
    spec.labels[IMPORT_GUARD_LABEL] = ",".join(filter(None, [spec.labels.get(IMPORT_GUARD_LABEL), *parts]))
