"""Which replica one pass of the rebalancer moves, where to, and what keeps one where it is."""

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.rules.data.project_files import FOLDER_LABEL
from tests.builders import GIB, a_network, a_task
from tests.unit.manager.plans.nodes import node, nodes
from tests.unit.manager.plans.rebalance_state import (
    AUTOMATIC,
    HAS_FAILED,
    IS_PREPARING,
    PAUSE,
    RebalanceState,
    aged,
    automatic_moves,
    move_successor,
    others,
    spread_over,
)
from tests.unit.manager.plans.times import at
from tests.unit.manager.plans.variants import merged
from tests.unit.manager.plans.volumes import claim, volume


def mounting(source, *, read_only=False, labels=None, **placement):
    mount = volume(source, "/d", read_only=read_only)
    mount.volume_options.labels.update(labels or {})
    return {"container_spec": {"mounts": [mount]}, "placement": placement}


NAMED_BY_SLOT = {"container_spec": {"hostname": "m{{.Task.Slot}}"}}

BY_ZONE = {"placement": {"preferences": [{"spread": {"spread_descriptor": "node.labels.zone"}}]}}


@pytest.mark.parametrize(
    ("hosts", "acts"),
    [
        ("aa", ["move web.2 to b"]),
        ("bb", ["move web.2 to a"]),
        ("aab", []),
        ("abb", []),
        ("aabb", []),
        ("aaab", ["move web.3 to b"]),
        ("aaaabbb", []),
        ("aaaaabbb", ["move web.5 to b"]),
        pytest.param("a" * 300, ["move web.300 to b"], id="hundreds"),
    ],
)
def test_a_nodes_last_replica_moves_to_a_node_with_at_least_two_fewer_replicas(hosts, acts):
    assert automatic_moves(hosts, *nodes("ab")) == acts


@pytest.mark.parametrize(("busy", "act"), [("ac", "move web.2 to d"), ("bd", "move web.4 to c")])
def test_the_count_of_other_tasks_breaks_ties_between_nodes_with_equal_replicas(busy, act):
    state = [*nodes("abcd"), *spread_over("web", "aabb"), *others(busy)]

    assert RebalanceState(*state).acts() == [act]


@pytest.mark.parametrize(
    ("hosts", "x", "y", "acts"),
    [
        ("ab", "ab", "c", ["move web.2 to c"]),
        ("aabc", "a", "bcd", []),
        ("abcdd", "abc", "de", ["move web.5 to e"]),
        ("aaabc", "a", "bcd", ["move web.3 to d"]),
    ],
)
def test_zones_are_balanced_before_nodes(hosts, x, y, acts):
    assert automatic_moves(hosts, *nodes(x, "x"), *nodes(y, "y"), template=BY_ZONE) == acts


@pytest.mark.parametrize(
    ("target", "reason"),
    [
        ({"description": {"disk": {"nearly_full": True}}}, "the disk of b is nearly full"),
        (
            {"description": {"broken_paths": [{"node_id": "a"}, {"node_id": "z"}]}},
            "other nodes cannot reach b",
        ),
        ({"memory": 1}, "service web cannot run on b (insufficient resources on that node: 1GiB of memory)"),
    ],
)
@pytest.mark.parametrize(("hosts", "busy"), [("aa", "aac"), ("a", "aaac")], ids=["spread", "evened"])
def test_a_node_that_the_scheduler_would_avoid_is_passed_over(target, reason, hosts, busy):
    web = spread_over("web", hosts, {"resources": {"reservations": {"memory_bytes": GIB}}})
    state = [node("a"), node("b", **target), node("z", availability=PAUSE), *web, *others(busy)]

    assert RebalanceState(*state).acts() == [f"end: web stays on a: {reason}"]
    assert RebalanceState(*state, node("c")).acts() == [f"move web.{len(hosts)} to c"]


