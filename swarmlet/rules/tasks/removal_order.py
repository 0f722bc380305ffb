"""The order in which scaling down removes replicas without an identity, for the orchestrator and previews."""

from collections.abc import Generator, Mapping

from swarmlet.api import pb
from swarmlet.rules.data.project_files import is_folder
from swarmlet.rules.data.storage import data_mounts, unnamed_storages
from swarmlet.rules.nodes.spread import spread_labels, surplus_ranks

IDLE, BAD_REVISION = 1, 2
"""A slot's faults, which add up. The slots with the highest sum are removed first."""


def removal_order(
    template: pb.TaskSpec,
    tasks: Mapping[int, pb.Task],
    nodes: Mapping[int, pb.Node],
    faults: Mapping[int, int],
) -> Generator[None, None, list[int]]:
    """Returns the slots' numbers: faulty ones, then those in the fullest zones and nodes, then the highest.

    All mappings are by slot number; a slot may lack a node. Yields where planning may pause.
    """
    has_folder = any(is_folder(mount) and not mount.read_only for mount in template.container_spec.mounts)
    has_data = has_folder or bool(data_mounts(template))
    for number, task in tasks.items():
        has_data = has_data or bool(unnamed_storages(task, nodes.get(number)))
        yield
    if has_data:
        # Whose data stays behind must not depend on labels, or on where an idle replica is being tried.
        serving = {number: node for number, node in nodes.items() if not faults[number] & IDLE}
        ranks = yield from surplus_ranks(serving, [], {})
    else:
        ranks = yield from surplus_ranks(nodes, spread_labels(template), faults)

    def expendability(number: int) -> tuple[int, bool, tuple[int, ...]]:
        return faults[number], number not in ranks, ranks.get(number, (number,))

    return sorted(tasks, key=expendability, reverse=True)
