"""What one pass of the rebalancer does in a given state. The ids of nodes are their hostnames."""

from __future__ import annotations

from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.manager.scheduler.balance import is_arriving
from swarmlet.manager.scheduler.rebalance import KEY, Rebalancer
from swarmlet.rules.project_files import FOLDER_LABEL
from swarmlet.rules.volumes import VolumeKey
from swarmlet.store.tables import Tables, copy_of, unwrap
from swarmlet.store.transaction import Transaction
from swarmlet.store.watch import ObjectChange
from tests.builders import GIB, NOW, a_cluster, a_global_service, a_job, a_network, a_node, a_service, a_task

AUTOMATIC = a_cluster(spec={"orchestration": {"rebalance": True}})
PAUSE = pb.NODE_AVAILABILITY_PAUSE
FAILED = {"state": pb.TASK_STATE_FAILED, "desired": pb.TASK_STATE_SHUTDOWN}
STOPPED = {"state": pb.TASK_STATE_SHUTDOWN, "desired": pb.TASK_STATE_SHUTDOWN}
PREPARING = {"state": pb.TASK_STATE_PREPARING, "desired": pb.TASK_STATE_READY}
UNPLACED = {"state": pb.TASK_STATE_PENDING, "desired": pb.TASK_STATE_READY, "on": ""}
BY_ZONE = {"placement": {"preferences": [{"spread": {"spread_descriptor": "node.labels.zone"}}]}}
SLOT_HOSTNAME = {"container_spec": {"hostname": "m{{.Task.Slot}}"}}
UPDATING = {"update_status": {"state": pb.UPDATE_STATE_UPDATING}}
HELD_BACK = {"gate": {"stage": pb.ROLLOUT_STAGE_CANARY, "spec_version": {"index": 1}}}
UNSEEN = {"gate": {"spec_version": {"index": 7}}}


def ago(seconds):
    return NOW - timedelta(seconds=seconds)


def node(name, **fields):
    return a_node(name, id=name, **fields)


def nodes(names, zone=""):
    return [node(name, labels={"zone": zone}) for name in names]


def service(name, hosts, template=None, *, asked=600, **spec):
    """Returns a service, and a task on each of `hosts`. It was asked for so many seconds ago."""
    made = a_service(name, len(hosts), id=name, task_template=template, **spec)
    if asked is not None:
        made.rebalance_asked.FromDatetime(ago(asked))
    tasks = [a_task(made, slot, node_id=host, id=f"{name}.{slot}") for slot, host in enumerate(hosts, 1)]
    return [made, *(aged(task, 3600) for task in tasks)]


def others(hosts):
    """Tasks that nobody has asked to move."""
    return service("other", hosts, asked=None)


def aged(task, seconds):
    task.created_at.FromDatetime(ago(seconds))
    task.running_since.FromDatetime(ago(seconds))
    return task


def changed(value, **fields):
    copy = copy_of(value)
    copy.MergeFrom(type(value)(**fields))
    return copy


def successor(of, slot, to, age=60, *, on=None, **fields):
    """The task that a move of this slot has made `age` seconds ago."""
    old_id = f"{of.id}.{slot}"
    node_id = to if on is None else on
    task = a_task(of, slot, node_id=node_id, id=f"{old_id}+", moves_from=old_id, moves_to=to, **fields)
    return aged(task, age)


def moving(count, age=60):
    """Moves that are under way between two nodes that get no more tasks."""
    far = service("far", "y" * count, asked=None)
    arriving = [successor(far[0], slot + 1, "z", age, **PREPARING) for slot in range(count)]
    return [node("y", availability=PAUSE), node("z", availability=PAUSE), *far, *arriving]


class Pass:
    """A plan for the given objects. Of two with one id, the later one counts."""

    def __init__(self, *objects):
        self.view = Tables()
        self.put(*objects)
        plan = Rebalancer().plan(self.view, KEY, NOW)
        self.edits = [edit for edit in plan.gradual if edit is not None]
        self.again_seconds = plan.requeue and (plan.requeue - NOW).total_seconds()

    def put(self, *objects):
        for value in objects:
            self.view.table_for(value).put(value)

    def written(self):
        tx = Transaction(self.view, iter(["new", "newer"]).__next__)
        for edit in self.edits:
            edit(tx)
        return [unwrap(change.object) for change in tx.changes]

    def acts(self):
        return [describe(value) for value in self.written()]

    def outcome(self):
        return self.acts(), self.again_seconds


