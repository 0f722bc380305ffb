"""Notices about project files that a node has not updated or removed as deployed. Pure."""

from collections.abc import Iterator, Mapping, Sequence, Set

from swarmlet.api import pb
from swarmlet.compose.up.changes import listed
from swarmlet.rules.commands.notices import Notice
from swarmlet.rules.data.project_files import is_folder, saved_files


def stale_file_notices(
    specs: Sequence[pb.ServiceSpec], nodes: Sequence[pb.Node], databases: Mapping[str, Set[str]]
) -> Iterator[Notice]:
    """Yields notices about files that nodes have not updated or removed in the services' volumes.

    `databases` are the paths of the project's databases, by volume.
    """
    mounts = [(spec, mount) for spec in specs for mount in spec.task_template.container_spec.mounts]
    # The advice is for a service that may write.
    mounts.sort(key=lambda pair: not pair[1].read_only)
    users = {mount.source: (spec, mount) for spec, mount in mounts if is_folder(mount)}
    for node in nodes:
        superseded = {mark.name for mark in node.description.volumes.superseded}
        for copy in node.description.volumes.folders:
            if copy.name not in users.keys() - superseded:
                continue
            location = f"in volume {copy.name} on {node.description.hostname}"
            for reason, remedy in _reasons(copy, *users[copy.name], databases.get(copy.name, frozenset())):
                yield Notice(f"NOT updated {location}, {reason}", remedy)
            if copy.kept:
                yield Notice(
                    f"NOT removed {location}, although this checkout lacks them, because git is not known to "
                    f"have tracked them: {listed(copy.kept, copy.kept_count)}",
                    "They now count as a task's files: remove in a task those that are no data",
                )


def _reasons(
    copy: pb.ProjectFolder, spec: pb.ServiceSpec, mount: pb.Mount, databases: Set[str]
) -> Iterator[tuple[str, str]]:
    """Yields a reason and a remedy for each group of conflicting files that the node has not updated."""
    if live := [path for path in copy.conflicts if path in databases]:
        yield f"because a database in use is never replaced: {', '.join(live)}", ""
    act = "remove the file in a task"
    if mount.target in saved_files(spec.task_template.container_spec):
        act = f"empty the file (\"swarmlet service exec {spec.name} sh -c ': >{mount.target}'\")"
    hint = f'For the project\'s version, {act}, and run "swarmlet service restart {spec.name}"'
    hint += '. That discards what was saved. To keep both changes, merge them and use "swarmlet compose cp"'
    others = [path for path in copy.conflicts if path not in databases]
    if changed := [path for path in others if path not in copy.unrecorded]:
        yield f"because a task has written there too: {', '.join(changed)}", hint
    if unrecorded := [path for path in others if path in copy.unrecorded]:
        yield (
            "because it has other versions that it does not know as the project's (they were imported, a "
            f"task made them, or .swarmlet-files was removed): {', '.join(unrecorded)}",
            hint,
        )
    if copy.conflict_count > len(copy.conflicts):
        yield f"and named once those are settled: {copy.conflict_count - len(copy.conflicts)} more", ""
