"""How many replicas a service gets by what its tasks use, and when."""

from __future__ import annotations

from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator.autoscale import replicas_for
from tests.builders import a_node, a_service
from tests.unit.manager.harness import Cluster

REPORT_SECONDS = 15


@pytest.mark.parametrize(
    ("replicas", "shares", "wanted"),
    [
        (4, [0.5, 0.5, 0.5, 0.5], 4),
        (4, [0.54] * 4, 4),  # a difference of less than a tenth
        (4, [0.75] * 4, 6),
        (4, [0.25] * 4, 2),
        (4, [1.0, 0.0, 1.0, 0.0], 4),
        (1, [10.0], 5),  # at most four more at a time
        (20, [5.0] * 20, 40),  # or twice as many
        (4, [], 4),
        (4, [1.0], 4),  # who was not measured may be idle
        (4, [0.6, 0.9, 0.9], 5),
        (4, [0.1, 0.1], 3),  # who was not measured may be busy
    ],
)
def test_as_many_replicas_as_would_use_half_of_their_processors(
    replicas: int, shares: list[float], wanted: int
) -> None:
    assert replicas_for(replicas, 0.5, shares) == wanted


def autoscaled(replicas: int = 2, *, least: int = 2, most: int = 8, cpus: int = 0) -> Cluster:
    """With a service that wants its tasks to use half of their processors; `cpus` are reserved."""
    service = a_service("web", replicas)
    service.spec.task_template.resources.reservations.nano_cpus = cpus * 10**9
    bounds = pb.Autoscale(min=least, max=most, cpu_percent=50)
    service.spec.mode.replicated.autoscale.CopyFrom(bounds)
    cluster = Cluster(a_node("a", cpus=64), service)
    cluster.run(5)
    return cluster


def set_pace(cluster: Cluster, *, interval_seconds: int, window_seconds: int) -> None:
    def change(tx: Any) -> None:
        service = pb.Service()
        service.CopyFrom(cluster.service())
        service.spec.mode.replicated.autoscale.interval_ns = interval_seconds * 10**9
        service.spec.mode.replicated.autoscale.window_ns = window_seconds * 10**9
        tx.update(service)

    cluster.commit(change)


def use(cluster: Cluster, cpus: float, seconds: int, report_seconds: int = REPORT_SECONDS) -> None:
    """Every task uses so much, and its node reports it."""
    for _ in range(seconds // report_seconds):
        (node,) = cluster.view.nodes
        tasks = [pb.TaskUsage(task_id=t.id, nano_cpus=round(cpus * 1e9)) for t in cluster.running()]
        cluster.usage.note(node.id, tasks, cluster.now)
        cluster.run(report_seconds)


def test_busy_tasks_get_company_soon() -> None:
    with autoscaled() as cluster:
        use(cluster, 1.0, 15)

        assert len(cluster.running()) == 4
        assert cluster.service().autoscale_status.message == (
            "scaled from 2 to 4 replicas: tasks used 100% of their CPUs, the target is 50%"
        )


def test_there_is_one_step_for_each_measurement() -> None:
    with autoscaled(most=30) as cluster:
        use(cluster, 8.0, 15)
        assert len(cluster.running()) == 6

        use(cluster, 8.0, 15)
        assert len(cluster.running()) == 12


def test_what_a_task_reserves_is_what_it_has() -> None:
    with autoscaled(cpus=2) as cluster:
        use(cluster, 1.0, 60)

        assert len(cluster.running()) == 2


def test_idle_tasks_are_taken_away_only_when_they_were_idle_for_five_minutes() -> None:
    with autoscaled(6) as cluster:
        use(cluster, 0.1, 285)
        assert len(cluster.running()) == 6

        use(cluster, 0.1, 60)
        assert len(cluster.running()) == 2


def test_a_moment_of_work_within_the_five_minutes_keeps_the_tasks() -> None:
    with autoscaled(6) as cluster:
        use(cluster, 0.1, 240)
        use(cluster, 0.5, 45)
        use(cluster, 0.1, 240)

        assert len(cluster.running()) == 6


def test_a_service_may_ask_for_quicker_looks_and_a_shorter_memory() -> None:
    with autoscaled(6) as cluster:
        set_pace(cluster, interval_seconds=1, window_seconds=5)
        use(cluster, 0.5, 1, report_seconds=1)
        use(cluster, 0.1, 4, report_seconds=1)
        assert len(cluster.running()) == 6

        use(cluster, 0.1, 6, report_seconds=1)
        assert len(cluster.running()) == 2


def test_the_bounds_hold_whatever_is_measured() -> None:
    with autoscaled(1, least=3, most=4) as cluster:
        assert len(cluster.running()) == 3

        use(cluster, 2.0, 120)
        assert len(cluster.running()) == 4
        reason = "needs more than its maximum of 4 replicas"
        assert cluster.service().autoscale_status.message == reason


def test_without_measurements_nothing_changes() -> None:
    with autoscaled(5) as cluster:
        cluster.run(900)

        assert len(cluster.running()) == 5


def test_a_rollback_leaves_as_many_replicas_as_are_needed_now() -> None:
    with autoscaled() as cluster:
        cluster.update_service(image="image:2")
        cluster.run(30)

        use(cluster, 1.0, 60)

        assert len(cluster.running()) == 8
        assert cluster.service().previous_spec.mode.replicated.replicas == 8


def test_no_replicas_are_added_with_privileges_that_are_not_allowed_any_more() -> None:
    service = a_service("web", 1)
    service.spec.task_template.container_spec.privileges.privileged = True
    service.spec.mode.replicated.autoscale.CopyFrom(pb.Autoscale(min=3, max=8, cpu_percent=50))

    with Cluster(a_node("a"), service) as cluster:
        cluster.run(60)

        assert cluster.service().spec.mode.replicated.replicas == 1
        assert "does not allow" in cluster.service().autoscale_status.message