def describe(value):
    if isinstance(value, pb.Task):
        is_stopped = value.desired_state == pb.TASK_STATE_SHUTDOWN
        return f"stop {value.id}" if is_stopped else f"move {value.moves_from} to {value.moves_to}"
    result = value.rebalance_result
    verb = "note" if value.HasField("rebalance_asked") else "fail" if result.has_failed else "end"
    return f"{verb}: {result.reason}" if result.reason else f"{verb} {value.id}"


def spreading(hosts, *objects, template=None):
    """What the setting does, which only spreads."""
    return Pass(AUTOMATIC, *service("web", hosts, template, asked=None), *objects).acts()


def mounting(source, *, read_only=False, labels=None, **placement):
    mount = pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source=source, target="/d", read_only=read_only)
    mount.volume_options.labels.update(labels or {})
    return {"container_spec": {"mounts": [mount]}, "placement": placement}


def a_claim(name):
    return pb.VolumeClaim(id=VolumeKey(name).claim_id, spec={"name": name, "node_id": "a"})


@pytest.mark.parametrize(
    ("old", "new", "wakes"),
    [
        (None, service("web", "")[0], True),
        (None, a_service(), False),
        (None, pb.Task(moves_from="old"), True),
        (None, pb.Task(), False),
        (None, node("a"), True),
        (node("a", availability=PAUSE), node("a"), True),
        (node("a"), node("a"), False),
        (node("a"), node("a", availability=PAUSE), False),
        (None, node("a", availability=PAUSE), False),
        (a_cluster(), AUTOMATIC, True),
        (None, a_network(), False),
    ],
)
def test_requests_moves_new_room_and_the_setting_wake_the_rebalancer(old, new, wakes):
    change = ObjectChange(pb.CHANGE_KIND_UPDATE, 1, old, new)

    assert list(Rebalancer().keys(change)) == ([KEY] if wakes else [])


def test_only_with_the_setting_is_the_cluster_looked_through_every_minute():
    assert Pass(a_cluster(), *nodes("ab"), *others("aa")).outcome() == ([], None)
    assert Pass(AUTOMATIC, *nodes("ab"), *others("ab")).outcome() == ([], 60)


@pytest.mark.parametrize("made", [a_global_service(), a_job()])
def test_global_services_and_jobs_are_left_alone(made):
    tasks = [a_task(made, slot, node_id="a") for slot in (1, 2)]

    assert Pass(AUTOMATIC, *nodes("ab"), made, *tasks).outcome() == ([], 60)


@pytest.mark.parametrize(
    ("asked", "outcome"),
    [(0.999, ([], 0.001)), (1, (["move web.2 to b"], 1)), (-3600, (["move web.2 to b"], 1))],
)
def test_moves_begin_a_second_after_the_last_request_unless_the_clock_was_set_back(asked, outcome):
    state = [*nodes("ab"), *service("web", "aa"), *service("api", "ab", asked=asked)]

    assert Pass(*state).outcome() == outcome


def test_all_requests_end_together_when_no_move_helps():
    state = [*nodes("ab"), *service("web", "ab"), *service("api", "a"), *service("off", "")]

    assert Pass(*state).outcome() == (["end web", "end api", "end off"], None)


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
def test_the_last_replica_of_a_node_moves_to_one_that_has_at_least_two_fewer(hosts, acts):
    assert spreading(hosts, *nodes("ab")) == acts


@pytest.mark.parametrize(("busy", "act"), [("ac", "move web.2 to d"), ("bd", "move web.4 to c")])
def test_other_tasks_decide_between_nodes_with_as_many_replicas(busy, act):
    state = [*nodes("abcd"), *service("web", "aabb"), *others(busy)]

    assert Pass(*state).acts() == [act]


