"""The progress of a rolling update as the dashboard shows it."""

import json
from copy import deepcopy

from swarmlet.api import pb
from swarmlet.monitoring.view_model import ViewModel
from swarmlet.store.tables import wrap
from tests.builders import NOW, a_node, a_service, a_task

NODE = a_node("one")
BEFORE = a_service("web", replicas=2)


def updating(image="image:2", state=pb.UPDATE_STATE_UPDATING):
    service = deepcopy(BEFORE)
    service.spec.task_template.container_spec.image = image
    service.spec_version.index += 1
    service.update_status.state = state
    return service


def task_of(service, slot, state=pb.TASK_STATE_RUNNING, *, node=NODE.id):
    return a_task(service, slot, state, id=f"{service.spec_version.index}.{slot}", node_id=node)


def told(view_model, *objects):
    view_model.apply(pb.WatchEvent(object=wrap(each)) for each in objects)
    return json.loads(f"{{{view_model.changes(NOW.timestamp())}}}")["set"]


def rollout_of(service, *tasks):
    return told(ViewModel(), NODE, service, *tasks)["service"][0]["rollout"]


def test_an_update_shows_its_counts_and_the_wait_that_the_leader_has_stored():
    service, wait = updating(), "web.1 on one is starting."
    service.update_status.wait.reasons.append(wait)
    new_task = task_of(service, 1, pb.TASK_STATE_STARTING)

    found = rollout_of(service, task_of(BEFORE, 1), task_of(BEFORE, 2), new_task)

    assert found == {"old": 2, "new": 1, "healthy": 0, "failed": 0, "waits": [wait]}


def test_a_task_is_new_if_the_orchestrator_would_not_replace_it():
    service = updating(BEFORE.spec.task_template.container_spec.image)
    service.spec.task_template.placement.constraints.append("node.hostname==one")

    found = rollout_of(service, task_of(BEFORE, 1), task_of(BEFORE, 2, node="another"))

    assert (found["old"], found["healthy"]) == (1, 1)


def test_an_old_task_on_a_lost_node_is_not_counted_as_running():
    lost = task_of(BEFORE, 1)
    lost.node_lost_at.FromDatetime(NOW)

    assert rollout_of(updating(), lost, task_of(BEFORE, 2))["old"] == 1


def test_tasks_are_marked_only_while_an_update_is_in_progress():
    view_model = ViewModel()
    told(view_model, NODE, BEFORE, task_of(BEFORE, 1))

    during = told(view_model, updating())
    after = told(view_model, updating(state=pb.UPDATE_STATE_COMPLETED))

    assert [task["revision"] for task in during["task"]] == ["old"]
    assert (after["service"][0]["rollout"], after["task"][0]["revision"]) == (None, None)
