"""`swarmlet status` on the nodes of a real swarm, while its managers are lost one after the other."""

import json

import pytest

from tests.e2e.labs import SLEEPER, running_lab

pytestmark = pytest.mark.timeout(240)


def test_status_lists_each_cause_once_and_never_reports_health_when_uncertain() -> None:
    with running_lab("--managers", "3", "--workers", "1") as lab:
        leader = lab.leader()
        follower, victim = sorted({"manager1", "manager2", "manager3"} - {leader})
        lab.create("bound", "--constraint", f"node.hostname=={victim}", *SLEEPER)

        def report():
            return json.loads(lab.binary("status", "--format", "json").stdout)

        lab.host = f"unix://{lab.directory / follower / 'swarmlet.sock'}"
        assert lab.swarmlet("status") == "All is well: 4 of 4 nodes ready, 1 of 1 task running.\n"
        assert report() == {"Healthy": True, "Current": True, "Problems": [], "Notes": []}
        assert "All is well" not in lab.swarmlet("--stale", "status", fails=True)
        assert "run this command on a manager" in lab.swarmlet("status", node="worker1", fails=True)

        lab.lab("kill", victim)
        lab.until(lambda: "Whether bound still runs" in str(report()), "the service is missed")

        (found,) = report()["Problems"]
        assert (found["Kind"], found["Title"]) == ("node", f"Node {victim} is down")
        assert [each["Kind"] for each in found["Consequences"]] == ["service", "manager"]
        text = lab.swarmlet("status", fails=True)
        assert text.startswith(f"Critical: Node {victim} is down\n") and "  Remedy:" in text

        lab.lab("kill", leader)
        found = report()

        assert (found["Current"], found["Problems"][0]["Kind"]) == (False, "majority")
        assert "no leader has confirmed it" in lab.swarmlet("status", fails=True)
