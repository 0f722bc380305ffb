"""Asks the nodes what a deployment would find in the project's folders and paths, before any change."""

import posixpath
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up, is_running
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.requests import stack_filter
from swarmlet.compose.up.changes import listed
from swarmlet.compose.up.ownership.nesting import shown
from swarmlet.compose.up.translation import Translation
from swarmlet.rules.commands.notices import Notice
from swarmlet.rules.data.created_paths import created_paths
from swarmlet.rules.data.folder_writes import FolderUser, find_split, has_several_tasks, needs_own_nodes
from swarmlet.rules.data.volumes import local_mounts, reported_folder
from swarmlet.store.volumes import ignores_claims

_NAMES_MAX = 10


class FolderChecks:
    """Compares the folders of the services `specs`, by their keys, with the copies on the nodes."""

    def __init__(self, client: Client, translation: Translation, specs: Mapping[str, pb.ServiceSpec]) -> None:
        self._client = client
        self._translation = translation
        self._names = sorted(
            {mount.source for spec in specs.values() for mount in local_mounts(spec.task_template)}
            & translation.sources.keys()
        )

    def refuse(self, *, ending: str = "Nothing was changed", checks_splits: bool = True) -> None:
        """Raises CliError if a folder is split, or a task has changed a file that the deployment changes."""
        if not self._names:
            return
        nodes = {node.id: node for node in self._client.find(pb.Node)}
        volumes = self._client.read(self._client.control.ListVolumes, pb.ListVolumesRequest()).volumes
        tasks = list(
            filter(is_desired_up, self._client.find(pb.Task, stack_filter(self._translation.stack.name)))
        )
        problems: list[Notice] = []
        for name in self._names:
            copies = [v for v in volumes if v.name == name and v.exists and not v.HasField("superseded")]
            holders = [nodes[copy.node_id] for copy in copies if copy.node_id in nodes]
            is_folder = any(reported_folder(node, name) is not None for node in holders)
            check = self._translation.folder_checks.get(name, pb.FolderCheck(name=name))
            if not (is_folder or check.entries):
                continue
            answers = check_mounts(self._client, holders, pb.MountsCheck(folders=[check]))
            reports = {answer.node_id: report for answer in answers for report in answer.folders}
            users = [task for task in tasks if task.node_id and _mounts(task.spec, name)]
            if checks_splits and is_folder:
                claimed = next((copy.hostname for copy in copies if copy.HasField("claim")), "")
                problems += self._splits(name, holders, reports, users, nodes, claimed)
            # A copy that no task uses gets no files.
            for node_id in sorted(reports.keys() & ({task.node_id for task in users} or reports.keys())):
                if reports[node_id].conflicts:
                    problems.append(self._conflict(check, reports[node_id], nodes[node_id], users))
        if problems:
            raise CliError("\n".join([*(f"{p.text}. {p.remedy}." for p in problems), ending]))

    def fail_if_held_back(self) -> None:
        """Raises CliError after the deployment, if a task has changed one of its files since `refuse`."""
        nodes = self._client.find(pb.Node) if self._names else ()
        reports = (folder for node in nodes for folder in node.description.volumes.folders)
        if any(report.conflicts and report.name in self._names for report in reports):
            self.refuse(ending="All else was deployed", checks_splits=False)

    def _splits(
        self,
        name: str,
        holders: Sequence[pb.Node],
        reports: Mapping[str, pb.ProjectFolder],
        tasks: Sequence[pb.Task],
        nodes: Mapping[str, pb.Node],
        claimed_hostname: str,
    ) -> Iterator[Notice]:
        """Yields how the folder is split, if it is. A silent node counts as it last reported."""
        writes = {
            node.description.hostname: reports.get(node.id, reported).writes
            for node in holders
            if (reported := reported_folder(node, name)) is not None
        }
        users = [
            FolderUser(
                {
                    nodes[task.node_id].description.hostname
                    for task in tasks
                    if task.service_name == spec.name and is_running(task) and task.node_id in nodes
                },
                is_writer=any(not mount.read_only for mount in mounts),
                has_replicas=has_several_tasks(spec.mode),
                needs_own_nodes=needs_own_nodes(spec),
                ignores_claims=ignores_claims(spec.task_template.placement),
            )
            for spec in self._translation.stack.services.values()
            if (mounts := _mounts(spec.task_template, name))
        ]
        if split := find_split(name, writes, users, claimed_hostname):
            source = shown(self._translation.sources[name].relative)
            yield Notice(f"{source} is split: {split.text}", split.remedy)

    def _conflict(
        self, check: pb.FolderCheck, report: pb.ProjectFolder, node: pb.Node, tasks: Sequence[pb.Task]
    ) -> Notice:
        """Describes the files that the deployment and a task on that node change, with the ways out."""
        source, paths = self._translation.sources[check.name].relative, report.conflicts[:_NAMES_MAX]
        files = [source] if check.is_single_file else [posixpath.join(source, path) for path in paths]
        names = listed([shown(posixpath.normpath(file)) for file in files], report.conflict_count)
        removal = self._removal(check, paths, node, tasks)
        return Notice(
            f"this deployment changes {names}, which a task on {node.description.hostname} has changed too",
            f'To drop the task\'s version, run "{removal}", and deploy again. '
            'To keep both changes, get it with "swarmlet compose cp", and merge it first. If the program '
            "rewrites the file at each start, list its folder below x-swarmlet.files",
        )

    def _removal(
        self, check: pb.FolderCheck, paths: Sequence[str], node: pb.Node, tasks: Sequence[pb.Task]
    ) -> str:
        """Returns the command that drops the tasks' version of these files on that node."""

        def words(mount: pb.Mount) -> list[str]:
            if check.is_single_file:
                return ["cp", "/dev/null", mount.target]
            return ["rm", *(posixpath.join(mount.target, path) for path in paths)]

        for task in (task for task in tasks if task.node_id == node.id and is_running(task)):
            for mount in (mount for mount in _mounts(task.spec, check.name) if not mount.read_only):
                replica = f"{task.service_name}.{task.slot or task.node_id}"
                return shlex.join(["swarmlet", "service", "exec", replica, *words(mount)])
        services = self._translation.stack.services
        uses = (
            (key, mount) for key in services for mount in _mounts(services[key].task_template, check.name)
        )
        key, mount = min(uses, key=lambda use: use[1].read_only)
        program, *arguments = words(mount)
        return shlex.join(
            ["swarmlet", "compose", "run", "--no-deps", "--entrypoint", program, key, *arguments]
        )


