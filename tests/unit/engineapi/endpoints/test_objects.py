"""Tasks, nodes, secrets, configs, networks and the swarm itself through the Engine API."""

import asyncio
import base64

import pytest

from swarmlet.api import pb
from tests.builders import a_node, a_secret, a_service, a_task
from tests.unit.control.fakes import drop_one
from tests.unit.engineapi.api import an_api


async def test_tasks_are_found_by_the_name_of_their_service() -> None:
    web, db = a_service("web"), a_service("db")
    task = a_task(web)
    async with an_api(web, db, task, a_task(db)) as api:
        (found,) = await api.get("/tasks", filters='{"service":["web"],"desired-state":["running"]}')

        assert found == await api.get(f"/tasks/{task.id}")
        assert found["Status"]["State"] == "running"
        assert found["Spec"]["ContainerSpec"]["Image"] == "image:1"
        status, missing = await api.send_request("GET", "/tasks", params={"filters": '{"service":["none"]}'})
        assert (status, missing["message"]) == (404, "service none not found")


async def test_node_is_shown_drained_and_removed() -> None:
    node = a_node("two", state=pb.NODE_STATE_DOWN)
    async with an_api(a_node("one", id="one", role=pb.NODE_ROLE_MANAGER), node) as api:
        manager = await api.get("/nodes/one")
        spec = {"Role": "worker", "Availability": "drain", "Labels": {"disk": "ssd"}}

        assert manager["ManagerStatus"]["Leader"] is True
        version = str((await api.get("/nodes/two"))["Version"]["Index"])
        assert await api.post("/nodes/two/update", spec, version=version) is None
        assert (await api.get("/nodes/two"))["Spec"] == spec
        assert await api.send_request("DELETE", "/nodes/two", params={"force": "True"}) == (200, None)
        assert len(await api.get("/nodes")) == 1


@pytest.mark.parametrize("missing", ["Role", "Availability"])
async def test_a_node_update_keeps_omitted_fields(missing: str) -> None:
    """Else a manager would be demoted by whoever only means to label it."""
    async with an_api(a_node("one", id="one", role=pb.NODE_ROLE_MANAGER)) as api:
        node = await api.get("/nodes/one")
        spec = {"Role": "manager", "Availability": "active", "Labels": {"disk": "ssd"}}
        del spec[missing]

        refused = await api.send_request(
            "POST", f"/nodes/one/update?version={node['Version']['Index']}", spec
        )

        assert refused == (400, {"message": f'invalid {missing}: ""'})
        assert await api.get("/nodes/one") == node


@pytest.mark.parametrize("noun", ["secret", "config"])
async def test_secrets_and_configs_are_created_listed_updated_and_removed(noun: str) -> None:
    data = base64.b64encode(b"data").decode()
    async with an_api() as api:
        made = await api.post(f"/{noun}s/create", {"Name": "key", "Labels": {}, "Data": data})
        await api.post(f"/{noun}s/create", {"Name": "key2", "Data": data})
        shown = await api.get(f"/{noun}s/key")

        assert shown["ID"] == made["ID"]
        assert shown["Spec"].get("Data") == (data if noun == "config" else None)
        assert len(await api.get(f"/{noun}s", filters='{"name":["key"]}')) == 2
        assert len(await api.get(f"/{noun}s", filters='{"names":["key"]}')) == 1
        taken = await api.send_request("POST", f"/{noun}s/create", {"Name": "key", "Data": data})
        assert taken == (409, {"message": f"{noun} key already exists"})
        # What `docker stack deploy` does each time.
        same = {"Name": "key", "Labels": {}, "Data": data}
        await api.post(f"/{noun}s/{made['ID']}/update", same, version=str(shown["Version"]["Index"]))
        assert await api.get(f"/{noun}s/key") == shown
        assert await api.send_request("DELETE", f"/{noun}s/key") == (204, None)
        assert await api.send_request("GET", f"/{noun}s/{made['ID']}") == (
            404,
            {"message": f"{noun} {made['ID']} not found"},
        )


async def test_dockers_stack_deploy_does_not_undo_a_change_made_outside_the_stack() -> None:
    secret = a_secret("shop_key")
    secret.changed_outside_stack = True
    async with an_api(secret) as api:
        version = (await api.get("/secrets/shop_key"))["Version"]["Index"]
        stale = {"Name": "shop_key", "Labels": {"com.docker.stack.namespace": "shop"}, "Data": "b2xk"}

        status, found = await api.send_request(
            "POST", f"/secrets/{secret.id}/update?version={version}", stale
        )

        assert (status, "changed outside the stack" in found["message"]) == (400, True)


