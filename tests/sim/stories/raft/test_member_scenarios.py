"""Known Raft failures around membership changes, lost logs and forced new clusters.

Each scenario passes with the real code, and fails with the mutant that lacks its correction.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import cast

import pytest

from tests.sim.stories.raft.member_scenarios import SCENARIOS, Scenario, scenario_id


@pytest.mark.parametrize("scenario", [s for s, _ in SCENARIOS], ids=scenario_id)
def test_a_known_failure_scenario_causes_no_violation(scenario: Scenario) -> None:
    assert scenario() == []


@pytest.mark.parametrize(("scenario", "without"), SCENARIOS, ids=scenario_id)
def test_a_known_failure_scenario_causes_a_violation_without_its_correction(
    scenario: Scenario, without: Callable[[], object]
) -> None:
    with cast(AbstractContextManager[None], without()):
        assert scenario() != []