@pytest.mark.parametrize(
    ("hosts", "x", "y", "acts"),
    [
        ("ab", "ab", "c", ["move web.2 to c"]),
        ("aabc", "a", "bcd", []),
        ("abcdd", "abc", "de", ["move web.5 to e"]),
        ("aaabc", "a", "bcd", ["move web.3 to d"]),
    ],
)
def test_zones_count_before_nodes(hosts, x, y, acts):
    assert spreading(hosts, *nodes(x, "x"), *nodes(y, "y"), template=BY_ZONE) == acts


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
    web = service("web", hosts, {"resources": {"reservations": {"memory_bytes": GIB}}})
    state = [node("a"), node("b", **target), node("z", availability=PAUSE), *web, *others(busy)]

    assert Pass(*state).acts() == [f"end: web stays on a: {reason}"]
    assert Pass(*state, node("c")).acts() == [f"move web.{len(hosts)} to c"]


@pytest.mark.parametrize(
    ("failures", "act"),
    [(4, "move web.2 to b"), *((n, "end: web stays on a: it keeps failing on b") for n in (5, 6))],
)
def test_a_node_is_avoided_from_five_recent_failures_on(failures, act):
    web = service("web", "aa")
    failed = [a_task(web[0], node_id="b", **FAILED) for _ in range(failures)]

    assert Pass(*nodes("ab"), *web, *failed).acts() == [act]


@pytest.mark.parametrize(
    ("template", "claims", "act"),
    [
        ({"placement": {"sticky_volumes": True}}, [], "end: web stays on a: its data is there"),
        (mounting("data"), [], "end: web stays on a: its data is there"),
        (mounting("data", read_only=True), [a_claim("data")], "end: web stays on a: its data is there"),
        (mounting("data", read_only=True), [], "move web.2 to b"),
        (mounting("data", pin_volumes=False), [a_claim("data")], "move web.2 to b"),
    ],
)
def test_replicas_are_not_spread_away_from_their_data_unless_pinning_is_off(template, claims, act):
    assert Pass(*nodes("ab"), *service("web", "aa", template), *claims).acts() == [act]


def test_beside_a_replica_with_an_anonymous_volume_only_a_request_moves_one_without():
    web = service("web", "aa")
    web[2].status.container_status.unnamed_volumes.add(name="abc", target="/data")

    assert spreading("aa", *nodes("ab"), web[2]) == []
    assert Pass(*nodes("ab"), *web).acts() == ["move web.1 to b"]


@pytest.mark.parametrize(
    ("on_a", "on_b", "moves"),
    [(1, 0, False), (2, 0, True), (3, 0, True), (3, 2, False), (4, 3, False), (5, 3, True), (1, 4, False)],
)
def test_a_single_replica_moves_to_a_node_that_has_at_least_two_tasks_fewer(on_a, on_b, moves):
    state = [*nodes("ab"), *service("web", "a"), *others("a" * (on_a - 1) + "b" * on_b)]

    assert Pass(*state).acts() == ["move web.1 to b" if moves else "end web"]


@pytest.mark.parametrize(("busy", "act"), [("aabc", "move api.1 to d"), ("abbd", "move web.1 to c")])
def test_nodes_are_evened_out_from_the_fullest_to_the_emptiest(busy, act):
    state = [*nodes("abcd"), *service("api", "a"), *service("web", "b"), *others(busy)]

    assert Pass(*state).acts() == [act]


def test_a_service_with_several_replicas_evens_out_the_nodes_first_and_then_names_decide():
    state = [*nodes("abc"), *service("db", "a"), *service("api", "a")]

    assert Pass(*state, *others("b")).acts() == ["move api.1 to c"]
    assert Pass(*state, *service("web", "ab")).acts() == ["move web.1 to c"]


def test_a_service_that_is_being_moved_lets_another_even_out_the_nodes():
    api = service("api", "ab")
    state = [*nodes("abcd"), *api, successor(api[0], 2, "c", **PREPARING), *service("web", "ab")]

    assert Pass(*state).acts() == ["move web.1 to d"]


def test_a_replica_evens_out_the_nodes_of_its_zone_but_does_not_join_another_replica():
    state = [*nodes("a", "x"), *nodes("c", "y"), *service("web", "ac", BY_ZONE), *others("aaabb")]

    assert Pass(*state).acts() == ["end: web stays on a: a move would spread its replicas less evenly"]
    assert Pass(*state, *nodes("b", "x")).acts() == ["move web.1 to b"]


FOLDER = mounting("site", read_only=True, labels={FOLDER_LABEL: "site"})


