"""Names the files that a rollback brings back into a folder where tasks write.

A node cannot tell a rollback from a deployment that adds the files again. So it also installs those that a
task had removed or renamed before the project dropped them.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from swarmlet.api import pb
from swarmlet.client.client import Client
from swarmlet.compose.up.changes import short_names
from swarmlet.compose.up.checkout.archive import read_archive
from swarmlet.compose.up.ownership.nesting import shown
from swarmlet.compose.up.swarm.deployed import SOURCE_LABEL
from swarmlet.rules.commands.notices import Notice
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
            if paths := _files(client, parts[1]) - _files(client, parts[0]):
                source = shown(client.get(pb.Config, parts[0][0]).spec.labels.get(SOURCE_LABEL, ""))
                text = (
                    f"the rollback brings back {short_names(_ROOT, paths)}, even if a task has removed them"
                )
                yield Notice(f"{source}: {text}", "Remove in a task those that are not to come back")


def _parts(container: pb.ContainerSpec, target: str) -> list[str]:
    """The ids of the configs that hold the archive for the target."""
    parts = (
        config for config in container.configs if config.file.name == target and config.file.archive_part
    )
    return [config.config_id for config in sorted(parts, key=lambda config: config.file.archive_part)]


def _files(client: Client, ids: list[str]) -> set[Path]:
    """Returns the paths of the files in the archive that these configs hold."""
    archive = read_archive(b"".join(client.get(pb.Config, config_id).spec.data for config_id in ids), _ROOT)
    return {path for path, member in archive.members.items() if not member.is_folder} if archive else set()