@pytest.mark.parametrize(("data", "expected"), [("b3RoZXI=", 400), ("bGl2ZQ==", 200)])
async def test_dockers_stack_deploy_leaves_the_secret_of_another_stack_alone(
    data: str, expected: int
) -> None:
    label = "com.docker.stack.namespace"
    async with an_api() as api:
        made = await api.post(
            "/secrets/create", {"Name": "key", "Labels": {label: "shop"}, "Data": "bGl2ZQ=="}
        )
        file = {"Name": "key", "UID": "0", "GID": "0", "Mode": 0o444}
        container = {"Image": "web", "Secrets": [{"SecretID": made["ID"], "SecretName": "key", "File": file}]}
        web = {"Name": "shop_web", "Labels": {label: "shop"}, "TaskTemplate": {"ContainerSpec": container}}
        await api.post("/services/create", web)
        before = await api.get("/secrets/key")

        status, _ = await api.send_request(
            "POST",
            f"/secrets/key/update?version={before['Version']['Index']}",
            {"Name": "key", "Labels": {label: "staging"}, "Data": data},
        )

        assert (status, await api.get("/secrets/key")) == (expected, before)


async def test_a_network_is_created_as_the_docker_request_specifies() -> None:
    async with an_api() as api:
        requested = {
            "Name": "front",
            "Driver": "overlay",
            "Attachable": True,
            "Labels": {"a": "b"},
            "IPAM": {"Driver": "default", "Config": [{"Subnet": "10.5.0.0/24", "Gateway": "10.5.0.1"}]},
            "Options": {"com.docker.network.driver.mtu": "1400"},
        }
        made = await api.post("/networks/create", requested)
        shown = await api.get("/networks/front", scope="swarm")

        assert made == {"Id": shown["Id"], "Warning": ""}
        for key in ("Name", "Driver", "Attachable", "Labels", "Options"):
            assert shown[key] == requested[key]
        assert (shown["Scope"], shown["EnableIPv4"]) == ("swarm", True)
        assert shown["IPAM"]["Config"] == [{"Subnet": "10.5.0.0/24", "Gateway": "10.5.0.1"}]
        assert await api.get("/networks", filters='{"label":{"a=b":true}}') == [shown]
        assert (await api.send_request("GET", "/networks/front?scope=local"))[0] == 404
        assert await api.send_request("DELETE", "/networks/front") == (204, None)


async def test_a_local_network_is_refused_with_a_hint_to_create_a_swarm_network() -> None:
    async with an_api() as api:
        status, found = await api.send_request("POST", "/networks/create", {"Name": "front"})

        assert status == 501
        assert found["message"].endswith("use --driver overlay for a swarm network")


async def test_network_of_the_swarm_without_ipv4_is_refused() -> None:
    async with an_api() as api:
        requested = {"Name": "front", "Driver": "overlay", "EnableIPv4": False}

        refused = await api.send_request("POST", "/networks/create", requested)

        assert refused == (400, {"message": "IPv4 cannot be disabled in a Swarm scoped network"})


async def test_a_network_is_removed_once_the_last_task_of_a_removed_service_has_ended() -> None:
    network = pb.Network(id="net1", spec=pb.NetworkSpec(name="front"))
    template = pb.TaskSpec(networks=[pb.NetworkAttachmentConfig(target="net1")])
    service = a_service("web", task_template=template)
    task = a_task(service)
    async with an_api(network, service, task) as api:
        used = await api.send_request("DELETE", "/networks/front")
        await api.send_request("DELETE", "/services/web")
        leaving = asyncio.ensure_future(api.send_request("DELETE", "/networks/front"))
        # Answers, and so has been served, after the other one began to wait.
        await api.get("/tasks")
        assert not leaving.done()
        await drop_one(api.fixture, pb.Task, task.id)

        assert used == (400, {"message": "network front is in use by service web"})
        assert await leaving == (204, None)


async def test_swarm_is_shown_and_its_tokens_change_on_demand() -> None:
    cluster = pb.Cluster(id="cluster1", spec=pb.ClusterSpec(name="default"))
    cluster.join_tokens.worker, cluster.join_tokens.manager = "SWMTKN-w", "SWMTKN-m"
    cluster.unlock_key = bytes(32)
    async with an_api(cluster) as api:
        shown = await api.get("/swarm")

        assert shown["JoinTokens"] == {"Worker": "SWMTKN-w", "Manager": "SWMTKN-m"}
        assert shown["Spec"]["TaskDefaults"] == {}
        assert (await api.get("/swarm/unlockkey"))["UnlockKey"].startswith("SWMKEY-1-")
        limit = {**shown["Spec"], "Orchestration": {"TaskHistoryRetentionLimit": 3}}
        await api.post("/swarm/update", limit, version=str(shown["Version"]["Index"]))
        changed = await api.get("/swarm")
        assert changed["Spec"]["Orchestration"]["TaskHistoryRetentionLimit"] == 3
        refused = await api.send_request(
            "POST", "/swarm/update?version=1&rotateWorkerToken=perhaps", shown["Spec"]
        )
        assert refused == (400, {"message": "invalid value for rotateWorkerToken: perhaps"})


async def test_registries_are_not_queried_with_the_process_runtime() -> None:
    async with an_api() as api:
        status, found = await api.send_request("GET", "/distribution/registry.example/some/image:1/json")
        wrong = await api.send_request("GET", "/distribution/UPPER/json")

        assert status == 501
        assert found["message"].startswith("no registry is asked")
        assert wrong == (400, {"message": "invalid reference format: UPPER"})
