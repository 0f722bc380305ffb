"""Decisions follow stored causes and error classes. Only what older releases wrote is read as text."""

from unittest.mock import Mock

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.api.taskcause import cause_of
from swarmlet.api.updatestate import cannot_roll_back
from swarmlet.cli.commands.stack import deploy
from swarmlet.cli.commands.swarm import recovery
from swarmlet.cli.wait.urls import expects_certificate
from swarmlet.client.stalled import Stalled
from swarmlet.control.streams.event_mapping import events_of
from swarmlet.https.certificates import backoff
from swarmlet.https.certificates.outside import DnsChallengeRejected, OrderRejected
from swarmlet.manager.dispatcher import liveness
from swarmlet.manager.orchestrator import tasks
from swarmlet.monitoring.health import health_of
from swarmlet.monitoring.problems.detection import node_problem
from swarmlet.monitoring.rows import node_row
from swarmlet.rules.nodes import departure
from swarmlet.rules.tasks.slot_tasks import SlotTasks
from swarmlet.store.watch import ObjectChange
from swarmlet.transport.close_reason import SessionEnded, encode_close_reason, reason_of
from tests.builders import NOW, a_node, a_service, a_task
from tests.unit.manager.dispatcher.statuses import status_after
from tests.unit.manager.harness import Cluster
from tests.unit.manager.volumes.pinned_services import a_host, a_user, change, node, places, start

OTHER_WORDS = "in other words"


def reworded(stored):
    task = pb.Task()
    task.CopyFrom(stored)
    task.status.err = task.status.message = OTHER_WORDS
    return task


def without_cause(stored):
    task = pb.Task()
    task.CopyFrom(stored)
    task.status.ClearField("cause")
    return task


