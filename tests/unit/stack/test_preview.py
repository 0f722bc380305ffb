"""A preview says what deploying does."""

import json
from collections import Counter

import pytest

from swarmlet.api import pb
from swarmlet.manager.scheduler import trial
from swarmlet.stack.report import as_json, as_text
from tests.builders import GIB, a_node
from tests.unit.compose.compose_files import STACKS, VARIABLES, a_stack
from tests.unit.stack.exactness import check_stack
from tests.unit.stack.swarm import Swarm


@pytest.mark.integration
@pytest.mark.parametrize("folder", [s for s in STACKS if s.name != "everything"], ids=lambda path: path.name)
def test_a_plan_is_empty_after_a_deploy_and_else_names_exactly_what_changes(folder) -> None:
    counts = sum((check_stack(folder / "stack.yml", VARIABLES, seed) for seed in range(2)), Counter())

    assert counts["plans"] > 3 and counts["settings"]


def web(deploy: str = "", more: str = "", image: str = "web:1"):
    return a_stack(f"services: {{web: {{image: '{image}', deploy: {{{deploy}}}, {more}}}}}")


def unplaced(swarm: Swarm, stack) -> dict[str, list[tuple[int, str]]]:
    changes = swarm.preview(stack).changes
    return {c.name: [(each.tasks, each.reason) for each in c.unplaced] for c in changes if c.unplaced}


def test_a_new_task_reuses_the_resources_of_the_task_that_it_replaces() -> None:
    with Swarm(a_node(memory=4 * GIB)) as swarm:
        swarm.deploy(web("resources: {reservations: {memory: 3G}}"))

        assert unplaced(swarm, web("resources: {reservations: {memory: 4G}}")) == {}
        assert unplaced(swarm, web("replicas: 3, resources: {reservations: {memory: 3G}}")) == {
            "shop_web": [(2, "no suitable node (insufficient resources on 1 node: 3GiB of memory)")]
        }


def test_planned_services_compete_for_nodes_and_a_removed_service_frees_resources() -> None:
    large = "{image: a, deploy: {resources: {reservations: {memory: 3G}}}}"
    with Swarm(a_node(memory=4 * GIB)) as swarm:
        assert len(unplaced(swarm, a_stack(f"services: {{one: {large}, two: {large}}}"))) == 1
        swarm.deploy(a_stack(f"services: {{one: {large}}}"))

        assert unplaced(swarm, a_stack(f"services: {{two: {large}}}")) == {}


def test_the_plan_reports_a_global_service_without_an_eligible_node() -> None:
    with Swarm(a_node()) as swarm:
        text = as_text(swarm.preview(web("mode: global, placement: {constraints: [node.labels.a==b]}")))

    assert "    It would find no node: no suitable node (scheduling constraints not satisfied on 1 node: node.labels.a==b)" in text  # fmt: skip  # noqa: E501


def test_trial_placement_is_skipped_with_a_warning_for_too_many_tasks(monkeypatch) -> None:
    monkeypatch.setattr(trial, "TASKS_MAX", 5)
    with Swarm(a_node()) as swarm:
        preview = swarm.preview(web("replicas: 6"))

    assert preview.changes[-1].unplaced is None
    assert "too many to try" in preview.warnings[0]


def test_the_plan_shows_that_a_paused_update_would_be_resumed() -> None:
    with Swarm(a_node()) as swarm:
        swarm.deploy(web("replicas: 2"))
        swarm.deploy(web("replicas: 2", image="missing:1"), seconds=60)
        assert swarm.service("shop_web").update_status.state == pb.UPDATE_STATE_PAUSED

        text = as_text(swarm.preview(web("replicas: 2", image="missing:1")))

    assert text[0] == "~ resume the paused update of service shop_web"


SECRETS = """
services:
  web: {image: web, secrets: [key], configs: [site], environment: {URL: "db://me:${KEY}@db"}}
  other: {image: other, secrets: [key]}
secrets: {key: {environment: KEY}}
configs: {site: {content: "password ${KEY}"}}
"""


def test_new_data_updates_every_service_that_uses_it_and_a_secret_is_never_shown() -> None:
    with Swarm(a_node()) as swarm:
        first = swarm.preview(a_stack(SECRETS, KEY="hunter2"))
        swarm.deploy(a_stack(SECRETS, KEY="hunter2"))
        without_other = SECRETS.replace("  other: {image: other, secrets: [key]}\n", "")

        preview = swarm.preview(a_stack(without_other, KEY="swordfish"), prune=False)

    assert [(c.name, c.tasks and len(c.tasks.replaced)) for c in preview.changes] == [
        ("shop_key", None),
        ("shop_site", None),
        ("shop_web", 1),
        ("shop_other", 1),
    ]
    for text in (json.dumps([as_json(each), as_text(each)]) for each in (first, preview)):
        assert not any(word in text for word in ("hunter2", "swordfish", "aHVudGVy", "c3dvcmRm"))
    assert "    Data: changed (not shown)" in as_text(preview)


def test_gates_and_the_router_are_part_of_the_plan() -> None:
    more = "pre_start: [{image: 'done:1'}], x-swarmlet: {update_canary: 1, routes: ['shop.example.com:80']}"
    with Swarm(a_node()) as swarm:
        swarm.deploy(web("replicas: 2"))

        text = as_text(swarm.preview(web("replicas: 2", more, image="web:2")))

    assert "    Tasks: 2 replaced; pre_start runs first; the update is held after 1" in text
    assert "+ create router swarmlet-router" in text
    assert not any("com.docker.stack.image" in line for line in text)


def test_a_global_service_gets_new_tasks_on_nodes_that_it_had_left() -> None:
    with Swarm(a_node()) as swarm:
        swarm.deploy(web("mode: global"))
        swarm.deploy(web("mode: global, placement: {constraints: [node.labels.a==b]}"))

        assert "    Tasks: 1 created" in as_text(swarm.preview(web("mode: global")))
