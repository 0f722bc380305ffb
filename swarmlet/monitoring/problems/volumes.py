"""Problems of local volumes: data that a task has left behind, or may be about to. Pure."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain, islice

from swarmlet.monitoring.problems.detection import CRITICAL, WARNING, Problem
from swarmlet.monitoring.rows import Row
from swarmlet.rules.data.volumes import VolumeKey, volume_argument


def volume_problems(
    services: Collection[Row],
    tasks_of: Mapping[str, Mapping[str, Row]],
    nodes: Mapping[str, Row],
    claims: Iterable[Row],
) -> Iterator[Problem]:
    """Yields at most one problem for each node and service. A user's claim settles which copy counts."""
    yield from (_unreported(node) for node in nodes.values() if node["hasUnreportedVolumes"])
    unnamed: defaultdict[str, list[Row]] = defaultdict(list)
    for node in nodes.values():
        for volume in (volume for volume in node["unnamed"] if volume["hasData"]):
            unnamed[volume["service"]].append({**volume, "node": node["name"]})
    at_risk = [
        service
        for service in services
        if service["volumes"] or (service["name"] in unnamed and not service["ignoresClaims"])
    ]
    if not at_risk:
        return
    claims = [claim for claim in claims if not claim["released"]]
    keys = {VolumeKey(claim["name"], claim["replica"]) for claim in claims}
    images = {claim["name"]: claim["image"] for claim in claims}
    default_hosts = {claim["name"]: claim["hostname"] for claim in claims if claim["isDefault"]}
    claimed = {claim["name"] for claim in claims if not claim["isDefault"]}
    holders: defaultdict[str, list[str]] = defaultdict(list)
    for node in nodes.values():
        for name in node["volumes"]:
            if name not in node["superseded"] and node["folders"].get(name, True):
                holders[name].append(node["name"])
    # The nodes where tasks use each folder of a project that has data.
    users: dict[str, set[str]] = {
        name: set() for node in nodes.values() for name in node["folders"] if name in holders
    }
    for task in chain.from_iterable(tasks.values() for tasks in tasks_of.values()) if users else ():
        if task["state"] == "running" and task.get("node") in nodes:
            for name in users.keys() & task.get("volumes", ()):
                users[name].add(nodes[task["node"]]["name"])
    for service in at_risk:
        tasks = tasks_of.get(service["id"], {}).values()
        unclaimed_volumes = [
            volume
            for volume in unnamed.get(service["name"], ())
            if images.get(volume["name"]) not in ("", service["image"])
        ]
        candidates = chain(
            _superseded_in_use(service, tasks, nodes, keys),
            _unshared_folders(service, holders, users),
            _unclaimed_volume_problems(service, tasks, nodes, holders, claimed, default_hosts),
            _left_unnamed(service, unclaimed_volumes),
        )
        yield from islice(candidates, 1)


def _unreported(node: Row) -> Problem:
    return Problem(
        WARNING,
        "node",
        f"volumes-of-{node['id']}",
        f"Not all volumes of {node['name']} are known",
        "It has too many to report, so a new task may miss its data there.",
        advice=f'Remove unused volumes with "swarmlet volume rm --node {node["name"]} VOLUME".',
    )


def _superseded_in_use(
    service: Row, tasks: Iterable[Row], nodes: Mapping[str, Row], claimed: Collection[VolumeKey]
) -> Iterator[Problem]:
    """Yields a problem for each running task that uses a superseded copy of a volume.

    Up to release 0.6, a claim for another node let the tasks keep running.
    """
    if service["mode"] != "replicated" or service["ignoresClaims"]:
        return
    for task in tasks:
        node = nodes.get(task.get("node", ""))
        if node is None or not task["state"] == task["desired"] == "running":
            continue
        for name in sorted(node["superseded"].keys() & task.get("volumes", ())):
            replica_key = VolumeKey(name, task.get("slot", 0))
            argument = volume_argument(replica_key if replica_key in claimed else VolumeKey(name))
            yield Problem(
                CRITICAL,
                "volume",
                service["id"],
                f"{service['name']} runs on a superseded copy of its data",
                f"Volume {name} on {node['name']} was {node['superseded'][name]}. What the service writes "
                "there is in no backup, and its next task will not see it.",
                advice=(
                    f'To keep this copy: "swarmlet volume claim --force {argument} {node["name"]}". '
                    f'To change to the other one: "swarmlet service restart {service["name"]}".'
                ),
                cause_id="superseded",
            )