@pytest.mark.parametrize("variant", [without_cause, reworded])
@pytest.mark.parametrize("user", [{}, {"pin": False, "sticky_volumes": True}], ids=["pinned", "sticky"])
@pytest.mark.parametrize("is_down", [False, True], ids=["drained", "down"])
def test_advice_names_the_awaited_volume_and_its_inactive_node(variant, user, is_down):
    with Cluster(a_host("a"), a_host("b")) as cluster:
        start(cluster, a_user(**user))
        (home,) = places(cluster)
        state = pb.NODE_STATE_DOWN if is_down else pb.NODE_STATE_READY

        cluster.set_node(node(cluster, home), state=state, availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.run(120)

        (task,) = map(variant, cluster.wanted("db"))
        advice = deploy._advice(Mock(find=lambda *_: [task]), task.service_id)
        assert "`swarmlet volume release data`" in list(advice)[-1]
        health = health_of({"iteration": None, "version": 0, "replicas": 1}, [SlotTasks([task])], 0)
        assert health.inactive_nodes == (set() if is_down else {home})

        cluster.set_node(
            node(cluster, home), state=pb.NODE_STATE_READY, availability=pb.NODE_AVAILABILITY_ACTIVE
        )
        cluster.run(5)

        assert [cause_of(task.status) for task in cluster.running("db")] == [pb.TaskCause()]


def test_a_task_that_waits_for_the_restore_causes_no_warning(monkeypatch, capsys):
    with Cluster(a_node()) as cluster:
        change(cluster, cluster.view.cluster(), lambda it: setattr(it.recovery, "holds_tasks", True))
        start(cluster, a_service("web"))
        (task,) = cluster.tasks("web")
    answers = [[Stalled("web", task.service_id, reworded(task))], []]
    monkeypatch.setattr(recovery, "not_running", lambda _: answers.pop(0))
    monkeypatch.setattr(recovery, "list_images", lambda _: [])
    monkeypatch.setattr(recovery, "_POLL_SECONDS", 0)

    assert recovery._wait_for_services(Mock(find=lambda *_: []), 60) == []
    assert OTHER_WORDS not in capsys.readouterr().err


def test_the_orchestrator_stores_why_it_stops_a_task(monkeypatch):
    monkeypatch.setattr(tasks, "MISPLACED", OTHER_WORDS)
    monkeypatch.setattr(tasks, "NOT_ASSIGNED_MESSAGE", OTHER_WORDS)
    monkeypatch.setattr(tasks, "_is_misplaced", lambda *_: True)
    host, service = a_node(), a_service(replicas=2)
    running = a_task(service, 1, pb.TASK_STATE_RUNNING, node_id=host.id)
    pending = a_task(service, 2, pb.TASK_STATE_PENDING, node_id=host.id)
    with Cluster(host, service, running, pending) as cluster:
        cluster.commit(tasks.stop(running.id, NOW))
        cluster.commit(tasks.stop(pending.id, NOW))

        assert cause_of(cluster.view.tasks.get(running.id).status).kind == pb.TASK_CAUSE_KIND_MISPLACED
        assert not tasks.was_assigned(cluster.view.tasks.get(pending.id))


async def test_a_misplaced_task_keeps_its_error_and_its_end_is_no_failure():
    task = a_task(a_service(), state=pb.TASK_STATE_RUNNING, desired=pb.TASK_STATE_SHUTDOWN, node_id="n1")
    task.status.cause.kind = pb.TASK_CAUSE_KIND_MISPLACED
    task.status.container_status.container_id = "c1"
    ended = reworded(task)

    ended.status.CopyFrom(await status_after(ended, pb.TaskStatus(state=pb.TASK_STATE_SHUTDOWN)))

    assert ended.status.err == OTHER_WORDS
    (died,) = (e for e in events_of(ObjectChange(pb.CHANGE_KIND_UPDATE, 2, task, ended)) if e.action == "die")
    assert "error" not in died.attributes


@pytest.mark.parametrize(
    ("cause", "released", "advice"),
    [
        (pb.DOWN_CAUSE_HEARTBEAT_FAILURE, departure.HEARTBEAT_FAILURE, "Start the host"),
        (pb.DOWN_CAUSE_NOT_RESTARTED, departure.NOT_RESTARTED, "Start the host"),
        (pb.DOWN_CAUSE_CERTIFICATE_EXPIRED, departure.CERTIFICATE_EXPIRED, "Correct that"),
        (pb.DOWN_CAUSE_NOT_READY, "its engine does not answer", "Correct that"),
    ],
)
@pytest.mark.parametrize("has_cause", [False, True], ids=["old texts", "causes"])
def test_advice_for_a_down_node_follows_its_stored_cause_or_its_legacy_text(
    cause, released, advice, has_cause
):
    host, text = a_node(), OTHER_WORDS if has_cause else released
    with Cluster(host) as cluster:
        cluster.commit(lambda tx: liveness._set_down(host.id, cause, text, None, NOW, tx))

        down = cluster.view.nodes.get(host.id)
    if not has_cause:
        down.status.ClearField("down_cause")
    problem = node_problem(node_row(down), 0, 0)
    assert departure.down_cause(down) == cause
    assert departure.is_silent(down) == (cause != pb.DOWN_CAUSE_NOT_READY)
    assert problem.advice.startswith(advice)
    assert (problem.reason == text) == (cause != pb.DOWN_CAUSE_HEARTBEAT_FAILURE)


def test_a_refused_rollback_is_recognized_by_its_flag_not_its_message():
    assert cannot_roll_back(pb.UpdateStatus(message=OTHER_WORDS, cannot_roll_back=True))
    assert not cannot_roll_back(pb.UpdateStatus(message=OTHER_WORDS))


@pytest.mark.parametrize("lacks_dns", [False, True])
def test_no_certificate_is_awaited_without_dns(lacks_dns):
    route = pb.RouteStatus(certificate=pb.Certificate(unreachable=OTHER_WORDS, lacks_dns=lacks_dns))

    assert expects_certificate(route) != lacks_dns


def test_a_rejected_dns_challenge_is_recognized_by_its_class_or_legacy_text():
    def failure_after(error):
        return backoff.failure_after(error, pb.CertificateFailure(), pb.ACMEConfig(), None, 0)

    assert backoff.was_over_dns(failure_after(DnsChallengeRejected(OTHER_WORDS)))
    assert not backoff.was_over_dns(failure_after(OrderRejected(OTHER_WORDS)))
    assert backoff.was_over_dns(pb.CertificateFailure(message="over DNS, the record was not found"))


def test_an_orderly_session_end_is_recognized_by_its_class():
    def received(reason):
        return type(reason_of(pb.ManagerMessage.FromString(encode_close_reason(reason)).end))

    assert received(SessionEnded(OTHER_WORDS)) is SessionEnded
    assert received(Unavailable(OTHER_WORDS)) is Unavailable
