"""Which services of the swarm have which volumes, and on which nodes these are. Pure."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath

from swarmlet.api import pb
from swarmlet.rules.data.project_files import is_known_as_empty
from swarmlet.rules.data.volumes import SHARED, is_path


@dataclass(frozen=True)
class Layout:
    """The deployed services' volumes and their nodes. Services are identified by their names in the swarm."""

    specs: Mapping[str, pb.ServiceSpec] = field(default_factory=dict)
    """The specs of the project's deployed services."""
    volumes: Sequence[pb.Volume] = ()
    nodes: Sequence[pb.Node] = ()

    def mounts_of(self, service: str) -> dict[str, str]:
        """Returns the service's volumes by target. After `down`, their claims tell which it had."""
        if service in self.specs:
            return {mount.target: mount.source for mount in self._container(service).mounts}
        uses = ((use, volume) for volume in self.volumes for use in volume.claim.uses)
        return {use.target: volume.name for use, volume in uses if use.service == service}

    def targets_of(self, service: str) -> set[str]:
        """Returns where the deployed service has mounts or files."""
        container = self._container(service)
        return {
            *(mount.target for mount in container.mounts),
            *(config.file.name for config in container.configs),
        }

    def has_label(self, service: str, target: str, label: str) -> bool:
        """Whether the deployed service's mount at that target has the label."""
        mounts = self._container(service).mounts
        return any(mount.target == target and label in mount.volume_options.labels for mount in mounts)

    def writers_at(self, volume: str, relative: PurePosixPath) -> list[str]:
        """Returns the services that are not stopped, and may write to the volume's subfolder `relative`."""
        writers = []
        for name, spec in self.specs.items():
            if spec.mode.HasField("replicated") and not spec.mode.replicated.replicas:
                continue
            targets = set(map(PurePosixPath, self.targets_of(name)))
            mounts = (m for m in self._container(name).mounts if m.source == volume and not m.read_only)
            steps = (relative, *relative.parents[:-1])
            if any(targets.isdisjoint(mount.target / step for step in steps) for mount in mounts):
                writers.append(name)
        return writers

    def homes(self, names: Iterable[str]) -> dict[str, str]:
        """Returns the node of each of these named volumes that is pinned as a whole."""
        volume_names = {name for name in names if not is_path(name)}
        claimed = (
            volume for volume in self.volumes if volume.HasField("claim") and not volume.HasField("unnamed")
        )
        return {
            v.name: v.hostname for v in claimed if v.name in volume_names and v.claim.spec.replica == SHARED
        }

    def unable_node(self, volume: str) -> str:
        """Returns a node that has or may get the volume, but cannot prepare data folders itself; else ""."""
        home = self.homes([volume]).get(volume)
        engines = (node.description for node in self.nodes if node.description.engine.runtime == "docker")
        unable = (node for node in engines if not node.volumes.keeps_folders)
        return min((node.hostname for node in unable if home in (None, node.hostname)), default="")

    def is_filled_by_engine(self, volume: str) -> bool:
        """Whether a node has files in the volume, and no user has imported them."""
        inventories = (node.description.volumes for node in self.nodes)
        return any(
            volume in inventory.names
            and volume not in (*inventory.empty, *(record.name for record in inventory.imported))
            for inventory in inventories
        )

    def is_empty(self, volume: str) -> bool:
        """Whether the nodes that have the volume are known to have nothing in it."""
        holders = [node for node in self.nodes if volume in node.description.volumes.names]
        return bool(holders) and all(is_known_as_empty(node, volume) for node in holders)

    def _container(self, service: str) -> pb.ContainerSpec:
        return self.specs.get(service, pb.ServiceSpec()).task_template.container_spec
