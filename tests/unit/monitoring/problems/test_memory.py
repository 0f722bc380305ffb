"""OOM kills and nearly full nodes are listed, and explain the stalls of managers on them."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel
from swarmlet.rules.nodes.memory import NODE_OUT_OF_MEMORY, OUT_OF_MEMORY
from swarmlet.store.tables import wrap
from tests.builders import NOW, a_node, a_service, a_task
from tests.unit.monitoring.builders import ended, pending, titles, with_status

NODE = a_node("n1")
KILLED = f"task: non-zero exit (137): {NODE_OUT_OF_MEMORY}"
AT_LIMIT = f"task: non-zero exit (137): {OUT_OF_MEMORY}"
STALLS = {
    "slowDisks": [{"id": NODE.id, "syncs": 5, "longest": 3}],
    "silentLeaders": [NODE.id] * 3,
    "electionTimeout": 1,
}
EFFECTS = ["The disk of manager n1 is slow", "The managers keep electing new leaders"]


def listed(*objects, **options):
    return viewed(*objects, **options).problems


def viewed(*objects, minutes=1, **standing):
    view_model = ViewModel({**NO_STANDING, "leader": NODE.id, **standing})
    view_model.apply(pb.WatchEvent(object=wrap(value)) for value in (NODE, *objects))
    view_model.changes((NOW + timedelta(minutes=minutes)).timestamp())
    return view_model


def restarted(error=KILLED):
    shop = a_service("shop")
    running = with_status(shop, a_task(shop, 1, pb.TASK_STATE_RUNNING, node_id=NODE.id), seconds=9)
    return shop, ended(shop, NODE, pb.TASK_STATE_FAILED, error=error), running


def test_a_single_oom_kill_is_listed_for_a_day():
    shop, *tasks = restarted()

    assert titles(listed(shop, *tasks, minutes=23 * 60)) == {"shop has run out of memory": []}
    assert not listed(shop, *tasks, minutes=25 * 60)


def test_oom_kills_of_another_release_are_not_listed_even_if_they_came_during_the_update():
    shop, *tasks = restarted()
    shop.update_status.started_at.FromDatetime(NOW - timedelta(seconds=5))
    shop.spec.task_template.resources.limits.memory_bytes = 100 << 20

    assert not listed(shop, *tasks)


def test_oom_kills_in_a_task_that_an_update_has_not_replaced_yet_are_listed():
    shop, _, running = restarted()
    running.status.container_status.oom_kills.CopyFrom(pb.OomKills(count=1, last_at=NOW))
    shop.spec.task_template.resources.limits.memory_bytes = 100 << 20

    assert titles(listed(shop, running)) == {"shop has run out of memory": []}


def test_an_oom_kill_on_a_removed_node_is_reported_without_the_nodes_id():
    shop, killed, running = restarted()
    killed.node_id = "gone"

    (found,) = listed(shop, killed, running)

    assert found.reason.startswith("The kernel of a removed node has killed a task")


def test_health_check_output_is_not_mistaken_for_an_oom_kill():
    assert not listed(*restarted(f"task: unhealthy: {KILLED}"))


def test_an_oom_kill_is_folded_into_the_problem_of_a_service_that_does_not_run():
    shop, killed, _ = restarted()

    (found,) = listed(shop, killed, pending(shop))

    assert found.title == "shop does not run"
    assert "Also in the last day: The kernel of n1 has killed a task" in found.reason


@pytest.mark.parametrize(("limit", "minutes", "effects"), [(0, 1, EFFECTS), (0, 20, []), (64 << 20, 1, [])])
def test_only_a_recent_node_wide_oom_kill_is_given_as_the_cause_of_a_nodes_stalls(limit, minutes, effects):
    shop, killed, running = restarted(AT_LIMIT if limit else KILLED)
    for spec in (shop.spec.task_template, killed.spec):
        spec.resources.limits.memory_bytes = limit

    found = listed(shop, killed, running, minutes=minutes, **STALLS)

    assert titles(found)["shop has run out of memory"] == effects


def test_nearly_full_memory_is_given_as_the_cause_of_a_nodes_stalls():
    full = pb.Node()
    full.CopyFrom(NODE)
    full.description.memory_pressure.total_bytes = 1 << 30

    assert titles(listed(full, **STALLS)) == {"The memory of n1 is nearly full": EFFECTS}


def host(*, ignores_limits=False):
    node = pb.Node()
    node.CopyFrom(NODE)
    node.description.resources.memory_bytes = 1 << 30
    node.description.engine.ignores_memory_limits = ignores_limits
    return node


def killed_at(used_mib, *, limit_mib=0, error=KILLED):
    shop, killed, running = restarted(error)
    for spec in (shop.spec.task_template, killed.spec, running.spec):
        spec.resources.limits.memory_bytes = limit_mib << 20
    killed.status.container_status.oom_kills.CopyFrom(pb.OomKills(count=1, used_bytes=used_mib << 20))
    return shop, killed, running


@pytest.mark.parametrize("limit_mib", [0, 64])
def test_an_oom_kill_of_a_small_task_blames_the_nodes_memory(limit_mib):
    (found,) = listed(host(), *killed_at(2, limit_mib=limit_mib))

    assert found.title == "shop was killed because its node ran out of memory"
    assert "It used only 2 MiB" in found.reason
    assert "the memory of n1" in found.advice
    assert "leak" not in found.advice
    assert "limit" not in found.advice


@pytest.mark.parametrize(("used_mib", "is_suspected"), [(2, False), (400, True)])
def test_an_oom_killed_task_that_does_not_run_again_gets_the_same_advice(used_mib, is_suspected):
    shop, killed, _ = killed_at(used_mib)

    (found,) = listed(host(), shop, killed)

    assert ("--limit-memory" in found.advice) == is_suspected
    assert ("the memory of n1" in found.advice) != is_suspected


@pytest.mark.parametrize(
    ("used_mib", "limit_mib", "error", "is_advised"),
    [(400, 0, KILLED, True), (0, 0, KILLED, True), (2, 16, AT_LIMIT, True), (400, 800, KILLED, False)],
    ids=["large", "size unknown", "at its limit", "below its limit"],
)
def test_a_memory_limit_is_advised_where_it_could_help(used_mib, limit_mib, error, is_advised):
    (found,) = listed(host(), *killed_at(used_mib, limit_mib=limit_mib, error=error))

    assert found.title == "shop has run out of memory"
    assert ("--limit-memory" in found.advice) == is_advised


def test_no_memory_limit_is_advised_on_a_node_that_would_ignore_it():
    node = host(ignores_limits=True)
    node.description.memory_pressure.total_bytes = 1 << 30

    full, killed = listed(node, *restarted())

    assert "limit" not in full.advice
    assert "--limit-memory" not in killed.advice
    assert "cgroup_enable=memory" in killed.advice


def test_a_node_that_cannot_limit_memory_is_only_a_note():
    shop, _, running = restarted()

    view_model = viewed(host(ignores_limits=True), shop, running)

    assert not view_model.problems
    (note,) = view_model.notes()
    assert note.startswith("Memory cannot be limited on n1.")
    assert "cgroup_enable=memory" in note
    assert not viewed(shop, running).notes()


def test_a_memory_limit_that_the_node_ignores_is_a_problem():
    shop, _, running = killed_at(0, limit_mib=64)

    view_model = viewed(host(ignores_limits=True), shop, running)

    (found,) = view_model.problems
    assert found.title == "Memory limits are ignored on n1"
    assert "shop" in found.reason
    assert not view_model.notes()
    assert not listed(shop, running)
