"""A deployment changes each service once: image, configs and secrets together, after its gates."""

import asyncio

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.stack.preview import preview_rollback
from swarmlet.store.history import REVISIONS_SHOWN
from tests.unit.manager.harness import BEHAVIOURS
from tests.unit.stack.releases import SHOP, RecordingSwarm, shop

FIRST = ["app:1 site1 pw1"] * 3


@pytest.fixture
def swarm():
    with RecordingSwarm() as swarm:
        swarm.deploy_in_order(shop(1))
        swarm.new_tasks()
        yield swarm


def test_image_config_and_secret_change_together_in_the_order_of_the_dependencies(swarm) -> None:
    swarm.deploy_in_order(shop(2))

    assert swarm.new_tasks() == [
        ("db", "db:1 pw2"),
        ("web.pre_start", "done:1 site2 pw2"),
        *[("web", "app:2 site2 pw2")] * 3,
        ("worker", "app:2 site2"),
    ]
    assert [len(swarm.revisions(key)) for key in ("db", "web", "worker")] == [2, 2, 2]


@pytest.mark.integration
def test_a_service_whose_dependency_fails_keeps_its_old_data_until_the_deployment_finishes(swarm) -> None:
    assert swarm.deploy_in_order(shop(2, STEP="crash:1")) == ["worker"]
    swarm.new_tasks()
    swarm.change_leader()
    for key in ("web", "worker"):
        swarm.report(swarm.running(f"shop_{key}")[0], pb.TASK_STATE_FAILED)
    swarm.run(60)

    assert sorted(swarm.new_tasks()) == [("web", "app:1 site1 pw1"), ("worker", "app:1 site1")]

    swarm.deploy_in_order(shop(2))
    assert swarm.runs("web") + swarm.runs("worker") == [*["app:2 site2 pw2"] * 3, "app:2 site2"]


def test_a_paused_update_is_resumed_only_once_its_dependencies_are_up(swarm) -> None:
    swarm.deploy_in_order(shop(2, STEP="crash:1"))
    swarm.new_tasks()

    assert swarm.deploy_in_order(shop(2, STEP="crash:1", DB="missing:1")) == ["web", "worker"]
    assert {name for name, _ in swarm.new_tasks()} == {"db"}


def test_deploying_the_old_file_after_a_failure_replaces_no_task_that_had_kept_its_data(swarm) -> None:
    swarm.deploy_in_order(shop(2, STEP="crash:1", PW="pw1", ON_FAILURE="rollback"))
    swarm.new_tasks()

    assert [change.name for change in swarm.preview(shop(1)).changes] == ["shop_site"]
    swarm.deploy_in_order(shop(1))

    assert swarm.new_tasks() == []
    assert swarm.preview(shop(1)).changes == []


def test_the_next_deployment_finishes_an_interrupted_one_even_for_services_not_in_the_file(swarm) -> None:
    without_worker = shop(2, SHOP.replace("  worker:", "  # worker:"))

    swarm.deploy_in_order(without_worker, is_interrupted=True)
    assert swarm.new_tasks() == [("db", "db:1 pw2")]

    left = swarm.preview(without_worker, prune=False).changes
    assert [(each.name, each.after) for each in left] == [
        ("shop_web", ["shop_db"]),
        ("shop_worker", ["shop_web"]),
    ]
    swarm.deploy_in_order(without_worker)
    assert swarm.new_tasks()[-2:] == [("web", "app:2 site2 pw2"), ("worker", "app:1 site2")]


@pytest.mark.integration
def test_every_kind_of_rollback_restores_the_image_and_the_data(swarm) -> None:
    swarm.deploy_in_order(shop(2, IMAGE="crash:2", ON_FAILURE="rollback"))
    assert swarm.runs("web") == FIRST

    swarm.deploy_in_order(shop(3))
    swarm.update("web", rollback="previous")
    assert swarm.runs("web") == FIRST

    for version in (4, 5, 6):
        swarm.deploy_in_order(shop(version))
    swarm.store.restore(swarm.store.applied_index, b"".join(swarm.store.snapshot()))
    swarm.change_leader()
    swarm.run(60)
    swarm.update("web", rollback="revision", revision=1)
    assert swarm.runs("web") == FIRST


def test_a_rollback_undoes_one_deployment_also_of_a_service_without_tasks(swarm) -> None:
    text = SHOP.replace("depends_on: [web]", "deploy: {replicas: 0}")
    swarm.deploy_in_order(shop(1, text))
    swarm.deploy_in_order(shop(1, text, SITE="site2"))
    before = swarm.service("shop_worker").spec
    swarm.deploy_in_order(shop(2, text))

    swarm.update("worker", rollback="previous")

    assert swarm.service("shop_worker").spec == before


