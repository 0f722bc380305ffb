"""Containers crash while the only manager is off."""

import pytest

from tests.network.leaderless import assert_crash_is_avoided_until_restart
from tests.network.path_lab import running_path_lab

pytestmark = [pytest.mark.engine, pytest.mark.root]


def test_a_crashed_replica_is_avoided_until_it_serves_again_with_its_volume(tmp_path):
    with running_path_lab(tmp_path) as lab:
        assert_crash_is_avoided_until_restart(lab)
