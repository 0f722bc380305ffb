"""A Docker swarm in memory, behind `Engine`. It reschedules tasks, and fails if it loses its quorum."""

import json
from copy import deepcopy
from urllib.parse import parse_qs, urlsplit

from swarmlet.migration.engine import Engine, EngineError
from swarmlet.migration.swarm import secrets
from swarmlet.migration.swarm.source import DockerSwarm


def a_docker_node(name, role="manager", state="ready", **labels):
    node = {
        "ID": f"id{name}",
        "Version": {"Index": 1},
        "Spec": {"Role": role, "Availability": "active", "Labels": labels},
        "Description": {"Hostname": name},
        "Status": {"State": state},
    }
    if role == "manager":
        node["ManagerStatus"] = {"Reachability": "reachable" if state == "ready" else "unreachable"}
    return node


def a_docker_service(name, *mounts, replicas=1, **placement):
    """Builds a service's JSON. Each mount is a volume's name, a path, or Docker's JSON."""
    mounts = [
        {"Type": "bind" if mount[0] == "/" else "volume", "Source": mount}
        if isinstance(mount, str)
        else mount
        for mount in mounts
    ]
    container = {"Image": "app:1", "Mounts": [{"Target": f"/{n}", **mount} for n, mount in enumerate(mounts)]}
    return {
        "ID": name,
        "Version": {"Index": 1},
        "Spec": {
            "Name": name,
            "TaskTemplate": {"ContainerSpec": container, "Placement": placement},
            "Mode": {"Replicated": {"Replicas": replicas}},
        },
    }


def a_docker_network(name, subnet="10.0.1.0/24", **options):
    return {
        "Id": f"id{name}",
        "Name": name,
        "Scope": "swarm",
        "Driver": "overlay",
        "Ingress": False,
        "IPAM": {"Config": [{"Subnet": subnet}]},
        "Options": options,
        "Labels": None,
    }


def a_docker_task(service, hostname, slot=1, second=0):
    return {
        "ServiceID": service,
        "NodeID": f"id{hostname}",
        "Slot": slot,
        "CreatedAt": f"2026-01-01T00:00:{second:02}Z",
        "DesiredState": "running",
        "Status": {"ContainerStatus": {"ContainerID": "c"}},
    }


def a_docker_swarm(nodes, services, tasks):
    return DockerSwarm(nodes, networks=[], configs=[], secrets=[], services=services, tasks=tasks)


class Docker:
    """Fakes the engines of a swarm. `hostN` is at 10.0.0.N, and `changed` is called after every change."""

    def __init__(self, swarm, monkeypatch, changed):
        self.swarm, self._changed = swarm, changed
        self.members = {node["Description"]["Hostname"] for node in swarm.nodes}
        self.files = {}
        self.command_line = b"dockerd\0"
        self.answers = {}
        """The responses about images, volumes and containers, by host and path."""
        self.starts = []
        """The service id of each task that Docker has rescheduled."""
        for name in ("request", "shell", "read_file", "write_file", "remove_files"):
            method = getattr(self, f"_{name}")
            monkeypatch.setattr(Engine, name, lambda e, *args, call=method: call(_hostname(e), *args))
        for module in ("importer", "move"):
            monkeypatch.setattr(f"swarmlet.migration.swarm.{module}.{secrets.read_secrets.__name__}", _read)

    def node(self, name):
        return next(node for node in self.swarm.nodes if node["ID"] == f"id{name}")

    def _request(self, host, method, url, body=None):
        path, node = urlsplit(url).path, self.node(host)
        is_manager = host in self.members and "ManagerStatus" in node
        if path == "/info":
            status = {"NodeID": node["ID"], "NodeAddr": f"10.0.0.{host[-1]}", "LocalNodeState": "active"}
            status = status if host in self.members else {"NodeID": "", "LocalNodeState": "inactive"}
            return {"DockerRootDir": "/docker", "Swarm": {**status, "ControlAvailable": is_manager}}
        if path.startswith(("/images/", "/volumes/", "/containers/")):
            if (host, path) not in self.answers and path.startswith("/images/"):
                raise EngineError("No such image", 404)
            is_drained = node["Spec"]["Availability"] == "drain"
            return [] if is_drained and path == "/containers/json" else self.answers.get((host, path), [])
        if path == "/networks":
            return deepcopy(self.swarm.networks) if host in self.members else []
        if path == "/swarm":
            return {"Spec": {}}
        if path == "/swarm/leave":
            return self._leave(host, is_manager, parse_qs(urlsplit(url).query)["force"] == ["1"])
        if not is_manager:
            raise EngineError("This node is not a swarm manager", 503)
        kind, *rest = path.split("/")[1:]
        if not rest:
            return deepcopy(getattr(self.swarm, kind))
        found = next(stored for stored in getattr(self.swarm, kind) if stored["ID"] == rest[0])
        if method == "GET":
            return deepcopy(found)
        found["Spec"] = body
        self._reconcile()
        return self._changed()

    def _leave(self, host, is_manager, is_forced):
        if is_manager and not is_forced:
            raise EngineError("Use --force", 503)
        assert not is_manager or self.members == {host}, "the quorum is lost"
        assert all(task["NodeID"] != f"id{host}" for task in self.swarm.tasks)
        self.members.remove(host)
        self._changed()

    def _reconcile(self):
        stopped = {s["ID"] for s in self.swarm.services if not s["Spec"]["Mode"]["Replicated"]["Replicas"]}
        active = [node["ID"] for node in self.swarm.nodes if node["Spec"]["Availability"] == "active"]
        self.swarm.tasks = [task for task in self.swarm.tasks if task["ServiceID"] not in stopped]
        for task in (task for task in self.swarm.tasks if task["NodeID"] not in active):
            task["NodeID"] = next(iter(active), "")
            self.starts.append(task["ServiceID"])
        for node in (node for node in self.swarm.nodes if node["Spec"]["Role"] == "worker"):
            node.pop("ManagerStatus", None)

    def _shell(self, host, script):
        return self.command_line if "cmdline" in script else b"tmpfs\n"

    def _read_file(self, host, path):
        return json.loads(self.files.get((host, path), "null"))

    def _write_file(self, host, path, content):
        self.files[host, path] = json.dumps(content)
        self._changed()

    def _remove_files(self, host, *paths):
        for path in paths:
            self.files.pop((host, path), None)
        self._changed()


def _hostname(engine):
    return f"host{engine.host.destination.host[-1]}"


def _read(_manager, listed):
    for secret in listed:
        secret["Spec"]["Data"] = "czNjcmV0"
