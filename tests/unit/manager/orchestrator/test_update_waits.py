"""An update stores what it waits for, and pauses only if that might never end."""

from copy import deepcopy
from datetime import timedelta
from unittest import mock

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator.actions import Wait
from swarmlet.manager.orchestrator.context import REPORT_POLL, PlanContext
from swarmlet.rules.services import updates
from swarmlet.store.updates import after_event
from tests.builders import a_service
from tests.unit.manager import harness
from tests.unit.manager.harness import Behaviour
from tests.unit.manager.rollouts import SECOND, a_web, is_completed, is_paused, settled, update_state

HOUR = 3600
START_FIRST = {"order": pb.UPDATE_ORDER_START_FIRST}


@pytest.fixture(autouse=True)
def slow_images():
    behaviours = {
        "hour of pulling": Behaviour(prepare_seconds=HOUR),
        "hour of starting": Behaviour(start_seconds=HOUR),
        "hour of stopping": Behaviour(stop_seconds=HOUR),
        "hour of work": Behaviour(lifetime_seconds=HOUR, ends_as=pb.TASK_STATE_COMPLETE),
    }
    with mock.patch.dict(harness.BEHAVIOURS, behaviours):
        yield


def edit(cluster, stored, **fields):
    def merge(tx):
        with tx.edit(tx.get(type(stored), stored.id)) as changed:
            changed.MergeFrom(type(stored)(**fields))

    cluster.commit(merge)


def reasons(cluster):
    status = cluster.service().update_status
    return " ".join(status.wait.reasons) or status.message


def pull(cluster):
    cluster.update_service(image="hour of pulling")


def start(cluster):
    cluster.update_service(image="hour of starting")


def grace_period(cluster):
    grace = {"container_spec": {"stop_grace_period_ns": 2 * HOUR * SECOND}}
    cluster.update_service(image="hour of stopping", task_template=grace)
    cluster.run(60, until=is_completed(cluster))
    cluster.update_service(image="image:2")


def delay(cluster):
    cluster.update_service(image="image:2", update_config={"parallelism": 1, "delay_ns": HOUR * SECOND})


def monitor_time(cluster):
    cluster.update_service(image="image:2", update_config={"monitor_ns": HOUR * SECOND})


def restart_delay(cluster):
    policy = {"restart_policy": {"delay_ns": HOUR * SECOND}}
    config = {"monitor_ns": SECOND, "parallelism": 1, "delay_ns": 20 * SECOND}
    budget = {"max_unavailable": 1}
    cluster.update_service(
        image="image:2", task_template=policy, update_config=config, disruption_budget=budget
    )
    cluster.run(15)
    (updated,) = (task for task in cluster.running() if task.spec.container_spec.image == "image:2")
    cluster.report(updated, pb.TASK_STATE_FAILED)


def step(cluster):
    steps = {"steps": [{"image": "hour of work", "command": ["migrate"]}], "timeout_ns": 2 * HOUR * SECOND}
    cluster.update_service(image="image:2", pre_start=steps)


def backup(cluster):
    until = cluster.now + timedelta(seconds=HOUR)
    status = {"started_at": cluster.now, "stopped_until": until}
    edit(cluster, cluster.service(), spec={"backup": {"cron": "@daily", "stop": True}}, backup_status=status)
    cluster.update_service(image="image:2")


def node(cluster):
    for lost in list(cluster.view.nodes):
        cluster.set_node(lost, state=pb.NODE_STATE_DOWN)
    cluster.run(5)
    cluster.update_service(image="image:2")
    return lambda: [cluster.set_node(lost, state=pb.NODE_STATE_READY) for lost in list(cluster.view.nodes)]


def missing_replica(cluster):
    budget = {"max_unavailable": 1, "group": "members"}
    cluster.add(
        a_service(
            "peer", disruption_budget=budget, task_template={"container_spec": {"image": "hour of pulling"}}
        )
    )
    cluster.update_service(image="image:2", disruption_budget=budget)


def dependency(cluster):
    cluster.add(a_service("db", task_template={"container_spec": {"image": "hour of pulling"}}))
    edit(cluster, cluster.service("db"), dependencies={"stack": "shop", "key": "db"})
    edit(cluster, cluster.service(), dependencies={"stack": "shop", "needs": ["db"]})
    cluster.update_service(image="image:2")


def promotion(cluster):
    cluster.update_service(image="image:2", canary={"tasks": 1})
    return lambda: cluster.commit(
        lambda tx: tx.update(after_event(tx.view, cluster.service(), updates.Promoted(), cluster.now))
    )


