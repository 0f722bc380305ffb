"""How many replicas a service gets by what its tasks use, and when."""

from datetime import timedelta
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator.autoscale import Autoscaler, replicas_for
from swarmlet.manager.usage import UsageCache
from swarmlet.store.tables import Tables
from swarmlet.store.transaction import Transaction
from swarmlet.store.watch import ObjectChange
from tests.builders import NOW, a_node, a_service, a_task, make_store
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
        (4, [0.6], 4),  # that is no reason for fewer
        (20, [0.46] * 20, 20),
        (20, [0.44] * 20, 18),
        (20, [0.56] * 20, 23),
        (2, [1.0] * 4, 4),  # an update runs more tasks than there are replicas
        (4, [0.75000005] * 4, 6),  # less than a millionth of a replica is noise
        (4, [0.75000025] * 4, 7),
    ],
)
def test_the_replica_count_is_chosen_to_meet_the_cpu_target(
    replicas: int, shares: list[float], wanted: int
) -> None:
    assert replicas_for(replicas, 0.5, shares) == wanted


@pytest.mark.parametrize(("target", "share", "wanted"), [(0.1, 0.2, 6), (0.9, 0.3, 1), (0, 0.5, 3)])
def test_the_replica_count_follows_any_cpu_target_except_zero(target, share, wanted):
    assert replicas_for(3, target, [share] * 3) == wanted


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


def test_a_busy_service_is_scaled_up_within_one_interval() -> None:
    with autoscaled() as cluster:
        use(cluster, 1.0, 15)

        assert len(cluster.running()) == 4
        assert cluster.service().autoscale_status.message == (
            "scaled from 2 to 4 replicas: tasks used 100% of their CPUs, the target is 50%"
        )


def test_a_service_is_scaled_only_once_per_measurement() -> None:
    with autoscaled(most=30) as cluster:
        use(cluster, 8.0, 15)
        assert len(cluster.running()) == 6

        use(cluster, 8.0, 15)
        assert len(cluster.running()) == 12


def test_cpu_use_is_measured_against_the_tasks_reservation() -> None:
    with autoscaled(cpus=2) as cluster:
        use(cluster, 1.0, 60)

        assert len(cluster.running()) == 2


def test_a_service_is_scaled_down_only_after_five_idle_minutes() -> None:
    with autoscaled(6) as cluster:
        use(cluster, 0.1, 285)
        assert len(cluster.running()) == 6

        use(cluster, 0.1, 60)
        assert len(cluster.running()) == 2


def test_a_short_load_within_the_window_prevents_scaling_down() -> None:
    with autoscaled(6) as cluster:
        use(cluster, 0.1, 240)
        use(cluster, 0.5, 45)
        use(cluster, 0.1, 240)

        assert len(cluster.running()) == 6


def test_a_service_may_set_a_shorter_interval_and_window() -> None:
    with autoscaled(6) as cluster:
        set_pace(cluster, interval_seconds=1, window_seconds=5)
        use(cluster, 0.5, 1, report_seconds=1)
        use(cluster, 0.1, 4, report_seconds=1)
        assert len(cluster.running()) == 6

        use(cluster, 0.1, 6, report_seconds=1)
        assert len(cluster.running()) == 2


def test_replicas_stay_between_minimum_and_maximum_at_any_load() -> None:
    with autoscaled(1, least=3, most=4) as cluster:
        assert len(cluster.running()) == 3

        use(cluster, 2.0, 120)
        assert len(cluster.running()) == 4
        reason = "needs more than its maximum of 4 replicas"
        assert cluster.service().autoscale_status.message == reason


def test_the_replica_count_is_unchanged_without_cpu_measurements() -> None:
    with autoscaled(5) as cluster:
        cluster.run(900)

        assert len(cluster.running()) == 5


def test_a_rollback_keeps_the_currently_needed_replica_count() -> None:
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