@pytest.mark.parametrize(
    ("template", "task", "objects", "reason"),
    [
        ({"placement": {"sticky_volumes": True}}, {}, [], "its data is there"),
        (mounting("data", read_only=True), {}, [a_claim("data")], "its data is there"),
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
            None,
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
        (SLOT_HOSTNAME, {}, [], "its only replica would have to stop first, as its hostname names the slot"),
        (None, {"moves_from": "gone", "created_at": ago(60)}, [], "it has just been moved"),
    ],
)
def test_what_keeps_a_task_from_evening_out_the_nodes(template, task, objects, reason):
    web, only = service("web", "a", template)
    state = [*nodes("ab"), web, changed(only, **task), *others("a"), *objects]

    assert Pass(*state).acts() == [f"end: web stays on a: {reason}" if reason else "move web.1 to b"]


@pytest.mark.parametrize(("template", "stops_first"), [(None, ""), (SLOT_HOSTNAME, "web.1")])
def test_a_successor_is_prepared_in_the_slot_and_waits_if_the_hostname_names_that(template, stops_first):
    (task,) = Pass(*nodes("abc"), *service("web", "ab", template), *others("a")).written()

    assert (task.slot, task.moves_from, task.moves_to) == (1, "web.1", "c")
    assert (task.desired_state, task.takes_place_of) == (pb.TASK_STATE_READY, stops_first)


@pytest.mark.parametrize("home", [[], [node("a", availability=PAUSE)]], ids=["removed", "paused"])
def test_no_reason_is_given_for_a_task_whose_node_takes_no_part(home):
    assert Pass(*home, node("b"), *service("web", "a"), *others("aa")).acts() == ["end web"]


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
    web, *tasks = service("web", "aa", asked=asked)
    tasks = [changed(aged(task, 60), moves_from=moves_from) for task in tasks]

    assert Pass(AUTOMATIC, *nodes("ab"), web, *tasks).acts() == [act]


@pytest.mark.parametrize(
    ("fields", "arrives"),
    [
        (UNPLACED, True),
        ({"state": pb.TASK_STATE_STARTING}, True),
        ({}, False),
        ({"state": pb.TASK_STATE_FAILED}, False),
        ({"state": pb.TASK_STATE_STARTING, "desired": pb.TASK_STATE_SHUTDOWN}, False),
    ],
)
def test_a_successor_arrives_until_it_runs_ends_or_is_stopped(fields, arrives):
    assert is_arriving(successor(a_service(), 1, "b", **fields)) == arrives


@pytest.mark.parametrize("hosts", ["aa", "aaaa"], ids=["last move", "more to come"])
@pytest.mark.parametrize(
    ("new", "old_desired"),
    [(PREPARING, pb.TASK_STATE_RUNNING), ({}, pb.TASK_STATE_RUNNING), (PREPARING, pb.TASK_STATE_SHUTDOWN)],
)
def test_a_request_waits_for_the_move_that_is_under_way(hosts, new, old_desired):
    web = service("web", hosts)
    web[1].desired_state = old_desired

    assert Pass(*nodes("ab"), *web, successor(web[0], 1, "b", **new)).outcome() == ([], 1)


@pytest.mark.parametrize(
    ("age", "moves_from", "acts"),
    [(4.999, "gone", []), (5, "gone", ["move web.3 to b"]), (0, "", ["move web.3 to b"])],
)
def test_five_seconds_pass_between_two_moves_of_a_service(age, moves_from, acts):
    web = service("web", "aaab", asked=None)
    aged(web[4], age).moves_from = moves_from

    assert Pass(AUTOMATIC, *nodes("ab"), *web, *others("ab")).outcome() == (acts, 1)


def test_services_that_need_no_move_or_cannot_move_yet_do_not_hold_up_the_next():
    unseen, *tasks = service("api", "aa")
    state = [*nodes("ab"), *service("db", "ab"), changed(unseen, **UNSEEN), *tasks, *service("web", "aa")]

    assert Pass(*state).acts() == ["move web.2 to b"]


