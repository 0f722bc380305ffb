"""Whole rolling updates and rollbacks, with all controllers running."""

from collections import Counter
from datetime import timedelta
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.monitoring.problems.detection import opened_path_problem
from swarmlet.monitoring.rows import service_row
from tests.builders import NOW, a_node, a_secret, a_service
from tests.unit.manager.harness import BEHAVIOURS, Behaviour, Cluster
from tests.unit.manager.rollouts import (
    SECOND,
    a_web,
    at_least_serving,
    is_completed,
    is_paused,
    settled,
    update_state,
)


def test_an_update_replaces_all_tasks_and_reports_its_status() -> None:
    with settled(a_web()) as cluster:
        cluster.update_service(image="image:2")
        cluster.settle()
        assert update_state(cluster) == pb.UPDATE_STATE_UPDATING
        assert cluster.service().update_status.message == "update in progress"
        assert cluster.service().update_status.HasField("started_at")

        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == ["image:2"] * 6
        assert [t.slot for t in cluster.running()] == [1, 2, 3, 4, 5, 6]
        assert cluster.service().update_status.message == "update completed"
        assert cluster.service().update_status.HasField("completed_at")


@pytest.mark.parametrize("parallelism", [1, 2, 4])
def test_no_more_slots_than_the_parallelism_are_down_at_a_time(parallelism: int) -> None:
    with settled(a_web(parallelism=parallelism)) as cluster:
        cluster.checks.append(at_least_serving(6 - parallelism))

        cluster.update_service(image="image:2")
        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == ["image:2"] * 6


def test_parallelism_zero_replaces_all_at_once() -> None:
    with settled(a_web(parallelism=0)) as cluster:
        cluster.update_service(image="image:2")
        cluster.settle()

        assert Counter(t.spec.container_spec.image for t in cluster.wanted())["image:2"] == 6


def test_without_an_update_config_slots_are_replaced_one_by_one() -> None:
    with settled(a_service("web", replicas=4)) as cluster:
        cluster.checks.append(at_least_serving(3))

        cluster.update_service(image="image:2")
        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == ["image:2"] * 4


def test_start_first_never_serves_with_fewer_than_the_replicas() -> None:
    with settled(a_web(order=pb.UPDATE_ORDER_START_FIRST)) as cluster:
        cluster.checks.append(at_least_serving(6))

        cluster.update_service(image="image:2")
        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == ["image:2"] * 6


def test_start_first_runs_no_third_task_when_updates_follow_each_other_quickly() -> None:
    def check(cluster: Cluster) -> None:
        slots = Counter(t.slot for t in cluster.serving())
        assert max(slots.values(), default=0) <= 2

    service = a_web(2, image="stubborn:1", parallelism=0, order=pb.UPDATE_ORDER_START_FIRST)
    with settled(service) as cluster:
        cluster.checks.extend([check, at_least_serving(2)])

        for number in range(2, 6):
            cluster.update_service(image=f"stubborn:{number}")
            cluster.run(0.8)
        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == ["stubborn:5"] * 2


def test_start_first_replaces_a_task_that_fails_while_an_older_one_has_an_hour_to_stop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(BEHAVIOURS, "draining", Behaviour(stop_seconds=3000))
    service = a_web(1, image="draining:1", order=pb.UPDATE_ORDER_START_FIRST)
    service.spec.task_template.container_spec.stop_grace_period_ns = 3600 * SECOND
    with settled(service, nodes=1) as cluster:
        cluster.update_service(image="draining:2")
        cluster.run(60, until=is_completed(cluster))
        assert len(cluster.serving()) == 2

        cluster.report(cluster.running()[0], pb.TASK_STATE_FAILED)
        cluster.run(10)

        assert len(cluster.running()) == 1