def with_paths(client: Client, nodes: Sequence[pb.Node], specs: Iterable[pb.ServiceSpec]) -> list[pb.Node]:
    """Returns copies of the nodes that say which of the paths that these services may create have files.

    Nodes report that by themselves only once the services exist, which is too late for claiming volumes.
    """
    paths = sorted({path for spec in specs for path in created_paths(spec)})
    copies = {node.id: deepcopy(node) for node in nodes}
    for answer in check_mounts(client, nodes, pb.MountsCheck(paths=paths)) if paths else ():
        copies[answer.node_id].description.volumes.filled_paths[:] = answer.filled_paths
    return list(copies.values())


def check_mounts(client: Client, nodes: Collection[pb.Node], check: pb.MountsCheck) -> list[pb.CheckedMounts]:
    """Returns the answers of those nodes that are up."""
    ready = (node for node in nodes if node.status.state == pb.NODE_STATE_READY)
    node_ids = [node.id for node in ready if node.description.volumes.checks_mounts]
    if not node_ids:
        return []
    request = pb.CheckMountsRequest(node_ids=node_ids, check=check)
    return list(client.stream(client.control.CheckMounts, lambda: request))


def _mounts(spec: pb.TaskSpec, volume: str) -> list[pb.Mount]:
    return [mount for mount in local_mounts(spec) if mount.source == volume]
