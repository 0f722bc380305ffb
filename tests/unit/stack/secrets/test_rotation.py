"""A secret that a database and its client share gets new data, also while a canary of the client is held."""

import pytest

from swarmlet.api import pb
from tests.unit.manager import harness
from tests.unit.stack.releases import RecordingSwarm, shop


def release(image: str, password: str = "pw1", site: str = "site1"):
    return shop(1, CANARY="1", ON_FAILURE="rollback", IMAGE=image, PW=password, SITE=site)


@pytest.fixture
def held():
    with RecordingSwarm() as swarm:
        swarm.deploy_in_order(release("app:1"))
        swarm.deploy_in_order(release("app:2", site="site2"))
        assert swarm.service("shop_web").update_status.state == pb.UPDATE_STATE_HELD
        swarm.new_tasks()
        yield swarm


def crash_with(monkeypatch, swarm: RecordingSwarm, *words: str) -> None:
    """Tasks of web that are given all of the words fail."""
    usual = harness.behaviour_of

    def behaviour_of(task: pb.Task):
        is_bad = task.service_name == "shop_web" and set(words) <= set(swarm.given_to(task).split())
        return harness.BEHAVIOURS["crash"] if is_bad and not task.one_off else usual(task)

    monkeypatch.setattr(harness, "behaviour_of", behaviour_of)
    # They crash again and again for as long as the swarm is left to settle.
    monkeypatch.setattr("tests.unit.stack.swarm.SETTLE_SECONDS", 180)


def test_new_secret_data_alone_runs_no_pre_start_steps_but_new_config_data_does() -> None:
    with RecordingSwarm() as swarm:
        swarm.deploy_in_order(shop(1))
        swarm.new_tasks()

        swarm.update_data("secret", "shop_pw", "pw2")
        assert sorted(swarm.new_tasks()) == [("db", "db:1 pw2"), *[("web", "app:1 site1 pw2")] * 3]

        swarm.update_data("config", "shop_site", "site2")
        assert ("web.pre_start", "done:1 site2 pw2") in swarm.new_tasks()


def test_a_new_secret_does_not_let_a_revision_bypass_its_failed_step() -> None:
    with RecordingSwarm() as swarm:
        swarm.deploy_in_order(shop(1))
        swarm.deploy_in_order(shop(2, STEP="crash:1"))

        swarm.update_data("secret", "shop_pw", "pw3")

        assert swarm.runs("web") == ["app:1 site1 pw1"] * 3


@pytest.mark.integration
@pytest.mark.parametrize("way", ["secret update", "stack deploy"])
def test_all_tasks_get_the_secret_and_the_canary_stays_held(held, way: str) -> None:
    fewest = []
    held.checks.append(lambda _: fewest.append(len(held.running("shop_web"))))
    if way == "secret update":
        held.update_data("secret", "shop_pw", "pw2")
    else:
        stack = release("app:2", "pw2", "site2")
        (tasks,) = (each.tasks for each in held.preview(stack).changes if each.name == "shop_web")
        assert (len(tasks.replaced), tasks.pre_start_steps, tasks.held_after) == (3, 0, 1)
        held.deploy_in_order(stack)

    assert [given for name, given in held.new_tasks() if name != "db"] == [
        "app:2 site2 pw2",
        *["app:1 site1 pw2"] * 2,
    ]
    assert min(fewest) == 2
    assert held.service("shop_web").update_status.state == pb.UPDATE_STATE_HELD


@pytest.mark.integration
@pytest.mark.parametrize(
    ("request_", "given"),
    [({"promote": True}, "app:2 site2 pw3"), ({"rollback": "previous"}, "app:1 site1 pw3")],
)
def test_ending_a_canary_hold_after_rotations_gives_all_tasks_the_newest_secret(
    held, request_, given: str
) -> None:
    held.update_data("secret", "shop_pw", "pw2")
    held.change_leader()
    held.update_data("secret", "shop_pw", "pw3")

    held.update("web", **request_)

    assert held.runs("web") == [given] * 3


@pytest.mark.integration
@pytest.mark.parametrize(
    ("kind", "name", "good", "stable"),
    [("secret", "shop_pw", "pw2", "app:1 site1 pw2"), ("config", "shop_site", "site3", "app:1 site1 pw1")],
)
def test_bad_secret_data_pauses_the_update_keeps_the_canary_and_reaches_no_other_task(
    held, monkeypatch, kind: str, name: str, good: str, stable: str
) -> None:
    crash_with(monkeypatch, held, "bad")

    held.update_data(kind, name, "bad")

    web = held.service("shop_web")
    assert web.update_status.state == pb.UPDATE_STATE_PAUSED
    assert "would drop the canaries" in web.update_status.message
    assert web.spec.task_template.container_spec.image == "app:2"
    assert held.runs("web") == ["app:1 site1 pw1"] * 2

    held.update_data(kind, name, good)

    *others, canary = held.runs("web")
    assert others == [stable] * 2 and canary.startswith("app:2") and good in canary
    assert held.service("shop_web").update_status.state == pb.UPDATE_STATE_HELD


@pytest.mark.integration
def test_a_secret_that_only_the_old_image_fails_with_pauses_after_one_task(held, monkeypatch) -> None:
    crash_with(monkeypatch, held, "app:1", "pw2")

    held.update_data("secret", "shop_pw", "pw2")

    assert held.service("shop_web").update_status.state == pb.UPDATE_STATE_PAUSED
    assert held.runs("web") == ["app:1 site1 pw1", "app:2 site2 pw2"]


@pytest.mark.integration
def test_a_secret_that_came_with_the_canarys_release_does_not_reach_the_old_image(held) -> None:
    held.deploy_in_order(release("app:3", "pw2", "site2"))

    held.update_data("secret", "shop_pw", "pw3")

    assert held.runs("web") == [*["app:1 site1 pw1"] * 2, "app:3 site2 pw3"]
