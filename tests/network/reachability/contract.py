"""The test that both balancers pass: after each act of a scenario, the whole table is right."""

import pytest

from tests.network.reachability.table_lab import MANAGER, running_table_lab
from tests.network.reachability.truth_table import TruthTable


@pytest.mark.engine
@pytest.mark.root
@pytest.mark.timeout(600)
class ReachabilityContract:
    """The tests of a subclass share one lab. One that runs alone first plays the earlier acts."""

    acts = ()
    workers = 1
    balancer = ""
    """The one that the nodes must have chosen, if it matters."""

    def pytest_generate_tests(self, metafunc):
        metafunc.parametrize("act", self.acts)

    @pytest.fixture(scope="class")
    @classmethod
    def scenario(cls):
        with running_table_lab(workers=cls.workers) as lab:
            assert cls.balancer in lab.swarmlet("node", "inspect", "--pretty", MANAGER).lower()
            yield lab, TruthTable(lab), list(cls.acts)

    def test_connections_succeed_exactly_where_the_specs_allow_after_each_change(
        self, scenario, act, record_property
    ):
        lab, table, remaining_acts = scenario

        while act in remaining_acts:
            remaining_acts.pop(0)(lab)

        record_property("pairs", dict(table.check()))
