"""What the leader keeps of the calls that one service makes to another."""

from copy import deepcopy

from swarmlet.api import pb
from swarmlet.rules.services.callers import callers_after
from tests.builders import a_service

FRONT = a_service("front")
RELEASED = deepcopy(FRONT)
RELEASED.spec.task_template.container_spec.image = "front:2"


def after(callers, caller, *ports, refused=()):
    calls = [pb.ServiceCall(port=port, is_refused=port in refused) for port in ports]
    return callers_after(callers, FRONT.id, caller, calls)


def shown(callers):
    return [(entry.port, entry.is_outdated, entry.is_refused) for entry in callers]


def test_a_later_report_keeps_a_revisions_calls_but_clears_their_refusals():
    callers = after([], FRONT, 80, 81, refused=[81])
    assert shown(callers) == [(80, False, False), (81, False, True)]

    assert shown(after(callers, FRONT)) == [(80, False, False), (81, False, False)]


def test_the_calls_of_an_earlier_revision_are_outdated_until_the_new_one_calls():
    callers = after(after([], FRONT, 80), RELEASED)
    assert shown(callers) == [(80, True, False)]

    assert shown(after(callers, RELEASED, 81)) == [(81, False, False)]
    assert shown(after(callers, FRONT)) == [(80, False, False)]


def test_a_removed_service_calls_nothing_and_other_callers_stay():
    other = pb.ServiceCaller(service_id="other", name="other", port=80)

    assert after(after([other], FRONT, 80), None) == [other]


def test_at_most_64_calls_are_kept_and_the_choice_is_stable():
    callers = after([], FRONT, *range(1, 100))

    assert len(callers) == 64 and after(callers, FRONT, *range(1, 100)) == callers
