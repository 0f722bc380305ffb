"""How a cluster's spec changes a manager's settings."""

import pytest

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.control.membership.bootstrap import initial_spec
from swarmlet.raft.state import RaftSettings


@pytest.mark.parametrize("config", [pb.RaftConfig(), initial_spec(pb.SwarmInitRequest(), CHECKS).raft])
def test_the_default_raft_config_leaves_the_settings_unchanged(config: pb.RaftConfig) -> None:
    assert RaftSettings().tuned(config) == RaftSettings()


@pytest.mark.parametrize(
    ("heartbeat", "election", "seconds"), [(1, 30, (0.1, 3)), (2, 5, (0.2, 2)), (-1, 10**9, (0.1, 10))]
)
def test_tick_settings_take_effect_within_safe_bounds(
    heartbeat: int, election: int, seconds: tuple[float, ...]
) -> None:
    config = pb.RaftConfig(heartbeat_tick=heartbeat, election_tick=election, log_entries_for_slow_followers=7)

    tuned = RaftSettings().tuned(config)

    assert (tuned.heartbeat_seconds, tuned.election_seconds_max) == pytest.approx(seconds)
    assert tuned.slow_follower_entries == 7


@pytest.mark.parametrize(("interval", "earliest"), [(5_000, 1_000), (10_000, 1_000), (10_001, 10_001)])
def test_a_raised_snapshot_interval_holds_also_for_a_small_state(interval: int, earliest: int) -> None:
    assert RaftSettings().tuned(pb.RaftConfig(snapshot_interval=interval)).snapshot_entries_min == earliest


@pytest.mark.parametrize(
    ("heartbeat", "election", "seconds"), [(0, 0, (0.1, 0.5)), (1, 15, (0.1, 0.75)), (11, 0, (1.0, 5.0))]
)
def test_the_shortest_timeout_is_at_least_five_heartbeats_of_at_most_a_second(heartbeat, election, seconds):
    tuned = RaftSettings().tuned(pb.RaftConfig(heartbeat_tick=heartbeat, election_tick=election))

    assert (tuned.heartbeat_seconds, tuned.election_seconds_min) == pytest.approx(seconds)


def test_tick_settings_scale_the_managers_initial_timings():
    settings = RaftSettings(heartbeat_seconds=0.25, election_seconds_min=0.75, election_seconds_max=1.5)

    assert settings.tuned(pb.RaftConfig(heartbeat_tick=3)) == RaftSettings(0.75, 2.25, 4.5)


def test_settings_are_immutable():
    with pytest.raises(AttributeError):
        RaftSettings().heartbeat_seconds = 1.0