@pytest.mark.parametrize(
    ("count", "age", "moves"),
    [(2, 60, True), (3, 60, False), (4, 60, False), (3, 120, False), (3, 121, True)],
)
def test_three_moves_are_under_way_at_most_apart_from_overdue_ones(count, age, moves):
    state = [*nodes("ab"), *service("web", "aa"), *moving(count, age)]

    assert Pass(*state).outcome() == (["move web.2 to b"] if moves else [], 1)


@pytest.mark.parametrize(
    ("to", "where", "room", "moves"),
    [
        ("b", UNPLACED, 1, False),
        ("b", UNPLACED, 2, True),
        ("b", PREPARING, 2, True),
        ("gone", UNPLACED, 1, True),
    ],
)
def test_a_successor_takes_its_room_once_also_before_it_is_placed(to, where, room, moves):
    template = {"resources": {"reservations": {"memory_bytes": GIB}}}
    api = service("api", "a", template, asked=None)
    state = [node("a"), node("b", memory=room * GIB), *api, successor(api[0], 1, to, **where)]

    (act,) = Pass(*state, *service("web", "aa", template)).acts()

    assert (act == "move web.2 to b") == moves


@pytest.mark.parametrize(("on", "target"), [("", "c"), ("b", "c"), ("c", "b")])
def test_a_moved_task_counts_where_it_is_placed_or_else_where_it_is_to_go(on, target):
    api = service("api", "a")
    arriving = successor(api[0], 1, "b", **{**(PREPARING if on else UNPLACED), "on": on})
    state = [*nodes("abc"), *api, arriving, *service("web", "a"), *others("a")]

    assert Pass(*state).acts() == [f"move web.1 to {target}"]


@pytest.mark.parametrize(
    ("fields", "awaited"),
    [
        (UPDATING, "its update has ended"),
        ({"update_status": {"state": pb.UPDATE_STATE_PAUSED}}, "its update has ended"),
        (HELD_BACK, "its update has ended"),
        ({"spec": {"mode": {"replicated": {"replicas": 1}}}}, "all its replicas run"),
        ({"spec": {"mode": {"replicated": {"replicas": 3}}}}, "all its replicas run"),
    ],
)
def test_a_request_says_once_what_it_waits_for_and_is_looked_at_every_five_seconds(fields, awaited):
    web, *tasks = service("web", "aa")

    first = Pass(*nodes("ab"), changed(web, **fields), *tasks)
    second = Pass(*nodes("ab"), *first.written(), *tasks)

    assert first.outcome() == ([f"note: web waits until {awaited}, and is rebalanced then"], 5)
    assert second.outcome() == ([], 5)


def test_a_request_waits_for_a_replica_that_starts():
    web = service("web", "aaa")
    web[1].status.state = pb.TASK_STATE_STARTING

    assert Pass(*nodes("ab"), *web).acts() == [
        "note: web waits until all its replicas run, and is rebalanced then"
    ]


def test_a_successor_that_an_update_has_stopped_is_no_failure():
    web, *tasks = service("web", "aa")
    state = [*nodes("ab"), changed(web, **UPDATING), *tasks, successor(web, 2, "b", **STOPPED)]

    assert Pass(*state).acts() == ["note: web waits until its update has ended, and is rebalanced then"]


@pytest.mark.parametrize(
    ("limit", "young", "moves"),
    [(None, 1, True), (0, 0, True), (0, 1, False), (1, 1, False), (1, 2, False), (2, 1, True)],
)
def test_no_move_begins_while_replicas_that_have_just_started_use_up_the_budget(limit, young, moves):
    web = service("web", "aaa", disruption_budget=None if limit is None else {"max_unavailable": limit})
    for task in web[1 : 1 + young]:
        aged(task, 1)

    assert Pass(*nodes("ab"), *web).outcome() == (["move web.3 to b"] if moves else [], 1)


@pytest.mark.parametrize(
    ("state", "moves", "is_told"),
    [(pb.TASK_STATE_STARTING, 0, True), (pb.TASK_STATE_STARTING, 1, False), (pb.TASK_STATE_FAILED, 1, True)],
)
def test_a_missing_replica_of_the_group_is_named_unless_a_move_may_explain_it(state, moves, is_told):
    budget = {"max_unavailable": 1, "group": "all"}
    db = service("db", "a", asked=None, disruption_budget=budget)
    db[1].status.state = state

    acts = Pass(*nodes("ab"), *db, *service("web", "aa", disruption_budget=budget), *moving(moves)).acts()

    assert acts == (["note: web waits until db.1 is back, and is rebalanced then"] if is_told else [])


