"""Problems of local volumes: data that a task has left behind, or may be about to. Pure."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from itertools import chain, islice

from swarmlet.api import pb
from swarmlet.monitoring.problems.detection import CRITICAL, WARNING, Problem
from swarmlet.monitoring.rows import Row
from swarmlet.rules.data.folder_writes import FolderUser, find_split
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
        if service["volumes"]
        or service["createdPaths"]
        or (service["name"] in unnamed and not service["ignoresClaims"])
    ]
    if not at_risk:
        return
    claims = [claim for claim in claims if not claim["released"]]
    keys = {VolumeKey(claim["name"], claim["replica"]) for claim in claims}
    images = {claim["name"]: claim["image"] for claim in claims}
    default_hosts = {claim["name"]: claim["hostname"] for claim in claims if claim["isDefault"]}
    claimed = {claim["name"] for claim in claims if not claim["isDefault"]}
    hostnames = {claim["name"]: claim["hostname"] for claim in claims}
    unmarked = {(claim["name"], node_id) for claim in claims for node_id in claim["supersedes"]}
    holders: defaultdict[str, list[str]] = defaultdict(list)
    writes: defaultdict[str, dict[str, int]] = defaultdict(dict)
    for node in nodes.values():
        for name in node["volumes"]:
            if name in node["superseded"] or not node["folders"].get(name, True):
                continue
            if name not in node["folders"]:
                holders[name].append(node["name"])
            elif (
                node["folderWrites"][name] != pb.FOLDER_WRITES_SCRATCH and (name, node["id"]) not in unmarked
            ):
                holders[name].append(node["name"])
                writes[name][node["name"]] = node["folderWrites"][name]
    users = _folder_users(writes.keys(), services, tasks_of, nodes)
    for service in at_risk:
        tasks = tasks_of.get(service["id"], {}).values()
        unclaimed_volumes = [
            volume
            for volume in unnamed.get(service["name"], ())
            if images.get(volume["name"]) not in ("", service["image"])
        ]
        candidates = chain(
            _superseded_in_use(service, tasks, nodes, keys),
            _unshared_folders(service, writes, users, hostnames),
            _unclaimed_volume_problems(service, tasks, nodes, holders, claimed, default_hosts),
            _left_unnamed(service, unclaimed_volumes),
            _empty_paths(service, tasks, nodes, claims),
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


def _folder_users(
    names: Set[str],
    services: Iterable[Row],
    tasks_of: Mapping[str, Mapping[str, Row]],
    nodes: Mapping[str, Row],
) -> dict[str, list[FolderUser]]:
    """Returns the services that use each of these folders of projects."""
    users: dict[str, list[FolderUser]] = {name: [] for name in names}
    for service in services if names else ():
        hostnames: dict[str, set[str]] = {name: set() for name in names & {*service["volumes"]}}
        tasks = tasks_of.get(service["id"], {}).values()
        for task in tasks:
            if task["state"] == task["desired"] == "running" and task.get("node") in nodes:
                for name in names & {*task.get("volumes", ())}:
                    hostnames.setdefault(name, set()).add(nodes[task["node"]]["name"])
        for name, places in hostnames.items():
            is_on_host = service["hasSeveralTasks"] and any("isOnHostNetwork" in task for task in tasks)
            user = FolderUser(
                places,
                is_writer=name in service["volumes"],
                has_replicas=service["hasSeveralTasks"],
                needs_own_nodes=service["needsOwnNodes"] or is_on_host,
                ignores_claims=service["ignoresClaims"],
            )
            users[name].append(user)
    return users


def _unshared_folders(
    service: Row,
    writes: Mapping[str, Mapping[str, int]],
    users: Mapping[str, list[FolderUser]],
    claimed_hostnames: Mapping[str, str],
) -> Iterator[Problem]:
    """Yields a problem for each project folder with data that has more data, or users, on another node."""
    for name in (name for name in service["volumes"] if name in users):
        if split := find_split(name, writes[name], users[name], claimed_hostnames.get(name, "")):
            title = f"{service['name']} has written to a folder that its nodes do not share"
            reason = f"The {split.text}."
            yield Problem(
                CRITICAL,
                "volume",
                service["id"],
                title,
                reason,
                advice=f"{split.remedy}.",
                cause_id="unshared",
            )
        places = {hostname for user in users[name] if not user.ignores_claims for hostname in user.hostnames}
        private = {hostname for user in users[name] for hostname in user.hostnames} - places
        holders = writes[name].keys() - private
        if holders and len(places | holders) > 1:
            written, using = (", ".join(sorted(names)[:10]) for names in (holders, places))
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


def _empty_paths(
    service: Row, tasks: Iterable[Row], nodes: Mapping[str, Row], claims: Collection[Row]
) -> Iterator[Problem]:
    """Yields a problem for each path that a task sees empty, although another node has files there.

    That is so if 0.11 has placed the task, or if the files came later. A claim says that the node was meant.
    """
    for path in service["createdPaths"]:
        running = (task for task in tasks if task["state"] == task["desired"] == "running")
        used_ids = {task.get("node", "") for task in running} & nodes.keys()
        # Rows lack the values of labels. A node with a task is known to meet the constraints.
        fitting_ids = used_ids if service["constraints"] else nodes.keys()
        holders = sorted(
            nodes[node_id]["name"] for node_id in fitting_ids if path in nodes[node_id]["filledPaths"]
        )
        unclaimed_ids = used_ids - {claim["node"] for claim in claims if claim["name"] == path}
        empty = sorted(
            nodes[node_id]["name"] for node_id in unclaimed_ids if path in nodes[node_id]["emptyPaths"]
        )
        if holders and empty:
            yield Problem(
                WARNING,
                "volume",
                service["id"],
                f"{service['name']} runs where its path {path} is empty",
                f"The path has files on {', '.join(holders[:10])}, but none on {', '.join(empty[:10])}.",
                advice=(
                    f'Copy the files there, or run "swarmlet service restart {service["name"]}", which moves '
                    "the tasks unless a volume holds them."
                ),
                cause_id="empty-path",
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
