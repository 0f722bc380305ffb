"""How a service's slots are counted on nodes and in zones."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.api import pb
from swarmlet.placement.slot_nodes import slot_nodes
from swarmlet.rules.nodes.spread import Spread, spread_labels, surplus_ranks
from tests.builders import a_node

ZONE = "node.labels.zone"
RUNNING, READY, SHUTDOWN = pb.TASK_STATE_RUNNING, pb.TASK_STATE_READY, pb.TASK_STATE_SHUTDOWN
LOST = {"desired_state": SHUTDOWN, "may_return": True}


def node(name, state=pb.NODE_STATE_READY):
    """Builds a node whose zone is the first letter of its name."""
    built = a_node(name, id=name, state=state)
    built.spec.labels["zone"] = name[0]
    return built


def task(node_id, state=RUNNING, **fields):
    return pb.Task(slot=1, node_id=node_id, status={"state": state}, **{"desired_state": RUNNING, **fields})


def result_of(steps):
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        return stop.value


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (task("a"), task("b", READY, desired_state=READY), "b"),
        (task("a"), task("", pb.TASK_STATE_PENDING), "a"),
        (task("a"), task("", pb.TASK_STATE_PENDING, moves_to="b"), "b"),
        (task("a"), task("b", pb.TASK_STATE_REJECTED), "a"),
        (task("a", desired_state=SHUTDOWN), task("", pb.TASK_STATE_PENDING), None),
        (task("down", **LOST), task("b"), "b"),
        (task("a", **LOST), task("b"), "a"),
        (task("a", pb.TASK_STATE_FAILED, **LOST), task("b"), "b"),
    ],
)
def test_a_slot_belongs_to_its_newest_desired_task_unless_a_lost_task_has_returned(old, new, expected):
    old.sequence, new.sequence = 1, 2
    nodes = {"a": node("a"), "b": node("b"), "down": node("down", pb.NODE_STATE_DOWN)}

    for tasks in ([old, new], [new, old]):
        assert result_of(slot_nodes(tasks, nodes.get)).get(1) == expected


def test_among_equal_zones_an_internally_unbalanced_zone_ranks_first():
    spread = Spread([ZONE], map(node, ["a1", "a2", "a2", "a2", "b1", "b2", "b3", "b4"]))

    assert spread.crowding(node("a1")) < spread.crowding(node("b5")) < spread.crowding(node("b1"))


def test_a_preference_for_an_unknown_key_is_ignored():
    preferences = [{"spread": {"spread_descriptor": key}} for key in ("nonsense", ZONE)]

    assert spread_labels(pb.TaskSpec(placement={"preferences": preferences})) == [ZONE]


@pytest.mark.integration
@given(st.lists(st.tuples(st.sampled_from(["a1", "a2", "b1", "c1", "c2"]), st.booleans()), max_size=12))
def test_slots_rank_by_repeatedly_removing_the_highest_on_the_fullest_node_and_zone(slots):
    names = {number: name for number, (name, _) in enumerate(slots, start=1)}
    faults = {number: int(is_broken) for number, (_, is_broken) in enumerate(slots, start=1)}

    ranks = result_of(surplus_ranks({slot: node(name) for slot, name in names.items()}, [ZONE], faults))

    for removed in sorted(ranks, key=lambda slot: (faults[slot], ranks[slot]), reverse=True):
        counts = Counter(place for name in names.values() for place in (name[0], name))
        keys = [(faults[slot], counts[name[0]], counts[name], slot) for slot, name in names.items()]
        assert removed == max(keys)[-1]
        del names[removed]
