"""Kept connections through failures, with IPVS and default settings. One lab; the tests run in order."""

import pytest

from tests.network import kept_lab
from tests.network.kept_lab import NODES, running_idle_connection_lab

pytestmark = [pytest.mark.engine, pytest.mark.root]


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with (
        running_idle_connection_lab(tmp_path_factory.mktemp("kept"), has_router=False) as lab,
        lab.heartbeats("1s"),
    ):
        assert "ipvs" in lab.swarmlet("node", "inspect", "--pretty", NODES[0]).lower()
        yield lab


def test_connections_to_the_only_task_survive_a_partition_of_20_seconds(lab):
    kept_lab.connections_to_the_only_task_survive_a_partition(lab, seconds=20)


@pytest.mark.parametrize("victim", ["follower", "leader"])
def test_a_power_loss_ends_the_connections_of_its_tasks_and_no_others(lab, victim):
    kept_lab.power_loss_ends_the_connections_of_its_tasks_and_no_others(lab, victim)


def test_a_successor_gets_the_lock_of_a_worker_that_has_lost_power(lab):
    kept_lab.a_successor_gets_the_lock_of_a_worker_that_has_lost_power(lab)