def a_scaled_service(replicas, *, template=None, message="", **bounds):
    service = a_service("web", replicas, id="web", task_template=template)
    service.spec.mode.replicated.autoscale.CopyFrom(pb.Autoscale(**{"min": 2, "max": 8, **bounds}))
    service.spec.mode.replicated.autoscale.cpu_percent = 50
    service.autoscale_status.message = message
    return service


class Scaling:
    """An autoscaler alone. What it writes is returned, and not stored."""

    def __init__(self, service):
        self.view = Tables()
        self.view.services.put(service)
        for slot in range(service.spec.mode.replicated.replicas):
            self.view.tasks.put(a_task(service, slot + 1, node_id="a"))
        self._usage = UsageCache()
        self._autoscaler = Autoscaler(self._usage)

    def plan(self, cpus, seconds=0):
        """Plans so many seconds from now, when each task uses `cpus`."""
        now = NOW + timedelta(seconds=seconds)
        self._usage.note("a", [], now)
        self._usage.note(
            "a", [pb.TaskUsage(task_id=t.id, nano_cpus=round(cpus * 1e9)) for t in self.view.tasks], now
        )
        return self._autoscaler.plan(self.view, "web", now)

    def written(self, plan):
        tx = Transaction(self.view, str)
        for edit in plan.edits:
            edit(tx)
        return tx.get(pb.Service, "web") if tx.changes else None

    def step(self, cpus, seconds=0):
        service = self.written(self.plan(cpus, seconds))
        return service and (service.spec.mode.replicated.replicas, service.autoscale_status.message)


def test_only_services_with_autoscaling_are_planned():
    objects = [a_scaled_service(2), a_service("plain"), a_node()]
    autoscaler = Autoscaler(UsageCache())

    changes = [ObjectChange(pb.CHANGE_KIND_CREATE, 1, None, value) for value in objects]

    assert [list(autoscaler.keys(change)) for change in changes] == [["web"], [], []]
    assert list(autoscaler.all_keys(make_store(*objects).view)) == ["web"]


def test_a_service_is_planned_every_fifteen_seconds_while_it_has_autoscaling():
    scaling = Scaling(a_scaled_service(2))
    assert scaling.plan(0.5).requeue == NOW + timedelta(seconds=15)

    scaling.view.services.put(a_service("web", 2, id="web"))
    assert (scaling.plan(1).requeue, scaling.step(1)) == (None, None)

    scaling.view.services.remove("web")
    assert (scaling.plan(1).requeue, scaling.step(1)) == (None, None)


@pytest.mark.parametrize(
    ("replicas", "cpus", "expected"),
    [
        (1, 2.0, (4, "scaled from 1 to 4 replicas: the allowed range is 2 to 8")),
        (2, 1.0, (4, "scaled from 2 to 4 replicas: tasks used 100% of their CPUs, the target is 50%")),
        (3, 0.756, (5, "scaled from 3 to 5 replicas: tasks used 76% of their CPUs, the target is 50%")),
        (7, 1.0, (8, "scaled from 7 to 8 replicas: tasks used 100% of their CPUs, the target is 50%")),
        (8, 0.25, (4, "scaled from 8 to 4 replicas: tasks used 25% of their CPUs, the target is 50%")),
        (9, 0.5, (8, "scaled from 9 to 8 replicas: the allowed range is 2 to 8")),
        (8, 1.0, (8, "needs more than its maximum of 8 replicas")),
        (8, 0.5, None),
        (2, 0.1, None),
    ],
)
def test_a_scaling_step_stays_within_the_bounds_and_records_its_reason(replicas, cpus, expected):
    scaling = Scaling(a_scaled_service(replicas))
    scaling.plan(cpus)

    assert scaling.step(cpus, 300) == expected


def test_hundreds_of_replicas_that_meet_the_cpu_target_are_not_scaled():
    assert Scaling(a_scaled_service(300, max=400)).step(0.5) is None


@pytest.mark.parametrize(("reserved", "limit", "replicas"), [(1, 2, 8), (0, 2, 6), (0, 0, 8)])
def test_use_is_measured_against_the_reservation_or_else_the_limit_or_one_cpu(reserved, limit, replicas):
    resources = {"reservations": {"nano_cpus": reserved * 10**9}, "limits": {"nano_cpus": limit * 10**9}}

    assert Scaling(a_scaled_service(4, template={"resources": resources})).step(1.5)[0] == replicas


