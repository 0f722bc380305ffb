"""Which of a slot's two tasks stays, and for how long. `test_replacement` has whole updates."""

import pytest

from swarmlet.api import pb
from swarmlet.manager.orchestrator.replacement import order_of
from swarmlet.placement.overlap import exclude_each_other, is_exclusive
from swarmlet.rules.data.project_files import FOLDER_LABEL
from tests.unit.manager.plans.parameters import cases
from tests.unit.manager.plans.slot_state import (
    DIRECTORY,
    GLOBAL,
    NONE_UNAVAILABLE,
    ON_FAILURE,
    PAUSED,
    SLOT_HOSTNAME,
    START_FIRST,
    UPDATING,
    SlotState,
    container,
    outdated,
    replicas,
    task,
    template,
    update_config,
    with_directory,
    with_volume,
)
from tests.unit.manager.plans.times import at
from tests.unit.manager.rollouts import SECOND


def with_device(path="/dev/ttyUSB0"):
    return container(privileges={"devices": [{"path_on_host": path}]})


def monitor(seconds):
    return update_config(monitor_ns=seconds * SECOND)


ERROR = {"status": {"err": "no room"}}
UNALLOCATED_PORT = {"spec": {"endpoint_spec": {"ports": [{"target_port": 80, "published_port": 8080}]}}}


def running_for(seconds, name="new", **fields):
    return task(name, running_since=at(-seconds), **fields)


def successor(state="ready", slot=1, **fields):
    """A task that starts once the old one of its slot has stopped."""
    return task(f"new{slot}", state, "ready", slot=slot, takes_place_of=f"old{slot}", **fields)


@cases(
    ("settings", "seconds", "expected"),
    {
        "no update, 1s": ([], 1, "wait 1s"),
        "no update, 2s": ([], 2, "stop old"),
        "default monitor, 4s": ([UPDATING], 4, "wait 1s"),
        "default monitor, 5s": ([UPDATING], 5, "stop old"),
        "short monitor, 1s": ([UPDATING, monitor(1)], 1, "wait 1s"),
        "long monitor, 9s": ([UPDATING, monitor(60)], 9, "wait 1s"),
        "long monitor, 10s": ([UPDATING, monitor(60)], 10, "stop old"),
    },
)
def test_two_tasks_overlap_for_the_monitor_time_clamped_to_two_to_ten_seconds(settings, seconds, expected):
    assert SlotState(settings, [outdated("old"), running_for(seconds)]).plan_slots() == expected


@cases(
    ("settings", "new", "expected"),
    {
        "starting": ([], task("new", "starting"), ""),
        "completed for good": ([ON_FAILURE], task("new", "complete"), "stop old1, stop new"),
        "completed, to be restarted": ([], task("new", "complete"), "create, stop new"),
        "has to leave": ([], task("new", on="drained"), "stop new"),
        "no address": ([], task("new", "new", on="", **ERROR), "stop old1"),
        "address not tried yet": ([], task("new", "new", on=""), ""),
        "service lacks its port": ([UNALLOCATED_PORT], task("new", "new", on="", **ERROR), ""),
        "no node": ([], task("new", "pending", on="", **ERROR), ""),
        "being prepared": ([], successor("preparing"), ""),
        "prepared": ([], successor(), "stop old1"),
        "prepared, within its delay": ([], successor(start_after=at(3)), "wait 3s"),
        "prepared, budget": ([NONE_UNAVAILABLE], successor(), "wait 1s"),
    },
)
def test_the_old_task_serves_until_the_new_task_needs_its_resources(settings, new, expected):
    assert SlotState(settings, [outdated("old1", updated_at=at(0)), new]).plan_slots() == expected


@cases(
    ("new", "expected"),
    {
        "starting": (task("new", "starting", created_at=at(-119)), "wait 1s"),
        "starting for two minutes": (task("new", "starting", created_at=at(-120)), "stop old"),
        "failed": (task("new", "failed", created_at=at(-119)), "create, stop new, wait 1s"),
        "failed after two minutes": (
            task("new", "failed", created_at=at(-120)),
            "create, stop old, stop new",
        ),
        "not scheduled yet": (task("new", "pending", on="", created_at=at(0)), "wait 120s"),
        "no node": (task("new", "pending", on="", created_at=at(0), **ERROR), "stop old"),
        "no address": (task("new", "new", on="", created_at=at(0), **ERROR), "wait 120s"),
        "slow pull": (task("new", "preparing", created_at=at(0), **ERROR), "wait 120s"),
        "cannot run beside it": (
            task("new", "preparing", created_at=at(0), takes_place_of="old"),
            "wait 120s",
        ),
        "no address for both": (
            task("new", "new", on="", created_at=at(0), takes_place_of="old", **ERROR),
            "stop old",
        ),
        "has to leave too": (running_for(0, on="drained", created_at=at(0)), "stop old"),
    },
)
def test_a_task_on_a_drained_node_serves_up_to_two_minutes_while_its_successor_starts(new, expected):
    old = outdated("old", on="drained", drain={"turn_at": new.created_at})

    assert SlotState([START_FIRST, UPDATING], [old, new]).plan_slots() == expected


