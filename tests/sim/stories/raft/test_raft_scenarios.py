"""Known ways to lose or invent writes, as schedules: none works, and each would without its correction.

S1 to S13 are defects of PySyncObj 0.3.17 that were found by search; the others are what
a plain reading of Raft leaves open.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import cast

import pytest

from swarmlet.raft.state import LEADER
from tests.sim.harness.raft.scripted import scripted
from tests.sim.stories.raft.raft_scenarios import SCENARIOS, Scenario, run_without_faults, scenario_id


@pytest.mark.parametrize("scenario", [s for s, _ in SCENARIOS], ids=scenario_id)
def test_a_known_failure_scenario_causes_no_violation(scenario: Scenario) -> None:
    assert scenario() == []


@pytest.mark.parametrize(("scenario", "without"), SCENARIOS, ids=scenario_id)
def test_a_known_failure_scenario_causes_a_violation_without_its_correction(
    scenario: Scenario, without: Callable[[], object]
) -> None:
    with cast(AbstractContextManager[None], without()):
        assert scenario() != []


def test_managers_whose_disks_lost_confirmed_entries_wait_for_the_one_that_has_them() -> None:
    """Without it they could only go on by losing those for good, which `--force-new-cluster` is for."""
    with scripted("abc") as group:
        group.elect("a", "bc")
        for number in range(5):
            group.propose("a", b"%d" % number)
        group.talk("abc")
        for name in "bc":
            group.crash(name)
            del group.disks[name].entries[-3:]
            group.start(name)
        group.pass_time(0.2)
        group.players["a"].round()
        for name in "bc":
            # They hear how much is confirmed, and nothing more.
            group.deliver("a", name, 1)
        group.crash("a")

        for _ in range(2):
            group.talk("bc", rounds=300)
            assert [name for name in "bc" if group.core(name).state == LEADER] == []
            # Nor does a restart make them forget it.
            for name in "bc":
                group.crash(name)
                group.start(name)

        group.start("a")
        group.talk("abc", rounds=300)
        assert group.core("a").state == LEADER
        assert group.violations() == []


def test_a_group_without_faults_has_no_violations() -> None:
    with scripted("abc") as group:
        run_without_faults(group)

        assert group.violations() == []
