"""Takes one host out of a Docker swarm, which keeps its quorum until its last host leaves.

The order is: stop the services with data on the host, drain it, demote it, leave. Docker keeps the node as
Down, with its labels. Each step can be repeated.
"""

import json
import shlex
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from urllib.parse import quote

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker
from swarmlet.client.errors import CliError
from swarmlet.migration.engine import Engine, EngineError, Json
from swarmlet.migration.swarm.plan import MigrationPlan, role_constraints
from swarmlet.migration.swarm.source import DockerSwarm, hostname_of, stop_service, stopped_state
from swarmlet.provision.host import Refused
from swarmlet.provision.waiting import wait_until
from swarmlet.rules.data.storage import unnamed_storages
from swarmlet.rules.data.volumes import ANONYMOUS
from swarmlet.rules.nodes.constraints import node_matches

_TASK_LABEL = "com.docker.swarm.task.id"
_SERVICE_LABEL = "com.docker.swarm.service.name"
_HOLDER_LABEL = "swarmlet.keeps-volumes"
_STOP_TIMEOUT_SECONDS = 600.0
_TIMEOUT_SECONDS = 120.0
_FLUSH_INGRESS = """PATH=$PATH:/usr/sbin:/sbin
for table in nat filter; do iptables -w -t $table -F DOCKER-INGRESS 2>/dev/null || true; done"""
"""Flushes the ingress rules that Docker leaves behind, which would capture the published ports."""


def check_quorum(nodes: Iterable[Json], node_id: str) -> None:
    """Raises Refused unless a majority of the other managers is reachable."""
    others = [node for node in nodes if node["ID"] != node_id and node.get("ManagerStatus")]
    lost = [hostname_of(node) for node in others if node["ManagerStatus"].get("Reachability") != "reachable"]
    if lost and len(lost) * 2 >= len(others):
        raise Refused(
            f"without it Docker's swarm would lose its quorum, as {', '.join(lost)} cannot be reached: "
            f'bring that back, or run "docker node demote {" ".join(lost)}"'
        )


def is_last(swarm: DockerSwarm, plan: MigrationPlan, node: Json, joined: Collection[str]) -> bool:
    """Returns whether the node is Docker's only manager. Raises Refused if other hosts still need it."""
    if any(other["ID"] != node["ID"] and other.get("ManagerStatus") for other in swarm.nodes):
        return False
    with_data = set[str]().union(*plan.hosts.values())
    needed = (
        other
        for other in swarm.nodes
        if other["Status"]["State"] != "down" or hostname_of(other) in with_data
    )
    remaining = set(map(hostname_of, needed)) - {hostname_of(node), *joined}
    if remaining:
        raise Refused(
            f"it is the last manager of Docker's swarm, so it moves last: first move "
            f"{', '.join(sorted(remaining))}. "
            'A host that is gone for good needs "docker node rm"'
        )
    return True


def check_containers(engine: Engine) -> None:
    """Raises Refused for containers outside of services that would keep an overlay network alive."""
    overlays = _overlay_network_names(engine)
    for container in engine.get("/containers/json"):
        used = overlays.intersection(container["NetworkSettings"]["Networks"] or ())
        if used and _TASK_LABEL not in (container["Labels"] or ()):
            name = container["Names"][0].lstrip("/")
            raise Refused(
                f"container {name} is on a network of Docker's swarm: run "
                f'"docker network disconnect {min(used)} {name}", and connect it again after the move'
            )


def check_role(
    swarm: DockerSwarm, plan: MigrationPlan, node: Json, role: str, joined: Iterable[pb.Node]
) -> None:
    """Raises Refused if with its new role the host could not run a service that needs it."""
    name, before = hostname_of(node), from_docker(pb.Node, node)
    after = from_docker(pb.Node, {**node, "Spec": {**node["Spec"], "Role": role or node["Spec"]["Role"]}})
    docker = (from_docker(pb.Node, other) for other in swarm.nodes if other["Status"]["State"] != "down")
    others = {other.description.hostname: other for other in (*docker, *joined, after)}.values()
    problems = []
    for spec in plan.specs.services:
        fits = partial(node_matches, spec.task_template.placement.constraints)
        is_needed = name in plan.hosts.get(spec.name, ()) or not any(map(fits, others))
        if is_needed and fits(before) and not fits(after):
            problems.append(f'service {spec.name} has "{role_constraints(spec)[0]}"')
    if problems:
        raise Refused(
            f"it would become a {role}, but {', and '.join(problems)}: begin with another host, or "
            f"replace that by node.hostname=={name}, in the file and with one "
            '"docker service update --constraint-add NEW --constraint-rm OLD SERVICE"'
        )


def unnamed_losses(engine: Engine, hostname: str) -> Iterator[pb.Loss]:
    """Yields the data that the host's tasks have in volumes without a name."""
    for container, mount in _filled_volumes(engine):
        service, target, name = container["Labels"][_SERVICE_LABEL], mount["Destination"], mount["Name"]
        if unnamed_storages(pb.Task(unnamed_volumes=[pb.UnnamedVolume(target=target)])):
            yield pb.Loss(
                kind=pb.LOSS_KIND_EMPTY_VOLUME,
                text=f"service {service} would get an empty volume at {target}, and its files would stay "
                "in an anonymous volume",
                remedy=f"while it writes nothing, copy them from volume {name} on {hostname} to a named "
                "volume, and mount that, in Docker and in its file",
            )