NOT_MOVED = "fail: web.2 could not be moved to"


@pytest.mark.parametrize(
    ("age", "fields", "acts"),
    [
        (120, PREPARING, []),
        (121, {}, []),
        (
            120.001,
            UNPLACED,
            ["stop web.2+", f"{NOT_MOVED} b, and stays on a: it did not run within 2 minutes"],
        ),
        (
            60,
            {"state": pb.TASK_STATE_FAILED},
            ["stop web.2+", f"{NOT_MOVED} b, and stays on a: it has ended"],
        ),
        (599, {**FAILED, "on": "c", "status": {"err": "oom"}}, [f"{NOT_MOVED} c, and stays on a: oom"]),
        (601, FAILED, ["move web.2 to b"]),
    ],
)
def test_a_request_fails_if_a_successor_of_it_ends_or_does_not_run_within_two_minutes(age, fields, acts):
    web = service("web", "aa")

    assert Pass(*nodes("ab"), *web, successor(web[0], 2, "b", age, **fields)).acts() == acts


def test_a_failure_does_not_say_that_a_task_stays_which_is_gone():
    web, first, _ = service("web", "aa")

    acts = Pass(*nodes("ab"), web, first, successor(web, 2, "b", 121, **PREPARING)).acts()

    assert acts == ["stop web.2+", f"{NOT_MOVED} b: it did not run within 2 minutes"]


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_successor_that_fails_after_it_has_taken_over_does_not_fail_the_request(is_kept):
    web, first, _ = service("web", "aa")
    old = [a_task(web, 2, node_id="a", id="web.2", **STOPPED)] if is_kept else []
    restarted = a_task(web, 2, node_id="b")

    assert Pass(*nodes("ab"), web, first, *old, successor(web, 2, "b", **FAILED), restarted).acts() == [
        "end web"
    ]


@pytest.mark.parametrize(
    ("age", "acts"), [(299.999, []), (300, ["move web.2 to b"]), (301, ["move web.2 to b"])]
)
def test_the_setting_tries_again_five_minutes_after_a_move_that_failed(age, acts):
    assert spreading("aa", *nodes("ab"), successor(a_service(id="web"), 2, "b", age, **FAILED)) == acts


WEB, FIRST, SECOND = service("web", "aa")


@pytest.mark.parametrize(
    "meanwhile",
    [
        changed(SECOND, status={"state": pb.TASK_STATE_FAILED}),
        changed(SECOND, desired_state=pb.TASK_STATE_SHUTDOWN),
        changed(WEB, **UPDATING),
        changed(WEB, **UNSEEN),
        changed(WEB, **HELD_BACK),
        changed(SECOND, id="another"),
        changed(SECOND, id="yet another"),
    ],
)
def test_a_move_is_dropped_if_its_slot_or_its_service_has_changed_since_the_plan(meanwhile):
    planned = Pass(*nodes("ab"), WEB, FIRST, SECOND)

    planned.put(meanwhile)

    assert planned.acts() == []


@pytest.mark.parametrize("removed", [WEB, SECOND], ids=["service", "task"])
def test_a_move_is_dropped_if_its_task_or_its_service_is_gone(removed):
    planned = Pass(*nodes("ab"), WEB, FIRST, SECOND)

    planned.view.table_for(removed).remove(removed.id)

    assert planned.acts() == []


def test_one_transaction_gives_a_slot_one_successor():
    planned = Pass(*nodes("ab"), WEB, FIRST, SECOND)

    planned.edits *= 2

    assert planned.acts() == ["move web.2 to b"]


@pytest.mark.parametrize("hosts", ["ab", "a"], ids=["end", "note"])
@pytest.mark.parametrize(
    ("asked", "is_written"), [(600, True), (0, False), (None, False), ("removed", False)]
)
def test_a_result_is_stored_only_for_the_request_that_it_answers(hosts, asked, is_written):
    planned = Pass(*nodes("ab"), *service("web", hosts), WEB)

    planned.view.services.remove("web")
    if asked != "removed":
        planned.put(service("web", "ab", asked=asked)[0])

    assert bool(planned.acts()) == is_written