@pytest.mark.parametrize(
    ("failures", "act"),
    [(4, "move web.2 to b"), *((n, "end: web stays on a: it keeps failing on b") for n in (5, 6))],
)
def test_a_node_with_five_or_more_recent_failures_is_avoided(failures, act):
    web = spread_over("web", "aa")
    failed = [a_task(web[0], node_id="b", **HAS_FAILED) for _ in range(failures)]

    assert RebalanceState(*nodes("ab"), *web, *failed).acts() == [act]


@pytest.mark.parametrize(
    ("template", "claims", "act"),
    [
        ({"placement": {"sticky_volumes": True}}, [], "end: web stays on a: its data is there"),
        (mounting("data"), [], "end: web stays on a: its data is there"),
        (mounting("data", read_only=True), [claim("data", "a")], "end: web stays on a: its data is there"),
        (mounting("data", read_only=True), [], "move web.2 to b"),
        (mounting("data", pin_volumes=False), [claim("data", "a")], "move web.2 to b"),
    ],
)
def test_replicas_are_not_spread_away_from_their_data_unless_pinning_is_off(template, claims, act):
    assert RebalanceState(*nodes("ab"), *spread_over("web", "aa", template), *claims).acts() == [act]


def test_with_an_anonymous_volume_on_one_replica_the_other_moves_only_on_request():
    web = spread_over("web", "aa")
    web[2].status.container_status.unnamed_volumes.add(name="abc", target="/data")

    assert automatic_moves("aa", *nodes("ab"), web[2]) == []
    assert RebalanceState(*nodes("ab"), *web).acts() == ["move web.1 to b"]


@pytest.mark.parametrize(
    ("on_a", "on_b", "moves"),
    [(1, 0, False), (2, 0, True), (3, 0, True), (3, 2, False), (4, 3, False), (5, 3, True), (1, 4, False)],
)
def test_a_single_replica_moves_to_a_node_that_has_at_least_two_tasks_fewer(on_a, on_b, moves):
    state = [*nodes("ab"), *spread_over("web", "a"), *others("a" * (on_a - 1) + "b" * on_b)]

    assert RebalanceState(*state).acts() == ["move web.1 to b" if moves else "end web"]


@pytest.mark.parametrize(("busy", "act"), [("aabc", "move api.1 to d"), ("abbd", "move web.1 to c")])
def test_nodes_are_evened_out_from_the_fullest_to_the_emptiest(busy, act):
    state = [*nodes("abcd"), *spread_over("api", "a"), *spread_over("web", "b"), *others(busy)]

    assert RebalanceState(*state).acts() == [act]


def test_services_with_several_replicas_move_first_and_names_break_ties():
    state = [*nodes("abc"), *spread_over("db", "a"), *spread_over("api", "a")]

    assert RebalanceState(*state, *others("b")).acts() == ["move api.1 to c"]
    assert RebalanceState(*state, *spread_over("web", "ab")).acts() == ["move web.1 to c"]


def test_a_service_being_moved_does_not_stop_another_service_from_being_rebalanced():
    api = spread_over("api", "ab")
    state = [*nodes("abcd"), *api, move_successor(api[0], 2, "c", **IS_PREPARING), *spread_over("web", "ab")]

    assert RebalanceState(*state).acts() == ["move web.1 to d"]


def test_a_replica_evens_out_the_nodes_of_its_zone_but_does_not_join_another_replica():
    state = [*nodes("a", "x"), *nodes("c", "y"), *spread_over("web", "ac", BY_ZONE), *others("aaabb")]

    assert RebalanceState(*state).acts() == [
        "end: web stays on a: a move would spread its replicas less evenly"
    ]
    assert RebalanceState(*state, *nodes("b", "x")).acts() == ["move web.1 to b"]


FOLDER = mounting("site", read_only=True, labels={FOLDER_LABEL: "site"})


