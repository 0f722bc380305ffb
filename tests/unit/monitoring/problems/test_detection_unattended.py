"""Problems of work that nobody watches: jobs, followed images, automatic rollbacks; and what is planned."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.api.jobs import begin_run, note_skipped
from swarmlet.monitoring.problems.detection import LATE_REASON
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel
from swarmlet.store.tables import wrap
from tests.builders import NOW, a_job, a_service, a_task

DAY = timedelta(days=1)
FAILED, COMPLETE, RUNNING = pb.TASK_STATE_FAILED, pb.TASK_STATE_COMPLETE, pb.TASK_STATE_RUNNING


def problems_of(*objects, at=NOW):
    view_model = ViewModel({**NO_STANDING, "leader": "a"})
    view_model.apply(pb.WatchEvent(object=wrap(value)) for value in objects)
    view_model.changes(at.timestamp())
    return [(problem.title, problem.reason) for problem in view_model.problems]


def task_of(service, state, at, error=""):
    task = a_task(service, state=state, node_id="" if state == pb.TASK_STATE_PENDING else "a")
    task.created_at.FromDatetime(at)
    task.status.timestamp.FromDatetime(at)
    task.status.err = error
    if state == FAILED:
        task.desired_state = pb.TASK_STATE_SHUTDOWN
    return task


def run_of(job, state, at, error=""):
    begin_run(job.job_status, at)
    task = task_of(job, state, at, error)
    task.job_iteration.CopyFrom(job.job_status.job_iteration)
    return task


@pytest.fixture
def job():
    return a_job("backup", schedule=pb.Schedule(cron="0 3 * * *"))


def test_a_failed_run_is_a_problem_until_a_later_one_has_succeeded(job):
    failed = run_of(job, FAILED, NOW - 2 * DAY, "exit 3")
    assert problems_of(job, failed) == [("Job backup fails", "exit 3")]

    later = run_of(job, RUNNING, NOW - DAY)
    job.spec_version.index += 1
    assert problems_of(job, failed, later) == [("Job backup fails", "exit 3")]

    later.status.state = COMPLETE
    assert problems_of(job, failed, later) == []
    assert problems_of(job, failed, later, run_of(job, RUNNING, NOW)) == []


def test_a_run_that_finds_no_node_is_a_problem_after_a_while(job):
    assert problems_of(job, at=NOW + DAY) == []
    waiting = run_of(job, pb.TASK_STATE_PENDING, NOW, "no suitable node")

    assert problems_of(job, waiting) == []
    assert problems_of(job, waiting, at=NOW + DAY) == [("Job backup cannot start", "no suitable node")]


def test_a_global_job_without_a_node_to_run_on_is_a_problem():
    job = a_service("prune", mode=pb.ServiceMode(global_job=pb.GlobalJobMode()))
    begin_run(job.job_status, NOW)

    assert problems_of(job) == []
    assert [title for title, _ in problems_of(job, at=NOW + DAY)] == ["Job prune cannot start"]


def test_a_skipped_run_is_a_problem_until_a_run_succeeds_after_it(job):
    before = run_of(job, COMPLETE, NOW - 2 * DAY)
    note_skipped(job.job_status, NOW - DAY, "no manager led at that time")
    skipped = [("Job backup has skipped a run", job.job_status.skipped)]
    assert problems_of(job, before) == skipped

    after = run_of(job, RUNNING, NOW)
    assert problems_of(job, before, after) == skipped

    after.status.state = COMPLETE
    assert problems_of(job, before, after) == []


def a_follower():
    service = a_service("web", replicas=0, follow_image_ns=10**9)
    service.spec.task_template.container_spec.image = "web:latest@sha256:new"
    return service, pb.FollowedTag(id="tag", spec=pb.FollowedTagSpec(name="web:latest"))


def test_a_followed_tag_is_a_problem_when_its_check_fails_repeatedly():
    service, tag = a_follower()
    tag.error, tag.failures = "the registry refuses the login", 1
    assert problems_of(service, tag) == []

    tag.failures = 2
    assert problems_of(service, tag) == [("The image of web cannot be checked", f"web:latest: {tag.error}")]


def test_a_canary_of_a_followed_image_is_a_problem_unless_it_continues_by_itself():
    service, tag = a_follower()
    service.previous_spec.task_template.container_spec.image = "web:latest@sha256:old"
    service.update_status.state = pb.UPDATE_STATE_HELD
    assert [title for title, _ in problems_of(service, tag)] == ["A new image of web waits to be promoted"]

    service.spec.canary.wait_ns = 10**9
    assert problems_of(service, tag) == []


@pytest.mark.parametrize("state", [pb.UPDATE_STATE_ROLLBACK_STARTED, pb.UPDATE_STATE_ROLLBACK_COMPLETED])
def test_an_automatic_rollback_names_image_and_reason_and_a_manual_one_is_no_problem(state):
    service = a_service("web", replicas=0)
    status = service.update_status
    status.state, status.failure, status.failed_image = state, "web.1: exit 1", f"web:2@sha256:{'a' * 64}"
    status.completed_at.FromDatetime(NOW)
    assert [reason for _, reason in problems_of(service)] == [
        f"Image: web:2@sha256:{'a' * 12}\nweb.1: exit 1"
    ]

    service.previous_spec.name = "web"
    assert len(problems_of(service)) == 1
    status.failure = ""
    assert problems_of(service) == []


def test_a_task_that_waits_for_the_move_of_its_volume_is_late_only_after_the_move():
    service = a_service("db", replicas=1)
    service.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_VOLUME, source="data", target="/d"
    )
    task = task_of(service, pb.TASK_STATE_PENDING, NOW - DAY, "waits while its volume data is moved to b")
    move = pb.VolumeMove(state=pb.VOLUME_MOVE_STATE_COPYING, target_node_id="b")
    claim = pb.VolumeClaim(id="claim", spec=pb.VolumeClaimSpec(name="data", node_id="a"), move=move)
    assert problems_of(service, task, claim) == []

    claim.move.state, task.status.state, task.status.err = (
        pb.VOLUME_MOVE_STATE_DONE,
        pb.TASK_STATE_STARTING,
        "",
    )
    claim.updated_at.FromDatetime(NOW)
    assert problems_of(service, task, claim) == []
    assert problems_of(service, task, claim, at=NOW + timedelta(minutes=1)) == [
        ("db does not run", LATE_REASON)
    ]


def test_a_failing_job_has_been_a_problem_since_its_first_failure_after_a_success(job):
    states = (FAILED, COMPLETE, FAILED, FAILED, FAILED)
    tasks = [run_of(job, state, NOW - (5 - day) * DAY, "exit 3") for day, state in enumerate(states)]
    view_model = ViewModel({**NO_STANDING, "leader": "a"})

    view_model.apply(pb.WatchEvent(object=wrap(value)) for value in (job, *tasks))
    view_model.changes(NOW.timestamp())

    assert [problem.since for problem in view_model.problems] == [(NOW - 3 * DAY).timestamp()]