def _unshared_folders(
    service: Row, holders: Mapping[str, list[str]], users: Mapping[str, set[str]]
) -> Iterator[Problem]:
    """Yields a warning for each written project folder that has data or users on more than one node."""
    for name in service["volumes"]:
        if name in users and len(users[name].union(holders[name])) > 1:
            written, using = (", ".join(sorted(names)[:10]) for names in (holders[name], users[name]))
            yield Problem(
                WARNING,
                "volume",
                service["id"],
                f"{service['name']} has written to a folder that its nodes do not share",
                f"Volume {name} has data on {written}, and is used on {using or 'no node'}. "
                "Each copy is kept, but a task sees only that of its node.",
                advice=(
                    f'To run all tasks on one copy: "swarmlet volume claim {name} NODE"; '
                    '"swarmlet volume export --node" gets the others. If the data does not matter, '
                    "list the folder below x-swarmlet.files."
                ),
                cause_id="unshared",
            )


def _left_unnamed(service: Row, volumes: list[Row]) -> Iterator[Problem]:
    """Yields a warning if earlier tasks of the service have left data in these anonymous volumes."""
    if volumes:
        targets, hostnames = (
            ", ".join(sorted({volume[key] for volume in volumes})[:10]) for key in ("target", "node")
        )
        yield Problem(
            WARNING,
            "volume",
            service["id"],
            f"{service['name']} has left data in an anonymous volume",
            f"An earlier task wrote to {targets} on {hostnames}. "
            "The data is kept, but new tasks start without it.",
            advice=(
                '"swarmlet volume ls" lists such volumes, and "swarmlet volume rm" removes them. '
                "Mount a named volume there, or use --pin-volumes. "
                "--pin-volumes=false says that the data does not matter."
            ),
            cause_id="anonymous",
        )


def move_ends(claims: Iterable[Row]) -> dict[str, float]:
    """Returns when the last move of each volume ended, by name; infinity while it is in progress."""
    ends: dict[str, float] = {}
    for claim in claims:
        if claim["move"]["to"]:
            end = claim["updated"] if claim["move"]["state"] in ("done", "failed") else math.inf
            ends[claim["name"]] = max(end, ends.get(claim["name"], 0))
    return ends


def _unclaimed_volume_problems(
    service: Row,
    tasks: Iterable[Row],
    nodes: Mapping[str, Row],
    holders: Mapping[str, list[str]],
    claimed: set[str],
    default_hosts: Mapping[str, str],
) -> Iterator[Problem]:
    """Yields the unclaimed volumes that a task has left behind, or that one replica has on several nodes.

    `default_hosts` are the nodes where databases were pinned by default. Another copy may be the better one.
    """

    def problem(severity: str, title: str, reason: str, volume: str, since: float = 0) -> Problem:
        remedy = f'Choose the copy to keep with "swarmlet volume claim {volume} NODE".'
        if host := default_hosts.get(volume):
            remedy = (
                f'To keep the copy on {host}: "swarmlet volume claim {volume} {host}". '
                f'To change to another: "swarmlet volume claim --force {volume} NODE".'
            )
        if service["replicas"] != 1:
            remedy = f'"swarmlet volume ls --filter name={volume}" shows where the data is.'
        return Problem(severity, "volume", service["id"], title, reason, since, remedy)

    for task in tasks:
        left_names = [name for name in task.get("leftVolumes", ()) if name not in claimed]
        if left_names and any(task["leftOn"] in holders.get(name, ()) for name in left_names):
            now_on = nodes.get(task["node"], {}).get("name", "another node")
            reason = (
                f"Volume {', '.join(left_names)} stayed on {task['leftOn']}, which could not run the task. "
                f"It started on {now_on}, with another volume of that name."
            )
            yield problem(
                CRITICAL,
                f"{service['name']} has left its data behind",
                reason,
                left_names[0],
                task["created"],
            )
    if service["mode"] == "replicated" and service["replicas"] == 1:
        for name in service["volumes"]:
            if name not in claimed and len(holders.get(name, ())) > 1:
                title = f"Volume {name} of {service['name']} is on {len(holders[name])} nodes"
                reason = (
                    f"Each has its own data: {', '.join(sorted(holders[name])[:10])}. "
                    "The task sees only that of its node."
                )
                yield problem(WARNING, title, reason, name)