@pytest.mark.integration
def test_secret_and_config_data_is_kept_while_a_revision_refers_to_it(swarm) -> None:
    last = REVISIONS_SHOWN + 2
    for version in range(2, last + 1):
        swarm.deploy_in_order(shop(version))

    assert {each.spec.data.decode() for each in swarm.view.configs} == {
        f"site{n}" for n in range(3, last + 1)
    }

    for key in ("web", "worker"):
        swarm.ask("remove_service", service_id=f"shop_{key}")
    assert [each.spec.data.decode() for each in swarm.view.configs] == [f"site{last}"]
    assert len(swarm.view.secrets) == REVISIONS_SHOWN


def test_data_that_dockers_client_stores_first_does_not_change_any_service(swarm) -> None:
    swarm.update_data("config", "shop_site", "site2", from_stack=True)

    assert swarm.new_tasks() == []


def test_the_rollback_after_a_failed_step_is_recorded_as_automatic(swarm) -> None:
    swarm.deploy_in_order(shop(2, STEP="crash:1", ON_FAILURE="rollback"))

    assert swarm.revisions("web")[-1].author.name == "auto-rollback"


def test_force_is_recorded_only_when_data_is_overwritten(swarm) -> None:
    swarm.deploy_in_order(shop(2))

    events = [record.event() for record in swarm.view.history.records_after(0)]
    assert {each.attributes.get("options", "") for each in events if each.type == "secret"} == {
        "",
        "from_stack",
    }


@pytest.mark.parametrize("request_", [{"rollback": "previous"}, {"rollback": "revision", "revision": 1}])
def test_a_rollback_reports_a_removed_network_and_accepts_a_new_one_of_the_same_name(request_) -> None:
    text = "services: {web: {image: web, networks: [NAME]}}\nnetworks: {NAME: }"
    with RecordingSwarm() as swarm:
        for name in ("old", "new"):
            swarm.deploy_in_order(shop(1, text.replace("NAME", name)))
        swarm.ask("remove_network", network_id="shop_old")

        with pytest.raises(SwarmletError, match="network shop_old was removed"):
            swarm.update("web", **request_)
        again = swarm.ask("create_network", spec=pb.NetworkSpec(name="shop_old")).network_id
        asyncio.run(preview_rollback(swarm.call, swarm.service("shop_web")))
        swarm.update("web", **request_)

        (task,) = swarm.running("shop_web")
        assert [each.network.id for each in task.networks_attachments] == [again]
        assert swarm.revisions("web")[-1].restores == 1


@pytest.mark.parametrize("mode", ["replicated", "replicated-job"])
def test_a_migration_that_has_failed_runs_again_with_the_same_file_until_it_completes(
    mode, monkeypatch
) -> None:
    text = f"""
    services:
      migrate: {{image: migration, deploy: {{mode: {mode}, restart_policy: {{condition: none}}}}}}
      web: {{image: web, depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}
    """
    with RecordingSwarm() as swarm:
        for behaviour in ("short", "short", "done"):
            monkeypatch.setitem(BEHAVIOURS, "migration", BEHAVIOURS[behaviour])
            (tasks,) = (c.tasks for c in swarm.preview(shop(1, text)).changes if c.name == "shop_migrate")
            swarm.deploy_in_order(shop(1, text))

            assert len(tasks.created) + len(tasks.replaced) == 1
            assert [name for name, _ in swarm.new_tasks()].count("migrate") == 1
        assert swarm.preview(shop(1, text)).changes == []


def test_replicas_that_a_deployment_adds_wait_for_its_steps(swarm) -> None:
    swarm.deploy_in_order(shop(2, SHOP.replace("replicas: 3", "replicas: 4")))

    assert [given for name, given in swarm.new_tasks() if name == "web"] == ["app:2 site2 pw2"] * 4


@pytest.mark.parametrize(
    ("before", "started"), [(1, ["app:1", "app:1", "app:2"]), (0, ["app:2", "app:2", "app:2"])]
)
def test_a_deployment_that_scales_up_holds_its_canary_only_if_there_were_old_tasks(before, started) -> None:
    with RecordingSwarm() as swarm:
        swarm.deploy_in_order(shop(1, SHOP.replace("replicas: 3", f"replicas: {before}"), CANARY="1"))
        swarm.new_tasks()

        swarm.deploy_in_order(shop(2, CANARY="1"))

        assert sorted(given.split()[0] for name, given in swarm.new_tasks() if name == "web") == started
