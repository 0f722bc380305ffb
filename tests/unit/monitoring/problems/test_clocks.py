"""Clocks that differ and certificates that are not valid now are listed, with the time that decides it."""

from datetime import timedelta

from swarmlet.api import pb
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel
from tests.builders import NOW, a_node

LED = NO_STANDING | {"leader": "a", "answers": "a"}


def node(name, *, offset=0, valid_days=(-1, 89), state=pb.NODE_STATE_READY):
    made = a_node(name)
    made.id, made.status.state, made.status.clock_offset_seconds = name, state, offset
    if valid_days:
        made.description.certificate_starts_at.FromDatetime(NOW + timedelta(days=valid_days[0]))
        made.description.certificate_expires_at.FromDatetime(NOW + timedelta(days=valid_days[1]))
    return made


def problems(*nodes, standing=LED):
    model = ViewModel(standing)
    model.apply(pb.WatchEvent(kind=pb.CHANGE_KIND_CREATE, object={"node": each}) for each in nodes)
    model.changes(NOW.timestamp())
    return model.problems


def test_valid_certificates_and_older_nodes_are_no_problem():
    assert not problems(node("a"), node("old", valid_days=None))


def test_clocks_that_differ_are_one_problem():
    (problem,) = problems(node("a"), node("b", offset=599), node("c", offset=-7200))

    assert problem.reason.splitlines() == [
        "The clock of b is 10 min ahead of that of the leader, a.",
        "The clock of c is 2 h behind that of the leader, a.",
    ]


def test_certificates_of_ready_nodes_that_are_not_valid_now_are_listed():
    (problem,) = problems(node("a"), node("b", valid_days=(-100, -10)), node("c", valid_days=(1, 91)))

    assert problem.title == "The certificates of 2 nodes will fail at the next restart"
    assert "b expired at" in problem.reason and "c is not valid before" in problem.reason
    assert f"The clock of a shows {NOW:%Y-%m-%d %H:%M} UTC" in problem.advice


def test_clock_problems_are_not_listed_without_a_majority():
    found = problems(node("b", offset=600, valid_days=(1, 91)), standing=NO_STANDING)

    assert [problem.kind for problem in found] == ["majority"]


def test_a_node_that_is_down_because_of_certificate_dates_gets_clock_advice():
    down = pb.NODE_STATE_DOWN
    nodes = (node("a"), node("b", valid_days=(1, 91), state=down), node("c", state=down))

    early, refusing = problems(*nodes, standing=LED | {"refusals": {"c": "answers, but refuses a"}})

    assert "Its certificate is not valid before" in early.reason and "timedatectl" in early.advice
    assert refusing.reason == "It answers, but refuses a." and "timedatectl" in refusing.advice
