"""What a host that joins again is told about its old entries."""

import shlex

from swarmlet.api import pb
from swarmlet.control.former_nodes import former_note, present_node
from tests.builders import a_node
from tests.unit.control.fakes import make_fixture

DOWN = pb.NODE_STATE_DOWN


def commands_after_joining(*others):
    view = make_fixture(*others, a_node("beta", id="new", state=pb.NODE_STATE_UNKNOWN)).store.view
    return [shlex.split(line)[1:] for line in former_note(view, "new").splitlines() if line.startswith(" ")]


def elsewhere(state):
    return a_node("beta", id="far", state=state, status=pb.NodeStatus(addr="10.0.0.9"))


def test_the_users_labels_come_back_and_the_old_entry_goes():
    old = a_node("beta", id="old", labels={"disk": "fast $ssd", "swarmlet.replaced": "worker"})

    assert commands_after_joining(old, elsewhere(DOWN)) == [
        ["node", "update", "--label-add", "disk=fast $ssd", "new"],
        ["node", "rm", "old"],
    ]


def test_a_namesake_at_another_address_is_named_only_if_it_is_down():
    assert commands_after_joining(elsewhere(pb.NODE_STATE_READY)) == []
    assert commands_after_joining(elsewhere(DOWN)) == [["node", "rm", "far"]]


def test_the_name_does_not_mean_an_old_entry_that_is_not_down_yet():
    assert present_node([a_node("beta"), a_node("beta", state=pb.NODE_STATE_UNKNOWN)]) is None
