"""What the leader keeps of the calls that one service makes to another."""

from copy import deepcopy
from datetime import UTC, datetime

import pytest

from swarmlet.api import pb
from swarmlet.rules.services.callers import CALLS_MAX, Calls, callers_after
from tests.builders import a_service

FRONT = a_service("front")
RELEASED = deepcopy(FRONT)
RELEASED.spec.task_template.container_spec.image = "front:2"


def after(callers, caller, *ports, refused=(), outdated=(), seconds=0):
    calls = [pb.ServiceCall(port=port, is_refused=port in refused) for port in ports]
    reported = Calls(calls, [pb.ServiceCall(port=port) for port in outdated])
    return callers_after(callers, FRONT.id, caller, reported, datetime.fromtimestamp(seconds, UTC))


def shown(callers):
    return [(entry.port, entry.is_outdated, entry.is_refused) for entry in callers]


def test_a_later_report_keeps_a_revisions_calls_but_clears_their_refusals():
    callers = after([], FRONT, 80, 81, refused=[81])
    assert shown(callers) == [(80, False, False), (81, False, True)]

    assert shown(after(callers, FRONT)) == [(80, False, False), (81, False, False)]


def test_an_earlier_revisions_calls_are_marked_outdated_until_the_new_revision_calls():
    callers = after(after([], FRONT, 80), RELEASED)
    assert shown(callers) == [(80, True, False)]

    assert shown(after(callers, RELEASED, 81)) == [(81, False, False)]
    assert shown(after(callers, FRONT)) == [(80, False, False)]


def test_a_removed_services_calls_are_dropped_and_other_callers_are_kept():
    other = pb.ServiceCaller(service_id="other", name="other", port=80)

    assert after(after([other], FRONT, 80), None) == [other]


def test_at_most_64_calls_are_kept_and_the_choice_is_stable():
    callers = after([], FRONT, *range(1, 100))

    assert len(callers) == 64 and after(callers, FRONT, *range(1, 100)) == callers


@pytest.mark.parametrize(("caller", "seconds"), [(FRONT, 3600), (RELEASED, 120)])
def test_a_call_that_no_task_reports_expires(caller, seconds):
    callers = after(after([], FRONT, 80), caller)

    assert after(callers, caller, seconds=seconds - 1) == callers != []
    assert after(callers, caller, seconds=seconds) == []


def test_a_call_does_not_expire_while_a_task_of_an_earlier_revision_makes_it():
    callers = after(after([], FRONT, 80), RELEASED, outdated=[80])

    assert shown(after(callers, RELEASED, outdated=[80], seconds=9999)) == [(80, True, False)]


def test_a_full_list_of_callers_keeps_every_called_port():
    others = [pb.ServiceCaller(service_id=f"{number:030}", port=80) for number in range(CALLS_MAX)]

    callers = after(others, FRONT, 80, 81)

    assert [entry.port for entry in callers] == [80] * (CALLS_MAX - 1) + [81]
    assert after(callers, FRONT, 80, 81, seconds=9) == callers