@cases(
    ("settings", "make", "fields", "expected"),
    {
        "both up to date": ([], task, {}, "wait 120s"),
        "the new one has moved before": ([], task, {"moves_from": "unknown"}, "wait 120s"),
        "both outdated": ([], outdated, {}, "wait 120s"),
        "both about to be updated": ([UPDATING], outdated, {}, "wait 120s"),
    },
)
def test_a_leaving_task_serves_beside_one_of_its_revision(settings, make, fields, expected):
    tasks = [make("old", on="drained"), make("new", "starting", created_at=at(0), **fields)]

    assert SlotState(settings, tasks).plan_slots() == expected


@cases(
    ("tasks", "expected"),
    {
        "two up to date": ([running_for(9, "old"), task("new", "starting")], "stop new"),
        "two outdated": ([outdated("first"), outdated("old"), task("new", "starting")], "stop first"),
        "the old one has not started": ([outdated("old", "preparing"), task("new", "starting")], "stop old"),
    },
)
def test_a_task_that_neither_serves_nor_takes_over_is_stopped(tasks, expected):
    assert SlotState([], tasks).plan_slots() == expected


@cases(
    ("settings", "old_state", "new", "expected"),
    {
        "starting": ([], "running", task("new", "starting", moves_from="old"), ""),
        "has run": ([], "running", running_for(2, moves_from="old"), "stop old"),
        "failed": ([], "running", task("new", "failed", moves_from="old"), "stop new"),
        "no address": ([], "running", task("new", "new", on="", moves_from="old", **ERROR), ""),
        "an update has begun": ([UPDATING], "running", task("new", "starting", moves_from="old"), "stop new"),
        "the old one has failed": ([], "failed", task("new", "starting", moves_from="old"), "stop old"),
    },
)
def test_a_move_is_abandoned_rather_than_cause_downtime(settings, old_state, new, expected):
    assert SlotState(settings, [task("old", old_state), new]).plan_slots() == expected


@cases(
    ("old_node", "new", "expected"),
    {
        "starting": ("a", task("new", "starting"), "stop new"),
        "failed": ("a", task("new", "failed"), "stop new"),
        "has to leave": ("a", running_for(2, on="drained"), "stop new"),
        "running": ("a", running_for(2), "stop old"),
        "completed for good": ("a", task("new", "complete"), "stop old, stop new"),
        "the old one has to leave": ("drained", task("new", "starting", created_at=at(0)), "wait 120s"),
        "the old one is lost": ("down", task("new", "starting"), "stop old"),
    },
)
def test_a_paused_update_keeps_a_task_that_serves_unless_the_new_one_has_taken_over(old_node, new, expected):
    assert SlotState([PAUSED, ON_FAILURE], [outdated("old", on=old_node), new]).plan_slots() == expected


@cases(
    ("parallelism", "others", "stopped"),
    {
        "one": (1, [], 1),
        "two": (2, [], 2),
        "unlimited": (0, [], 3),
        "another is prepared": (2, [successor(slot=4)], 1),
        "another is starting": (2, [successor("starting", 4)], 1),
        "another is prepared after a failure": (2, [task("failed", "failed", slot=4), successor(slot=4)], 1),
        "too many are starting": (1, [successor("starting", 4), successor("starting", 5)], 0),
        "another is being prepared": (2, [successor("preparing", 4)], 2),
        "another runs": (2, [successor("running", 4)], 2),
        "another has failed": (2, [successor("failed", 4)], 2),
        "another is no part of the update": (2, [task("other", "starting", slot=4)], 2),
        "another awaits its turn": (2, [outdated("other", "preparing", slot=4)], 2),
    },
)
def test_simultaneous_takeovers_are_limited_by_the_parallelism(parallelism, others, stopped):
    pairs = [each for n in (1, 2, 3) for each in (outdated(f"old{n}", slot=n), successor(slot=n))]

    changes = SlotState([update_config(parallelism=parallelism)], [*pairs, *others]).plan_slots()

    assert changes.count("stop old") == stopped