def test_a_full_interval_passes_between_scaling_steps():
    scaling = Scaling(a_scaled_service(2))
    scaling.view.services.put(scaling.written(scaling.plan(2)))

    assert scaling.step(4, 14.999) is None
    assert scaling.step(4, 15)[0] == 8


@pytest.mark.parametrize(("window_ns", "seconds"), [(0, 300), (10 * 10**9, 10)])
@pytest.mark.parametrize("late", [0, 1])
def test_a_new_leader_removes_replicas_only_after_a_whole_window(window_ns, seconds, late):
    scaling = Scaling(a_scaled_service(6, window_ns=window_ns))

    assert scaling.step(0.1) is None
    assert scaling.step(0.1, seconds - 0.001) is None
    assert scaling.step(0.1, seconds + late)[0] == 2


def test_the_windows_peak_limits_scaling_down_but_never_causes_scaling_up():
    scaling = Scaling(a_scaled_service(6))
    scaling.plan(1.0)
    assert scaling.step(0.25, 200) is None

    assert scaling.step(0.1, 400)[0] == 3


def test_the_window_begins_anew_when_autoscaling_is_turned_on_again():
    scaling = Scaling(a_scaled_service(6))
    scaling.plan(0.1)
    scaling.view.services.put(a_service("web", 6, id="web"))
    scaling.plan(0.1, 100)

    scaling.view.services.put(a_scaled_service(6))

    assert scaling.step(0.1, 300) is None


PRIVILEGED = {"container_spec": {"privileges": {"privileged": True}}}


@pytest.mark.parametrize("before", ["", "scaled from 4 to 8 replicas"])
@pytest.mark.parametrize(
    ("replicas", "template", "reason"),
    [(8, None, "needs more than its maximum"), (4, PRIVILEGED, "needs more replicas, but this cluster")],
)
def test_the_reason_for_not_scaling_up_is_stored_once(replicas, template, reason, before):
    count, message = Scaling(a_scaled_service(replicas, template=template, message=before)).step(1)

    assert count == replicas and message.startswith(reason)
    assert Scaling(a_scaled_service(replicas, template=template, message=message)).step(1) is None


def test_the_reason_for_not_scaling_up_is_cleared_once_the_replicas_suffice():
    service = a_scaled_service(8, message="needs more than its maximum of 8 replicas")

    assert Scaling(service).step(0.5) == (8, "")


def test_disallowed_privileges_block_only_scaling_up():
    assert Scaling(a_scaled_service(4, template=PRIVILEGED)).step(0.5) is None
    assert Scaling(a_scaled_service(9, template=PRIVILEGED)).step(0.5)[0] == 8


@pytest.mark.parametrize(
    ("meanwhile", "is_taken"),
    [(None, False), (a_scaled_service(3), False), (a_scaled_service(2, message="other"), True)],
)
def test_a_step_is_dropped_if_the_service_was_removed_or_scaled_since_the_plan(meanwhile, is_taken):
    scaling = Scaling(a_scaled_service(2))
    plan = scaling.plan(1)

    scaling.view.services.remove("web")
    if meanwhile is not None:
        scaling.view.services.put(meanwhile)

    assert (scaling.written(plan) is not None) == is_taken


@pytest.mark.parametrize(
    ("previous", "replicas"),
    [
        (a_scaled_service(2), 4),
        (a_scaled_service(2, max=3), 3),
        (a_scaled_service(6, min=5), 5),
        (a_service(), 1),
    ],
)
def test_scaling_also_updates_the_previous_spec_within_that_specs_bounds(previous, replicas):
    service = a_scaled_service(2)
    service.previous_spec.CopyFrom(previous.spec)
    scaling = Scaling(service)

    assert scaling.written(scaling.plan(1)).previous_spec.mode.replicated.replicas == replicas
