"""The extension point at which features check users' changes. `swarmlet.admission` fills it."""

from collections.abc import Callable, Collection, Iterable, Sequence
from datetime import datetime
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.store.tables import Tables


class AdmissionChecks(NamedTuple):
    """The functions that `control` calls at each stage, in order. Each refuses by raising SwarmletError."""

    service_normalizers: Sequence[Callable[[pb.ServiceSpec], None]]
    """Bring a spec into its stored form, in place."""
    service_spec: Sequence[Callable[[pb.ServiceSpec], None]]
    service_endpoint: Sequence[Callable[[Tables, pb.ServiceSpec, Collection[str]], None]]
    """Check a new or changed endpoint. The last argument names the routes that move between services."""
    service_references: Sequence[Callable[[Tables, pb.ServiceSpec], None]]
    service_support: Sequence[Callable[[Tables, pb.ServiceSpec], None]]
    service_warnings: Sequence[Callable[[pb.ServiceSpec], Iterable[str]]]
    cluster_spec: Sequence[Callable[[pb.ClusterSpec], None]]
    cluster_change: Sequence[Callable[[Tables, pb.ClusterSpec], None]]
    cluster_mutators: Sequence[Callable[[Tables, pb.UpdateClusterRequest, pb.Cluster, datetime], None]]
    """Edit the cluster object that is about to be stored. The tables still have the old one."""
    secret_change: Sequence[Callable[[Tables, str, bytes | None], None]]
    """Check new data for the secret with that name. None stands for its removal."""