@pytest.mark.parametrize(
    ("template", "task", "objects", "reason"),
    [
        ({"placement": {"sticky_volumes": True}}, {}, [], "its data is there"),
        (mounting("data", read_only=True), {}, [claim("data", "a")], "its data is there"),
        (mounting("data", pin_volumes=False), {}, [], "its data is there"),
        (mounting("data", read_only=True), {}, [], "it mounts that node's data"),
        (
            FOLDER,
            {},
            [node("b", description={"feature_level": FEATURE_LEVEL, "volumes": {"keeps_folders": True}})],
            "",
        ),
        (FOLDER, {}, [node("a", description={"volumes": {"names": ["site"]}})], "it mounts that node's site"),
        (
            {"placement": {"pin_volumes": False}},
            {"status": {"container_status": {"unnamed_volumes": [{"target": "/d"}, {"target": "/e"}]}}},
            [],
            "it has an anonymous volume at /d",
        ),
        (
            {"container_spec": {"privileges": {"devices": [{}]}}},
            {},
            [],
            "it has a device or a volume to itself",
        ),
        (None, {"endpoint": {"ports": [{"publish_mode": pb.PUBLISH_MODE_INGRESS}]}}, [], ""),
        (
            None,
            {"endpoint": {"ports": [{"publish_mode": pb.PUBLISH_MODE_HOST}]}},
            [],
            "its clients reach it at that node",
        ),
        (None, {"networks_attachments": [{"network": a_network()}]}, [], ""),
        (
            None,
            {"networks_attachments": [{"network": a_network(driver_configuration={"name": "macvlan"})}]},
            [],
            "its clients reach it at that node",
        ),
        ({"restart_policy": {"condition": pb.RESTART_CONDITION_ON_FAILURE}}, {}, [], ""),
        ({"restart_policy": {"condition": pb.RESTART_CONDITION_NONE}}, {}, [], "it is to run only once"),
        (NAMED_BY_SLOT, {}, [], ""),
        (None, {"moves_from": "gone", "created_at": at(-60)}, [], "it has just been moved"),
    ],
)
def test_a_task_that_cannot_move_stays_and_the_result_names_the_reason(template, task, objects, reason):
    web, only = spread_over("web", "a", template)
    state = [*nodes("ab"), web, merged(only, **task), *others("a"), *objects]

    assert RebalanceState(*state).acts() == [
        f"end: web stays on a: {reason}" if reason else "move web.1 to b"
    ]


@pytest.mark.parametrize(("template", "stops_first"), [(None, ""), (NAMED_BY_SLOT, "web.1")])
def test_a_move_prepares_a_successor_and_stops_first_if_the_hostname_has_the_slot(template, stops_first):
    (task,) = RebalanceState(*nodes("abc"), *spread_over("web", "ab", template), *others("a")).written()

    assert (task.slot, task.moves_from, task.moves_to) == (1, "web.1", "c")
    assert (task.desired_state, task.takes_place_of) == (pb.TASK_STATE_READY, stops_first)


@pytest.mark.parametrize("home", [[], [node("a", availability=PAUSE)]], ids=["removed", "paused"])
def test_no_reason_is_given_for_a_task_on_a_removed_or_paused_node(home):
    assert RebalanceState(*home, node("b"), *spread_over("web", "a"), *others("aa")).acts() == ["end web"]


@pytest.mark.parametrize(
    ("asked", "moves_from", "act"),
    [
        (60.001, "gone", "end: web stays on a: it has just been moved"),
        (60, "gone", "end: web stays on a: it has just been moved"),
        (59.999, "gone", "move web.2 to b"),
        (600, "", "move web.2 to b"),
        (None, "gone", "move web.2 to b"),
    ],
)
def test_one_request_moves_no_replica_twice(asked, moves_from, act):
    web, *tasks = spread_over("web", "aa", asked=asked)
    tasks = [merged(aged(task, 60), moves_from=moves_from) for task in tasks]

    assert RebalanceState(AUTOMATIC, *nodes("ab"), web, *tasks).acts() == [act]
