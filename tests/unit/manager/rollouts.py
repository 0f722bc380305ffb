"""Builders, conditions and checks for tests of whole updates."""

from collections.abc import Callable
from typing import Any

from swarmlet.api import pb
from tests.builders import a_node, a_service
from tests.unit.manager.harness import Cluster

SECOND = 1_000_000_000


def a_web(replicas: int = 6, *, image: str = "image:1", policy: Any = None, **config: Any) -> pb.Service:
    """Builds the service "web" with `config` as its update config and `policy` as its restart policy."""
    config.setdefault("parallelism", 2)
    service = a_service("web", replicas=replicas, update_config=pb.UpdateConfig(**config))
    service.spec.task_template.container_spec.image = image
    if policy is not None:
        service.spec.task_template.restart_policy.CopyFrom(policy)
    return service


def settled(*objects: pb.Service | pb.Secret, nodes: int = 3) -> Cluster:
    """A cluster in which everything has been running for a while."""
    cluster = Cluster(*(a_node(f"n{i}") for i in range(nodes)), *objects)
    cluster.run(30)
    return cluster


def update_state(cluster: Cluster) -> pb.UpdateState.ValueType:
    return cluster.service().update_status.state


def is_completed(cluster: Cluster) -> Callable[[], bool]:
    return lambda: update_state(cluster) == pb.UPDATE_STATE_COMPLETED


def is_paused(cluster: Cluster) -> Callable[[], bool]:
    return lambda: update_state(cluster) == pb.UPDATE_STATE_PAUSED


def at_least_serving(count: int) -> Callable[[Cluster], None]:
    def check(cluster: Cluster) -> None:
        serving = [t for t in cluster.serving() if t.desired_state == pb.TASK_STATE_RUNNING]
        assert len(serving) >= count, f"only {len(serving)} serve"

    return check