def test_a_slot_that_waits_for_its_budget_does_not_block_the_next_slot():
    tasks = [
        outdated("old1"),
        successor(),
        outdated("old2", "starting", slot=2, updated_at=at(0)),
        successor(slot=2),
    ]

    assert SlotState([NONE_UNAVAILABLE], tasks).plan_slots() == "stop old2, wait 1s"


LEAVING = task("leaving", on="drained")
MISPLACED = template(placement={"constraints": ["node.hostname==b"]})


@cases(
    ("settings", "tasks", "is_joined"),
    {
        "single replica": ([], [LEAVING], False),
        "global": ([GLOBAL], [LEAVING], False),
        "one of two": ([replicas(2)], [LEAVING], True),
        "one of three": ([replicas(3)], [LEAVING], True),
        "directory": ([replicas(2), DIRECTORY], [LEAVING], False),
        "device": ([replicas(2), template(**with_device())], [LEAVING], False),
        "name": ([replicas(2), SLOT_HOSTNAME], [LEAVING], False),
        "project folder": (
            [replicas(2), template(**with_volume(labels={FOLDER_LABEL: "site"}))],
            [LEAVING],
            True,
        ),
        "misplaced": ([replicas(2), MISPLACED], [task("leaving")], False),
        "removed node": ([replicas(2)], [task("leaving", on="removed")], False),
        "start first": ([START_FIRST], [LEAVING], True),
        "start first, misplaced": ([START_FIRST, MISPLACED], [task("leaving")], True),
        "not running yet": ([START_FIRST], [task("leaving", "starting", on="drained")], False),
        "predecessor has failed": ([START_FIRST], [outdated("old", "failed"), LEAVING], True),
        "successor has failed": ([START_FIRST], [LEAVING, task("new", "failed", "shutdown")], True),
        "successor was stopped": ([START_FIRST], [LEAVING, task("new", "shutdown", "shutdown")], True),
    },
)
def test_a_leaving_task_overlaps_with_its_successor_only_if_that_is_safe(settings, tasks, is_joined):
    state = SlotState(settings, tasks)
    leaving = state["leaving"]

    order = order_of(state.context, leaving, pb.REPLACEMENT_CAUSE_DRAIN)
    assert (order == pb.REPLACEMENT_ORDER_START_FIRST) is is_joined


NFS = {"driver_config": {"options": {"type": "nfs", "o": "addr=10.0.0.1,rw"}}}
PLUGIN = {"driver_config": {"name": "netshare"}}
READ_ONLY_SHARE = container(
    mounts=[{"type": pb.MOUNT_TYPE_VOLUME, "source": "data", "read_only": True, "volume_options": PLUGIN}]
)


@cases(
    ("one", "other", "on_one_node", "on_two_nodes"),
    {
        "local volume": (with_volume(), with_volume(), True, False),
        "two local volumes": (with_volume(), with_volume("logs"), False, False),
        "nfs": (with_volume(**NFS), with_volume(**NFS), True, True),
        "plugin": (with_volume(**PLUGIN), with_volume(**PLUGIN), True, True),
        "two shares": (with_volume(**PLUGIN), with_volume("logs", **PLUGIN), False, False),
        "share that is only read": (READ_ONLY_SHARE, READ_ONLY_SHARE, False, False),
        "device": (with_device(), with_device(), True, False),
        "two devices": (with_device(), with_device("/dev/ttyUSB1"), False, False),
        "directory": (with_directory(), with_directory(), False, False),
    },
)
def test_tasks_exclude_each_other_where_they_write_to_one_volume_or_use_one_device(
    one, other, on_one_node, on_two_nodes
):
    found = [
        exclude_each_other(task("one", on="b", spec=one), task("other", on=node, spec=other))
        for node in ("a", "b", "n3")
    ]

    assert found == [on_two_nodes, on_one_node, on_two_nodes]


@pytest.mark.parametrize(
    ("spec", "expected"), [(with_volume(), True), (with_device(), True), (with_directory(), False)]
)
def test_volumes_and_devices_are_exclusive_resources(spec, expected):
    assert is_exclusive(task("one", spec=spec)) is expected