@pytest.mark.integration
@pytest.mark.parametrize(
    ("begin", "reason"),
    [
        (pull, "its image may have to be pulled"),
        (start, "is starting"),
        (grace_period, "waits for the end of task"),
        (delay, "after a delay of 1h"),
        (monitor_time, "must keep running for 1h"),
        (restart_delay, "keeps running until web."),
        (step, "pre_start is running"),
        (backup, "when the backup of its service has ended"),
        (node, "has no node yet"),
        (missing_replica, "until peer.1 is back"),
        (promotion, "service promote"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_an_update_waits_an_hour_for_a_time_or_for_something_outside(begin, reason):
    with settled(a_web(2)) as cluster:
        end_wait = begin(cluster) or (lambda: None)

        cluster.run(HOUR - 60)

        assert reason in reasons(cluster)
        assert not is_paused(cluster)()
        end_wait()
        cluster.run(300, until=is_completed(cluster))


def test_an_update_says_that_it_waits_for_a_dependency():
    with settled(a_web(2)) as cluster:
        dependency(cluster)

        cluster.run(60)

        assert "waits for service db" in reasons(cluster)


def close_port(cluster, seconds):
    """Lets the updated task close a port for a time."""
    (task,) = (task for task in cluster.running() if task.spec.container_spec.image == "image:2")
    edit(
        cluster, task, status={"not_ready": {"reason": "port 80 is closed"}, "closed_ports": {"ports": [80]}}
    )
    cluster.run(seconds)

    def open_port(tx):
        with tx.edit(tx.get(pb.Task, task.id)) as changed:
            changed.status.ClearField("not_ready")
            changed.status.ClearField("closed_ports")

    cluster.commit(open_port)


def test_a_stall_pauses_the_update_after_ten_minutes_also_under_a_new_leader():
    with settled(a_web(2, parallelism=1)) as cluster:
        cluster.update_service(image="image:2")
        cluster.run(2)
        (task,) = (task for task in cluster.running() if task.spec.container_spec.image == "image:2")
        edit(
            cluster,
            task,
            status={"not_ready": {"reason": "port 80 is closed"}, "closed_ports": {"ports": [80]}},
        )

        cluster.run(590)
        assert cluster.service().update_status.wait.is_stall
        cluster.change_leader()
        cluster.run(20, until=is_paused(cluster))

        assert reasons(cluster) == "web: no progress for 10 minutes. web.1 is not ready: port 80 is closed"


@pytest.mark.parametrize(("stalls", "state"), [(2, pb.UPDATE_STATE_UPDATING), (3, pb.UPDATE_STATE_PAUSED)])
def test_stalls_add_up_until_the_update_makes_progress(stalls, state):
    with settled(a_web(2, parallelism=1, delay_ns=24 * HOUR * SECOND)) as cluster:
        cluster.update_service(image="image:2")

        for _ in range(stalls):
            cluster.run(HOUR)
            close_port(cluster, 240)

        assert update_state(cluster) == state


def a_web_that_cannot_overlap():
    """Its only replica has a host's port, and its budget forbids stopping it first."""
    service = a_web(1, **START_FIRST)
    service.spec.disruption_budget.max_unavailable = 0
    service.spec.endpoint_spec.ports.add(target_port=80, published_port=80, publish_mode=pb.PUBLISH_MODE_HOST)
    return service


def test_a_budget_of_0_that_no_successor_can_meet_pauses_the_update():
    with settled(a_web_that_cannot_overlap(), nodes=1) as cluster:
        cluster.update_service(image="image:2")

        cluster.run(620, until=is_paused(cluster))

        assert "no replica may be missing" in reasons(cluster)
        assert cluster.images() == ["image:1"]


@pytest.mark.parametrize("limit", [1, None], ids=["raised", "removed"])
def test_a_larger_budget_resumes_the_update_that_the_budget_has_stalled(limit):
    with settled(a_web_that_cannot_overlap(), nodes=1) as cluster:
        cluster.update_service(image="image:2")
        cluster.run(620, until=is_paused(cluster))

        set_budget(cluster, limit)

        cluster.run(60, until=is_completed(cluster))
        assert cluster.images() == ["image:2"]


def test_a_larger_budget_resumes_no_update_whose_release_has_crashed():
    service = a_web(3, parallelism=1)
    service.spec.disruption_budget.max_unavailable = 1
    with settled(service) as cluster:
        cluster.update_service(image="crash:1")
        cluster.run(120, until=is_paused(cluster))

        set_budget(cluster, 2)

        assert update_state(cluster) == pb.UPDATE_STATE_PAUSED


def set_budget(cluster, limit):
    def submit(tx):
        service = tx.get(pb.Service, cluster.service().id)
        spec = deepcopy(service.spec)
        spec.ClearField("disruption_budget")
        if limit is not None:
            spec.disruption_budget.max_unavailable = limit
        tx.update(after_event(tx.view, service, updates.SpecSubmitted(spec), cluster.now))

    cluster.commit(submit)


def test_quick_steps_of_an_update_store_no_wait():
    with settled(a_web(6, monitor_ns=SECOND // 2)) as cluster:
        stored_waits = []
        cluster.checks.append(lambda _: stored_waits.extend(cluster.service().update_status.wait.reasons))

        cluster.update_service(image="image:2")
        cluster.run(60, until=is_completed(cluster))

        assert stored_waits == []


def test_a_stall_pauses_nothing_before_its_node_has_reported_to_a_new_leader():
    with settled(a_web(2, parallelism=1)) as cluster:
        cluster.update_service(image="image:2")
        cluster.run(2)
        silence = mock.patch.object(
            PlanContext, "wait_for_report", lambda context, _: Wait(until=context.now + REPORT_POLL)
        )

        with silence:
            close_port(cluster, 620)

        cluster.run(120, until=is_completed(cluster))


def test_an_update_waits_for_the_grace_period_of_a_removed_service_on_its_volume():
    def a_database():
        service = a_web(1, image="hour of stopping")
        container = service.spec.task_template.container_spec
        container.stop_grace_period_ns = 2 * HOUR * SECOND
        container.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/data")
        return service

    with settled(a_database(), nodes=1) as cluster:
        cluster.commit(lambda tx: tx.delete(pb.Service, cluster.service().id))
        cluster.run(5)
        cluster.add(a_database())
        cluster.run(5)

        cluster.update_service(image="image:2")

        cluster.run(HOUR + 120, until=is_completed(cluster))