def keep_unnamed_volumes(engine: Engine) -> None:
    """Keeps Docker from deleting the tasks' unnamed volumes with files, by a container that uses them."""
    for container, mount in _filled_volumes(engine):
        holder = {"Image": container["ImageID"], "Cmd": ["true"], "Labels": {_HOLDER_LABEL: ""}}
        binds = {"Binds": [f"{mount['Name']}:/kept"], "NetworkMode": "none"}
        engine.request("POST", "/containers/create", {**holder, "HostConfig": binds})
        service = container["Labels"][_SERVICE_LABEL]
        engine.host.say(f"the files of {service} at {mount['Destination']} stay in volume {mount['Name']}")


def drain(engine: Engine, manager: Engine, swarm: DockerSwarm, plan: MigrationPlan, node: Json) -> None:
    """Stops the services with data on the node, so that Docker starts them nowhere else, and drains it."""
    for service in swarm.services:
        name, slots = service["Spec"]["Name"], swarm.slots_of(service)
        if name in plan.hosts and hostname_of(node) in slots.values() and not stopped_state(service):
            engine.host.say(f"stopping {name} in Docker's swarm")
            stop_service(manager, swarm, service["ID"])
    current = manager.get(f"/nodes/{node['ID']}")
    manager.update("nodes", current, {**current["Spec"], "Availability": "drain"})


def wait_for_tasks(engine: Engine) -> None:
    """Waits until no task of Docker's runs on the host."""

    def why_not() -> str:
        names = [container["Names"][0].lstrip("/") for container in _labelled_containers(engine, _TASK_LABEL)]
        return f"Docker still runs {', '.join(names)}" if names else ""

    wait_until(why_not, _STOP_TIMEOUT_SECONDS)


def demote(engine: Engine) -> None:
    """Makes a manager demote itself, and waits until it is a worker."""
    status = engine.get("/info")["Swarm"]
    if not status.get("ControlAvailable"):
        return
    nodes = engine.get("/nodes")
    (node,) = (member for member in nodes if member["ID"] == status["NodeID"])
    if node["Spec"]["Role"] == "manager":
        check_quorum(nodes, node["ID"])
        engine.host.say("demoting it in Docker's swarm")
        engine.update("nodes", node, {**node["Spec"], "Role": "worker"})
    wait_until(
        lambda: "it is still a manager" if engine.get("/info")["Swarm"].get("ControlAvailable") else "",
        _TIMEOUT_SECONDS,
    )


def leave(engine: Engine, *, force: bool) -> None:
    """Leaves the swarm. Without `force`, Docker refuses that to a manager."""

    def why_not() -> str:
        try:
            if engine.get("/info")["Swarm"]["LocalNodeState"] != "inactive":
                engine.request("POST", f"/swarm/leave?force={int(force)}")
        except EngineError as error:
            return str(error)
        return ""

    wait_until(why_not, _TIMEOUT_SECONDS)


def clean_up(engine: Engine) -> None:
    """Waits until Docker's overlay networks are gone, and flushes its rules for published ports.

    Also removes the containers of `keep_unnamed_volumes`.
    """

    def why_not() -> str:
        names = ", ".join(sorted(_overlay_network_names(engine)))
        return f'the engine needs "systemctl restart docker": it still has {names}' if names else ""

    wait_until(why_not, _TIMEOUT_SECONDS)
    engine.shell(_FLUSH_INGRESS)
    for holder in _labelled_containers(engine, _HOLDER_LABEL, "all=1&"):
        # Docker removes its tasks' containers after it has left, with each volume that nothing else uses.
        with suppress(CliError):
            wait_until(
                lambda: "wait" if _labelled_containers(engine, _TASK_LABEL, "all=1&") else "",
                _TIMEOUT_SECONDS,
            )
            engine.delete(f"/containers/{holder['Id']}")


def _filled_volumes(engine: Engine) -> Iterator[tuple[Json, Json]]:
    """Yields the container and mount of each task's anonymous volume that has files."""
    for container in _labelled_containers(engine, _TASK_LABEL):
        for mount in (
            mount for mount in container["Mounts"] or () if ANONYMOUS.fullmatch(mount.get("Name", ""))
        ):
            directory = shlex.quote(engine.get(f"/volumes/{mount['Name']}")["Mountpoint"])
            if engine.shell(f"find {directory} -type f | head -n 1"):
                yield container, mount


def _labelled_containers(engine: Engine, label: str, query: str = "") -> list[Json]:
    return list(engine.get(f"/containers/json?{query}filters={quote(json.dumps({'label': [label]}))}"))


def _overlay_network_names(engine: Engine) -> set[str]:
    return {network["Name"] for network in engine.get("/networks") if network["Driver"] == "overlay"}
