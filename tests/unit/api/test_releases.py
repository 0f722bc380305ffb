"""Which versions may run beside this one."""

import pytest

from swarmlet.api.releases import OLDEST_PEER_COMMIT, is_too_old, parse_version
from tests.released.sources import LAST_RELEASE


@pytest.mark.parametrize("version", ["0.1.0", "0.9.0", "0.11.0+9999.gccddd9d"])
def test_releases_before_the_last_are_too_old(version):
    assert is_too_old(version)


@pytest.mark.parametrize(
    "version", ["0.12.0", "0.12.0+1.gabcdef0", "0.12.0.dev1", "0.100.0", "1.0.0", "", "x"]
)
def test_later_and_unknown_versions_are_not_too_old(version):
    assert not is_too_old(version)


def test_builds_are_ordered_by_their_commits_number_and_never_by_its_hash():
    assert parse_version("0.11.0+999.gfff") < parse_version("0.11.0+1000.g000") < parse_version("0.12.0")
    assert parse_version("0.11.0+7.gfff") == parse_version("0.11.0+7.g000")
    assert parse_version("0.11.0+gfff") == parse_version("0.11.0+g000")


def test_the_advice_names_the_release_that_is_tested_beside_this_one():
    assert OLDEST_PEER_COMMIT == LAST_RELEASE
