"""A node enters and leaves swarms as Docker's clients ask for it."""

from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, Unavailable
from swarmlet.api.features import FEATURE_LEVEL
from tests.builders import a_cluster
from tests.unit.engineapi.api import Api, an_api


async def test_init_applies_every_field_of_the_swarm_spec() -> None:
    async with an_api(a_cluster()) as api:
        spec = {"Labels": {"a": "b"}, "Raft": {"SnapshotInterval": 5000, "LogEntriesForSlowFollowers": 1200}}
        given = {
            "ListenAddr": "0.0.0.0:2377",
            "AdvertiseAddr": "10.0.0.1",
            "DataPathAddr": "wg0",
            "DefaultAddrPool": ["10.9.0.0/16"],
            "SubnetSize": 26,
            "Availability": "drain",
            "Spec": spec,
        }

        assert await api.post("/swarm/init", given) == "one"

        (requested,) = api.node.asked
        assert (requested.advertise_addr, requested.subnet_size) == ("10.0.0.1", 26)
        assert requested.data_path_addr == "wg0"
        assert list(requested.default_addr_pool) == ["10.9.0.0/16"]
        assert requested.availability == pb.NODE_AVAILABILITY_DRAIN
        assert requested.snapshot_interval == 5000
        stored = (await api.get("/swarm"))["Spec"]
        assert stored["Labels"] == {"a": "b"}
        assert stored["Raft"]["LogEntriesForSlowFollowers"] == 1200


@pytest.mark.parametrize("advertised", ["10.0.0.1:2377", "fd00::1", "[fd00::1]:2377"])
async def test_the_nodes_own_address_is_accepted_as_the_data_path_address(advertised: str) -> None:
    async with an_api(a_cluster()) as api:
        data = "10.0.0.1" if "." in advertised else "fd00::1"

        assert await api.post("/swarm/init", {"AdvertiseAddr": advertised, "DataPathAddr": data}) == "one"


async def test_init_with_an_invalid_spec_leaves_the_new_swarm_again() -> None:
    async with an_api(a_cluster()) as api:
        status, found = await api.send_request("POST", "/swarm/init", {"Spec": {"Name": "mine"}})

        assert (status, found["message"]) == (400, "modification of cluster name is not allowed")
        assert api.node.asked[-1] == pb.SwarmLeaveRequest(force=True)


async def test_node_joins_at_the_first_manager_that_answers() -> None:
    async with an_api(is_manager=False, state=pb.LOCAL_NODE_STATE_INACTIVE) as api:
        api.node.refusals = [Unavailable("nobody there")]

        given = {"RemoteAddrs": ["10.0.0.2:2377", "10.0.0.3:2377"], "JoinToken": "SWMTKN-1-a-b"}
        assert await api.send_request("POST", "/swarm/join", given) == (200, None)

        assert api.node.asked[-1].remote_address == "10.0.0.3:2377"
        assert api.node.asked[-1].token == "SWMTKN-1-a-b"


async def test_a_manager_leaves_only_by_force_and_is_otherwise_refused_with_dockers_status() -> None:
    async with an_api() as api:
        api.node.refusals = [FailedPrecondition("You are attempting to leave the swarm ...")]

        assert (await api.send_request("POST", "/swarm/leave"))[0] == 503
        assert await api.send_request("POST", "/swarm/leave?force=1") == (200, None)
        assert api.node.asked[-1].force


async def test_unlocking_an_unlocked_swarm_is_a_conflict() -> None:
    async with an_api() as api:
        api.node.refusals = [FailedPrecondition("swarm is not locked")]

        found = await api.send_request("POST", "/swarm/unlock", {"UnlockKey": "SWMKEY-1-a"})

        assert found == (409, {"message": "swarm is not locked"})


async def test_errors_recommend_the_commands_that_the_client_has() -> None:
    async with an_api() as api:
        api.node.refusals = [
            FailedPrecondition('Use "swarmlet swarm leave"'),
            FailedPrecondition('allow it with "swarmlet swarm update --allow devices"'),
        ]
        join = {"RemoteAddrs": ["10.0.0.1"]}
        output = [(await api.send_request("POST", "/swarm/join", join))[1]["message"] for _ in range(2)]

        assert output == ['Use "docker swarm leave"', 'allow it with "swarmlet swarm update --allow devices"']


@pytest.mark.parametrize(
    ("path", "given", "words"),
    [
        ("join", {}, "at least 1 RemoteAddr is required to join"),
        ("join", {"RemoteAddrs": [1]}, "at least 1 RemoteAddr is required to join"),
        ("unlock", {"UnlockKey": 1}, "UnlockKey: expected a string"),
        ("init", {"DataPathAddr": 1}, "DataPathAddr: expected a string"),
        ("init", {"Availability": "maybe"}, "invalid Availability: "),
        ("init", {"Spec": "none"}, ""),
    ],
)
async def test_invalid_membership_requests_get_status_400(
    path: str, given: dict[str, Any], words: str
) -> None:
    async with an_api() as api:
        status, found = await api.send_request("POST", f"/swarm/{path}", given)

        assert status == 400
        assert found["message"].startswith(words)
        assert api.node.asked == []


async def test_a_swarm_update_keeps_fields_unknown_to_dockers_clients() -> None:
    async with an_api(a_cluster(feature_level=FEATURE_LEVEL)) as api:
        await allow_devices(api)
        shown = await api.get("/swarm")
        spec = {"Name": "default", "Orchestration": {"TaskHistoryRetentionLimit": 3}}

        await api.post("/swarm/update", spec, version=str(shown["Version"]["Index"]))

        cluster = api.fixture.store.view.cluster()
        assert cluster is not None
        assert cluster.spec.orchestration.task_history_retention_limit == 3
        assert list(cluster.spec.allowed_privileges) == ["devices"]
        assert cluster.spec.publish_ipv6


async def allow_devices(api: Api) -> None:
    """As `swarmlet swarm update` does."""
    cluster = (await api.fixture.control.get_cluster(pb.GetClusterRequest())).cluster
    cluster.spec.allowed_privileges.append("devices")
    cluster.spec.publish_ipv6 = True
    await api.fixture.control.update_cluster(
        pb.UpdateClusterRequest(version=cluster.version.index, spec=cluster.spec)
    )


@pytest.mark.parametrize("state", [pb.LOCAL_NODE_STATE_INACTIVE, pb.LOCAL_NODE_STATE_ACTIVE])
async def test_forcing_a_new_cluster_outside_of_a_swarm_makes_an_ordinary_one(state):
    async with an_api(a_cluster()) as api:
        api.node.state = state

        await api.post("/swarm/init", {"ForceNewCluster": True})

        assert api.node.asked[0].force_new_cluster == (state == pb.LOCAL_NODE_STATE_ACTIVE)
