"""What the progress display of Docker's client is shown, and when."""

import json
import time

import pytest

from swarmlet.api import pb
from swarmlet.engineapi import tasks
from swarmlet.rules.rollouts.replicas import READY_SECONDS
from tests.builders import a_node, a_service, a_task
from tests.unit.engineapi.api import an_api

HOLD_SECONDS = 0.2


@pytest.fixture(autouse=True)
def short_holds(monkeypatch):
    monkeypatch.setattr(tasks, "LAST_HOLD_SECONDS", HOLD_SECONDS)
    monkeypatch.setattr(tasks, "ENDING_SECONDS", 0.05)


async def displayed_states(api, service):
    filters = json.dumps({"service": {service.id: True}, "_up-to-date": {"true": True}})
    return [task["Status"]["State"] for task in await api.get("/tasks", filters=filters)]


@pytest.mark.parametrize(
    ("update", "running_seconds", "state"),
    [
        (pb.UPDATE_STATE_NONE, 0, "starting"),
        (pb.UPDATE_STATE_NONE, READY_SECONDS, "running"),
        (pb.UPDATE_STATE_UPDATING, READY_SECONDS, "starting"),
    ],
)
async def test_only_the_progress_display_shows_a_task_as_starting_while_its_port_is_awaited(
    update, running_seconds, state
):
    web = a_service("web")
    web.update_status.state = update
    task = a_task(web)
    task.status.not_ready.is_starting = True
    task.running_since.FromSeconds(int(time.time() - running_seconds))

    async with an_api(web, task) as api:
        assert await displayed_states(api, web) == [state]
        assert [task["Status"]["State"] for task in await api.get("/tasks")] == ["running"]


async def test_the_progress_countdown_restarts_if_the_update_outlasts_it():
    web = a_service("web", update_config=pb.UpdateConfig(monitor_ns=10**8))
    web.update_status.state = pb.UPDATE_STATE_UPDATING

    async with an_api(web, a_task(web)) as api:
        assert await displayed_states(api, web) == ["running"]
        assert await displayed_states(api, web) == ["starting"]


async def test_an_old_task_that_is_slow_to_stop_only_delays_the_end_of_the_display():
    node, web = a_node(), a_service("web", update_config=pb.UpdateConfig(monitor_ns=1))
    old = a_task(web, desired=pb.TASK_STATE_SHUTDOWN, node_id=node.id)
    web.spec.task_template.force_update = web.spec_version.index = 2

    async with an_api(node, web, old, a_task(web, node_id=node.id)) as api:
        began = time.monotonic()
        assert await displayed_states(api, web) == ["running"]
        assert time.monotonic() - began >= HOLD_SECONDS