def test_start_first_runs_no_third_task_if_the_new_task_must_move_right_after_starting() -> None:
    with settled(a_web(1, order=pb.UPDATE_ORDER_START_FIRST)) as cluster:
        (old,) = cluster.running()
        cluster.set_node(cluster.view.nodes.get(old.node_id), availability=pb.NODE_AVAILABILITY_PAUSE)
        cluster.update_service(image="image:2")
        cluster.run(5, until=lambda: any(t.node_id not in ("", old.node_id) for t in cluster.wanted()))
        (new,) = (task for task in cluster.wanted() if task.id != old.id)
        cluster.checks.extend([lambda c: assert_wanted(c, 2), at_least_serving(1)])

        cluster.report(new, pb.TASK_STATE_RUNNING)
        cluster.set_node(cluster.view.nodes.get(new.node_id), availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == ["image:2"]


def assert_wanted(cluster: Cluster, at_most: int) -> None:
    assert len(cluster.wanted()) <= at_most


def test_stop_first_prepares_the_new_task_before_the_old_one_is_stopped() -> None:
    with settled(a_web(1, parallelism=1)) as cluster:
        cluster.update_service(image="image:2")
        cluster.run(0.1)
        old, new = cluster.tasks()
        assert (old.desired_state, new.status.state) == (pb.TASK_STATE_RUNNING, pb.TASK_STATE_PREPARING)
        cluster.run(0.15)

        old, new = cluster.tasks()
        assert old.desired_state == pb.TASK_STATE_SHUTDOWN
        assert old.status.state == pb.TASK_STATE_RUNNING
        assert new.desired_state == pb.TASK_STATE_READY
        assert new.status.state == pb.TASK_STATE_READY


def test_stop_first_never_runs_two_tasks_in_a_slot() -> None:
    def check(cluster: Cluster) -> None:
        slots = [t.slot for t in cluster.serving()]
        assert len(slots) == len(set(slots))

    with settled(a_web(parallelism=0)) as cluster:
        cluster.checks.append(check)

        cluster.update_service(image="image:2")
        cluster.run(60, until=is_completed(cluster))


def test_a_task_that_does_not_stop_is_not_waited_for_forever() -> None:
    service = a_web(1)
    service.spec.task_template.container_spec.stop_grace_period_ns = 5 * SECOND
    with settled(service) as cluster:
        (old,) = cluster.running()
        cluster.set_node(cluster.view.nodes.get(old.node_id), availability=pb.NODE_AVAILABILITY_PAUSE)
        cluster.unreachable.add(old.node_id)

        cluster.update_service(image="image:2")
        cluster.run(60)
        assert cluster.wanted()[0].desired_state == pb.TASK_STATE_READY
        cluster.run(10)

        assert cluster.wanted()[0].desired_state == pb.TASK_STATE_RUNNING


def test_the_update_delay_is_applied_between_batches() -> None:
    with settled(a_web(4, delay_ns=20 * SECOND)) as cluster:
        cluster.update_service(image="image:2")

        cluster.run(19)
        assert cluster.images().count("image:2") == 2
        cluster.run(5)

        assert cluster.images().count("image:2") == 4


def test_an_update_completes_only_after_the_monitor_period() -> None:
    with settled(a_web(2, monitor_ns=30 * SECOND)) as cluster:
        cluster.update_service(image="image:2")
        cluster.run(25)
        assert cluster.images() == ["image:2"] * 2
        assert update_state(cluster) == pb.UPDATE_STATE_UPDATING

        cluster.run(10)
        assert update_state(cluster) == pb.UPDATE_STATE_COMPLETED


@pytest.mark.parametrize("image", ["crash", "missing", "short", "done"])
def test_a_failing_update_pauses_and_names_the_task(image: str) -> None:
    with settled(a_web(delay_ns=2 * SECOND)) as cluster:
        cluster.update_service(image=image)
        cluster.run(60, until=is_paused(cluster))

        failed = [t for t in cluster.tasks() if t.spec.container_spec.image == image]
        message = cluster.service().update_status.message
        assert message.partition(": ")[0] in [t.name for t in failed]
        assert message.partition(": ")[2]
        assert cluster.images().count("image:1") >= 4


@pytest.mark.integration
def test_a_paused_update_replaces_no_more_tasks() -> None:
    with settled(a_web()) as cluster:
        cluster.update_service(image="crash")
        cluster.run(60, until=is_paused(cluster))

        cluster.run(300)

        assert cluster.images().count("image:1") == 4
        assert update_state(cluster) == pb.UPDATE_STATE_PAUSED


def test_a_resumed_update_continues_until_the_next_failure() -> None:
    with settled(a_web(delay_ns=3 * SECOND)) as cluster:
        cluster.update_service(image="crash")
        cluster.run(60, until=is_paused(cluster))
        first = cluster.service().update_status

        cluster.run(1)
        cluster.update_service()
        cluster.settle()
        assert update_state(cluster) == pb.UPDATE_STATE_UPDATING

        cluster.run(60, until=is_paused(cluster))
        assert cluster.service().update_status.started_at != first.started_at
        assert cluster.images().count("image:1") == 4


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_failed_update_that_is_retried_after_the_monitor_time_pauses_again(replicas: int) -> None:
    with settled(a_web(replicas, monitor_ns=SECOND)) as cluster:
        cluster.update_service(image="missing")
        cluster.run(60, until=is_paused(cluster))
        cluster.run(10)

        cluster.update_service(image="missing")
        cluster.run(1)
        cluster.run(60, until=is_paused(cluster))

        assert update_state(cluster) == pb.UPDATE_STATE_PAUSED


def test_an_old_task_that_fails_in_a_paused_update_restarts_with_the_old_revision() -> None:
    with settled(a_web()) as cluster:
        cluster.update_service(image="crash")
        cluster.run(60, until=is_paused(cluster))
        good = next(t for t in cluster.running() if t.spec.container_spec.image == "image:1")

        cluster.report(good, pb.TASK_STATE_FAILED)
        cluster.run(20)

        assert cluster.images().count("image:1") == 4


def test_a_new_leader_counts_failures_that_the_old_leader_had_not_seen() -> None:
    with settled(a_web()) as cluster:
        cluster.update_service(image="short")
        cluster.run(1.0)
        running = [t for t in cluster.running() if t.spec.container_spec.image == "short"]
        for task in running:
            cluster.report(task, pb.TASK_STATE_FAILED)

        cluster.change_leader()
        cluster.settle()

        assert update_state(cluster) == pb.UPDATE_STATE_PAUSED


@pytest.mark.parametrize(
    ("config", "end", "expected"),
    [
        ({}, pb.TASK_STATE_FAILED, pb.UPDATE_STATE_PAUSED),
        ({"monitor_ns": 5 * SECOND}, pb.TASK_STATE_FAILED, pb.UPDATE_STATE_PAUSED),
        ({}, pb.TASK_STATE_COMPLETE, pb.UPDATE_STATE_COMPLETED),
        ({"monitor_ns": 6 * SECOND}, pb.TASK_STATE_FAILED, pb.UPDATE_STATE_COMPLETED),
    ],
)
def test_after_the_monitor_period_only_a_crash_is_a_failure_and_only_by_default(
    config, end, expected
) -> None:
    with settled(a_web(3, parallelism=1, delay_ns=30 * SECOND, **config)) as cluster:
        cluster.update_service(image="image:2")
        cluster.run(20)
        (first,) = [t for t in cluster.running() if t.spec.container_spec.image == "image:2"]

        cluster.report(first, end)
        cluster.run(120)

        assert update_state(cluster) == expected


def test_failures_up_to_the_max_failure_ratio_are_tolerated() -> None:
    with settled(a_web(10, max_failure_ratio=0.15, parallelism=1)) as cluster:
        cluster.update_service(image="image:2")
        cluster.run(1.0)
        first = next(t for t in cluster.running() if t.spec.container_spec.image == "image:2")

        cluster.report(first, pb.TASK_STATE_FAILED)
        cluster.run(120)

        assert update_state(cluster) == pb.UPDATE_STATE_COMPLETED
        assert cluster.images() == ["image:2"] * 10


def test_failure_action_continue_completes_the_update_despite_failures() -> None:
    with settled(a_web(failure_action=pb.FAILURE_ACTION_CONTINUE)) as cluster:
        cluster.update_service(image="crash")

        cluster.run(120, until=is_completed(cluster))

        assert all(t.spec.container_spec.image == "crash" for t in cluster.wanted())


def test_an_automatic_rollback_keeps_the_backup_and_reports_the_path_that_it_opens() -> None:
    web = a_web(failure_action=pb.FAILURE_ACTION_ROLLBACK)
    web.spec.endpoint_spec.routes.add(host="shop.test", target_port=80)
    backup = pb.BackupPolicy(cron="0 3 * * *", command="dump")
    admin = pb.Route(host="shop.test", path="/admin", target_port=80)
    admin.options.allow.append("192.0.2.0/24")
    node = a_node(description={"engine": {"runtime": "docker"}, "feature_level": FEATURE_LEVEL})
    with Cluster(node, web) as cluster:
        cluster.run(30)
        cluster.update_service(image="crash", backup=backup, endpoint_spec=pb.EndpointSpec(routes=[admin]))

        cluster.run(60, until=lambda: update_state(cluster) == pb.UPDATE_STATE_ROLLBACK_STARTED)

        assert cluster.service().spec.backup == backup
        problem = opened_path_problem(service_row(cluster.service()))
        assert problem is not None and "route shop.test/admin loses its access rules" in problem.reason


def test_failure_action_rollback_puts_the_previous_revision_back() -> None:
    with settled(a_web(failure_action=pb.FAILURE_ACTION_ROLLBACK)) as cluster:
        cluster.update_service(image="crash")
        cluster.run(60, until=lambda: update_state(cluster) == pb.UPDATE_STATE_ROLLBACK_STARTED)
        assert cluster.service().update_status.message.startswith(("web.1: ", "web.2: "))

        cluster.run(120, until=lambda: update_state(cluster) == pb.UPDATE_STATE_ROLLBACK_COMPLETED)

        assert cluster.images() == ["image:1"] * 6
        status = cluster.service().update_status
        assert (status.message, status.failed_image) == ("rollback completed", "crash")
        assert status.failure.startswith(("web.1: ", "web.2: "))


def test_a_rollback_ends_also_where_the_old_task_was_never_stopped() -> None:
    service = a_web(3, failure_action=pb.FAILURE_ACTION_ROLLBACK, order=pb.UPDATE_ORDER_START_FIRST)
    with settled(service) as cluster:
        before = {t.id for t in cluster.running()}

        cluster.update_service(image="crash:2")
        cluster.run(60, until=lambda: update_state(cluster) == pb.UPDATE_STATE_ROLLBACK_COMPLETED)

        assert {t.id for t in cluster.running()} == before


def test_a_rollback_that_fails_too_is_paused() -> None:
    service = a_web(failure_action=pb.FAILURE_ACTION_ROLLBACK)
    with settled(service) as cluster:
        cluster.update_service(image="crash", rollback_config=pb.UpdateConfig(parallelism=1))
        cluster.run(60, until=lambda: update_state(cluster) == pb.UPDATE_STATE_ROLLBACK_STARTED)
        tasks = [t for t in cluster.wanted() if t.status.state < pb.TASK_STATE_RUNNING]
        for task in tasks:
            cluster.report(task, pb.TASK_STATE_FAILED)
        cluster.run(20)

        assert update_state(cluster) == pb.UPDATE_STATE_ROLLBACK_PAUSED
        assert cluster.service().update_status.message.startswith("web.")


def test_a_task_that_fails_in_a_paused_rollback_restarts_with_the_restored_revision() -> None:
    with settled(a_web(failure_action=pb.FAILURE_ACTION_ROLLBACK)) as cluster:

        def starting() -> list[pb.Task]:
            return [t for t in cluster.wanted() if t.status.state == pb.TASK_STATE_STARTING]

        cluster.update_service(image="crash")
        cluster.run(60, until=lambda: len(starting()) == 2)
        failed, _ = starting()
        cluster.report(failed, pb.TASK_STATE_FAILED)
        cluster.settle()
        assert update_state(cluster) == pb.UPDATE_STATE_ROLLBACK_STARTED
        (put_back,) = (t for t in cluster.wanted() if t.slot == failed.slot)
        cluster.report(put_back, pb.TASK_STATE_FAILED)
        cluster.settle()
        assert update_state(cluster) == pb.UPDATE_STATE_ROLLBACK_PAUSED
        assert len(starting()) == 1

        cluster.run(30)

        assert cluster.images() == ["image:1"] * 6


def test_failure_action_rollback_pauses_the_update_if_there_is_no_previous_revision() -> None:
    with settled(a_web(failure_action=pb.FAILURE_ACTION_ROLLBACK)) as cluster:
        cluster.update_service(image="crash")

        def forget(tx: Any) -> None:
            service = pb.Service()
            service.CopyFrom(cluster.service())
            service.ClearField("previous_spec")
            service.ClearField("last_good")
            tx.update(service)

        cluster.commit(forget)
        cluster.run(60, until=is_paused(cluster))


def test_an_update_pauses_if_its_rollback_needs_a_removed_secret() -> None:
    secret = a_secret("key")
    service = a_web(failure_action=pb.FAILURE_ACTION_ROLLBACK)
    service.spec.task_template.container_spec.secrets.add(secret_id=secret.id, secret_name="key")
    with settled(service, secret) as cluster:

        def without_the_secret(tx: Any) -> None:
            changed = pb.Service()
            changed.CopyFrom(cluster.service())
            changed.previous_spec.CopyFrom(changed.spec)
            changed.spec.task_template.container_spec.ClearField("secrets")
            changed.spec.task_template.container_spec.image = "crash"
            changed.spec_version.index += 1
            tx.update(changed)
            tx.delete(pb.Secret, secret.id)

        cluster.commit(without_the_secret)
        cluster.run(60, until=is_paused(cluster))

        assert cluster.service().update_status.message == (
            f"web.1: failed without a reason. It cannot be rolled back: secret {secret.id} was removed"
        )
        assert cluster.service().update_status.cannot_roll_back


def test_a_new_update_immediately_supersedes_the_running_one() -> None:
    with settled(a_web()) as cluster:
        cluster.update_service(image="slow:2")
        cluster.run(3)
        assert any(t.spec.container_spec.image == "slow:2" for t in cluster.wanted())

        cluster.update_service(image="image:3")
        cluster.settle()

        assert not any(t.spec.container_spec.image == "slow:2" for t in cluster.wanted())
        cluster.run(60, until=is_completed(cluster))
        assert cluster.images() == ["image:3"] * 6


def test_a_new_update_supersedes_one_whose_tasks_cannot_be_placed() -> None:
    with settled(a_web(parallelism=1)) as cluster:
        impossible = pb.TaskSpec(placement=pb.Placement(constraints=["node.labels.no==where"]))
        cluster.update_service(task_template=impossible)
        cluster.run(10)
        assert update_state(cluster) == pb.UPDATE_STATE_UPDATING
        assert len(cluster.running()) == 6

        def undo(tx: Any) -> None:
            service = pb.Service()
            service.CopyFrom(cluster.service())
            service.ClearField("update_status")
            service.spec.task_template.placement.Clear()
            service.spec.task_template.container_spec.image = "image:2"
            service.spec_version.index = 1000
            tx.update(service)

        cluster.commit(undo)
        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == ["image:2"] * 6


def test_returning_to_an_earlier_revision_is_an_ordinary_update() -> None:
    with settled(a_web()) as cluster:
        cluster.update_service(image="image:2")
        cluster.run(60, until=is_completed(cluster))
        cluster.checks.append(at_least_serving(4))

        cluster.update_service(image="image:1")
        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == ["image:1"] * 6


@pytest.mark.parametrize("is_drained", [True, False])
def test_tasks_of_a_lost_or_drained_node_are_replaced_without_the_update_delay(is_drained: bool) -> None:
    with settled(a_web(6, parallelism=1, delay_ns=600 * SECOND)) as cluster:
        cluster.update_service(image="image:2")
        cluster.run(5)
        (left,) = {t.node_id for t in cluster.running() if t.slot == 6}
        node = cluster.view.nodes.get(left)

        if is_drained:
            cluster.set_node(node, availability=pb.NODE_AVAILABILITY_DRAIN)
        else:
            cluster.unreachable.add(left)
            cluster.set_node(node, state=pb.NODE_STATE_DOWN)
        cluster.run(10)

        assert len(cluster.running()) == 6
        assert left not in {t.node_id for t in cluster.running()}


@pytest.mark.parametrize("order", [pb.UPDATE_ORDER_START_FIRST, pb.UPDATE_ORDER_STOP_FIRST])
def test_node_changes_during_an_update_create_no_duplicate_tasks(
    order: pb.UpdateOrder.ValueType,
) -> None:
    with settled(a_web(6, parallelism=2, order=order, delay_ns=20 * SECOND)) as cluster:
        cluster.update_service(image="image:2")
        completed = is_completed(cluster)

        for moment in range(200):
            for node in cluster.view.nodes:
                cluster.set_node(node, labels={"moment": str(moment)})
            cluster.settle()
            if completed():
                break
            cluster.now = cluster.next_due()

        assert completed()
        by_slot = Counter(t.slot for t in cluster.tasks() if t.spec.container_spec.image == "image:2")
        assert by_slot == dict.fromkeys(range(1, 7), 1)


def test_slots_without_a_serving_task_are_replaced_first_and_without_delay() -> None:
    with settled(a_web(4, image="missing", parallelism=1)) as cluster:
        assert cluster.running() == []

        cluster.update_service(image="image:2")
        cluster.run(1)

        assert cluster.images() == ["image:2"] * 4


def test_a_slot_that_was_abandoned_is_updated_too() -> None:
    policy = pb.RestartPolicy(condition=pb.RESTART_CONDITION_NONE)
    with settled(a_web(2, image="crash", policy=policy)) as cluster:
        assert cluster.wanted() == []

        cluster.update_service(image="image:2")
        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == ["image:2"] * 2


def test_start_first_keeps_the_old_task_when_the_new_one_is_abandoned() -> None:
    policy = pb.RestartPolicy(condition=pb.RESTART_CONDITION_NONE)
    service = a_web(
        3,
        policy=policy,
        order=pb.UPDATE_ORDER_START_FIRST,
        failure_action=pb.FAILURE_ACTION_CONTINUE,
    )
    with settled(service) as cluster:
        cluster.checks.append(at_least_serving(3))

        cluster.update_service(image="crash")
        cluster.run(120, until=is_completed(cluster))
        cluster.run(60)

        assert cluster.images() == ["image:1"] * 3


@pytest.mark.integration
@pytest.mark.parametrize("order", [pb.UPDATE_ORDER_STOP_FIRST, pb.UPDATE_ORDER_START_FIRST])
def test_an_update_completes_despite_constant_leader_changes(
    order: pb.UpdateOrder.ValueType,
) -> None:
    with settled(a_web(order=order)) as cluster:
        cluster.checks.append(at_least_serving(6 if order == pb.UPDATE_ORDER_START_FIRST else 4))

        cluster.update_service(image="image:2")
        for _ in range(200):
            cluster.run(0.1)
            cluster.change_leader()

        assert cluster.images() == ["image:2"] * 6
        assert update_state(cluster) == pb.UPDATE_STATE_COMPLETED


@pytest.mark.parametrize("limit", [0, 1])
def test_a_small_task_history_limit_does_not_affect_an_update(limit: int) -> None:
    with settled(a_web()) as cluster:

        def shorten(tx: Any) -> None:
            changed = pb.Cluster()
            changed.CopyFrom(cluster.view.cluster())
            changed.spec.orchestration.task_history_retention_limit = limit
            tx.update(changed)

        cluster.commit(shorten)
        cluster.checks.append(at_least_serving(4))
        cluster.update_service(image="image:2")
        cluster.run(60, until=is_completed(cluster))
        cluster.run(1)

        assert cluster.images() == ["image:2"] * 6
        assert len(cluster.tasks()) == 6 * (1 + limit)


def test_an_update_completes_if_its_order_changes_to_stop_first_midway() -> None:
    with settled(a_web(order=pb.UPDATE_ORDER_START_FIRST)) as cluster:
        cluster.update_service(image="slow:2")
        cluster.run(2)

        def switch(tx: Any) -> None:
            service = pb.Service()
            service.CopyFrom(cluster.service())
            service.spec.update_config.order = pb.UPDATE_ORDER_STOP_FIRST
            tx.update(service)

        cluster.commit(switch)
        cluster.run(120, until=is_completed(cluster))

        assert cluster.images() == ["slow:2"] * 6


@pytest.mark.parametrize("config", [{"delay_ns": 2 * SECOND}, {"monitor_ns": 2 * SECOND}])
def test_a_clock_that_is_set_back_does_not_hold_up_an_update(config: Any) -> None:
    with settled(a_web(3, **config)) as cluster:
        cluster.set_clock(cluster.now + timedelta(hours=5))
        cluster.update_service(image="image:2")
        cluster.run(1)

        cluster.set_clock(NOW + timedelta(minutes=1))
        cluster.change_leader()
        cluster.run(30, until=is_completed(cluster))

        assert update_state(cluster) == pb.UPDATE_STATE_COMPLETED


def test_a_rollback_to_privileges_that_are_no_longer_allowed_pauses_the_update() -> None:
    service = a_web(failure_action=pb.FAILURE_ACTION_ROLLBACK)
    service.spec.task_template.container_spec.privileges.privileged = True
    with settled(service) as cluster:

        def without_privileges(tx: Any) -> None:
            with tx.edit(cluster.service()) as changed:
                changed.previous_spec.CopyFrom(changed.spec)
                changed.spec.task_template.container_spec.ClearField("privileges")
                changed.spec.task_template.container_spec.image = "crash"
                changed.spec_version.index += 1

        cluster.commit(without_privileges)
        cluster.run(60, until=is_paused(cluster))

        assert "cannot be rolled back: this cluster does not allow" in cluster.service().update_status.message
        assert not cluster.service().spec.task_template.container_spec.privileges.privileged


def test_the_swarms_default_log_driver_makes_no_task_outdated() -> None:
    def set_default(transaction):
        with transaction.edit(transaction.view.cluster()) as swarm:
            swarm.spec.task_defaults.log_driver.name = "journald"

    with settled(a_web()) as cluster:
        cluster.commit(set_default)
        cluster.update_service(image="image:2")
        cluster.run(60, until=is_completed(cluster))
        updated = {task.id for task in cluster.running()}

        cluster.update_service(replicas=7)
        cluster.run(60)

        assert {task.spec.log_driver.name for task in cluster.running()} == {"journald"}
        assert updated < {task.id for task in cluster.running()}


@pytest.mark.parametrize("canaries", [0, 1])
@pytest.mark.parametrize(
    "loss", [{"availability": pb.NODE_AVAILABILITY_DRAIN}, {"state": pb.NODE_STATE_DOWN}], ids=str
)
def test_a_new_task_that_loses_its_node_before_it_runs_does_not_advance_the_update(
    monkeypatch, loss, canaries
):
    monkeypatch.setitem(BEHAVIOURS, "closed", Behaviour(start_seconds=120, never_runs=True))
    with settled(a_web(3, parallelism=1)) as cluster:
        cluster.update_service(image="closed:2", canary=pb.Canary(tasks=canaries))
        cluster.run(10)
        (starting,) = (task for task in cluster.wanted() if task.status.state == pb.TASK_STATE_STARTING)
        others = {task.slot for task in cluster.running() if task.node_id != starting.node_id}

        cluster.set_node(cluster.view.nodes.get(starting.node_id), **loss)
        cluster.run(100)

        assert update_state(cluster) == pb.UPDATE_STATE_UPDATING
        assert others <= {task.slot for task in cluster.running()}
