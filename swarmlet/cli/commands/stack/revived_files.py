"""Names the files that a rollback brings back into a folder where tasks write, and those that it cannot.

A node cannot tell a rollback from a deployment that adds the files again. So it also installs those that a
task had removed or renamed before the project dropped them.
"""

from collections.abc import Iterator
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.requests import stack_filter
from swarmlet.compose.up.changes import short_names
from swarmlet.compose.up.checkout.archive import Member, read_archive
from swarmlet.compose.up.checkout.folders import begins_database
from swarmlet.compose.up.ownership.nesting import shown
from swarmlet.compose.up.swarm.deployed import SOURCE_LABEL
from swarmlet.compose.up.sync.stale_files import stale_file_notices
from swarmlet.rules.commands.notices import Notice
from swarmlet.rules.data.folder_writes import is_scratch
from swarmlet.rules.data.project_files import is_folder
from swarmlet.stack.plan import DeploymentPlan

_ROOT = Path("/dev/null")
"""Stands for the mount's source, which a rollback does not need. Nothing of this computer lies below it."""


def revived_files(client: Client, plan: DeploymentPlan) -> Iterator[Notice]:
    """Yields a notice for each writable folder into which the rollback restores files. Raises CliError."""
    for change in plan.services:
        if change.current is None:
            continue
        present, earlier = (spec.task_template.container_spec for spec in (change.current.spec, change.spec))
        for mount in earlier.mounts:
            parts = [_parts(container, mount.target) for container in (present, earlier)]
            if not is_folder(mount) or mount.read_only or not all(parts) or parts[0] == parts[1]:
                continue
            if paths := _files(client, parts[1]).keys() - _files(client, parts[0]).keys():
                source = shown(client.get(pb.Config, parts[0][0]).spec.labels.get(SOURCE_LABEL, ""))
                text = (
                    f"the rollback brings back {short_names(_ROOT, paths)}, even if a task has removed them"
                )
                yield Notice(f"{source}: {text}", "Remove in a task those that are not to come back")


def check_restored(client: Client, plan: DeploymentPlan) -> None:
    """Raises CliError after a rollback if a task's version has stayed of a file that is no database or log.

    A rollback is not refused for that, as a deployment is: its other changes may be urgent.
    """
    specs = [
        change.spec
        for change in plan.services
        if change.current is not None
        and change.current.spec.task_template.container_spec.configs
        != change.spec.task_template.container_spec.configs
    ]
    containers = [spec.task_template.container_spec for spec in specs]
    folders = {
        mount.source: (container, mount)
        for container in containers
        for mount in container.mounts
        if is_folder(mount)
    }
    if not folders:
        return
    names = {spec.name for spec in specs}
    tasks = client.find(pb.Task, stack_filter(plan.stack.name))
    node_ids = {task.node_id for task in tasks if task.service_name in names and is_running(task)}
    nodes = [node for node in client.find(pb.Node) if node.id in node_ids]
    copies = [
        copy
        for node in nodes
        for copy in node.description.volumes.folders
        if copy.name in folders and copy.conflicts
    ]
    databases = {}
    for name in {copy.name for copy in copies}:
        container, mount = folders[name]
        files = _files(client, _parts(container, mount.target))
        databases[name] = {
            str(path.relative_to(_ROOT)) for path in files if begins_database(path, files[path].data)
        }
    if any(
        path not in databases[copy.name] and not is_scratch(copy.name, f"/{path}")
        for copy in copies
        for path in copy.conflicts
    ):
        notices = map(str, stale_file_notices(specs, nodes, databases))
        raise CliError("\n".join([*notices, "All else was rolled back"]))


def _parts(container: pb.ContainerSpec, target: str) -> list[str]:
    """The ids of the configs that hold the archive for the target."""
    parts = (
        config for config in container.configs if config.file.name == target and config.file.archive_part
    )
    return [config.config_id for config in sorted(parts, key=lambda config: config.file.archive_part)]


def _files(client: Client, ids: list[str]) -> dict[Path, Member]:
    """Returns the files in the archive that these configs hold."""
    archive = read_archive(b"".join(client.get(pb.Config, config_id).spec.data for config_id in ids), _ROOT)
    return (
        {path: member for path, member in archive.members.items() if not member.is_folder} if archive else {}
    )
