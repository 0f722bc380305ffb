"""Known ways to lose writes, or the group, while members change, disks forget and groups are made anew.

As in `test_raft_scenarios`, none works, and each would without its correction.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import cast

import pytest

from tests.sim.stories.raft.member_scenarios import SCENARIOS, Scenario, scenario_id


@pytest.mark.parametrize("scenario", [s for s, _ in SCENARIOS], ids=scenario_id)
def test_it_does_not_happen_that(scenario: Scenario) -> None:
    assert scenario() == []


@pytest.mark.parametrize(("scenario", "without"), SCENARIOS, ids=scenario_id)
def test_without_its_correction_it_happens_that(scenario: Scenario, without: Callable[[], object]) -> None:
    with cast(AbstractContextManager[None], without()):
        assert scenario() != []
