"""The one story with real daemons in the README's test command: an update and a failover."""

import asyncio

import pytest

from swarmlet.lab.loadgen import LoadGenerator
from tests.e2e.labs import web_command

pytestmark = pytest.mark.timeout(300)


async def test_a_service_answers_through_an_update_and_recovers_from_a_lost_leader(disposable_lab):
    lab = disposable_lab
    lab.create("web", "--publish", "18070:8000", *web_command(8000), replicas=3)
    urls = {name: f"http://{node['address']}:18070/" for name, node in lab.status().items()}
    before = {task["ID"] for task in lab.tasks("web")}

    async with LoadGenerator([*urls.values()], rate=20, timeout=30) as load:
        await asyncio.to_thread(lab.swarmlet, "service", "update", "--env-add", "RELEASE=2", "web")

    assert load.outcome.ok and not load.outcome.failed, load.outcome.examples
    assert before.isdisjoint(task["ID"] for task in lab.tasks("web"))

    lab.lab("kill", leader := lab.leader())
    lab.use_live_manager()

    lab.until(lambda: sum(task["Node"] != leader for task in lab.tasks("web")) == 3, "three tasks elsewhere")
    lab.swarmlet("service", "scale", "web=4")
    assert lab.leader() != leader
    for url in (url for name, url in urls.items() if name != leader):
        assert (await LoadGenerator([url], rate=1, timeout=30).once()).ok == 1
