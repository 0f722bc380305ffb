"""The requests that Traefik and Portainer send, and the response fields that they rely on."""

import json
from typing import Any

import pytest

from swarmlet.api import pb
from tests.builders import a_cluster, a_config, a_network, a_node, a_secret, a_service, a_task
from tests.unit.engineapi.api import an_api
from tests.unit.engineapi.logs import ScriptedLogs, a_line, frames, read

FRONT = a_network("front", id="front1", scope="swarm")
NODE = a_node("one", id="one", role=pb.NODE_ROLE_MANAGER)
TOKENS = pb.JoinTokens(worker="SWMTKN-w", manager="SWMTKN-m")
LABELS = {"traefik.enable": "true", "traefik.http.services.web.loadbalancer.server.port": "80"}


def a_web_service(mode: pb.EndpointMode.ValueType = pb.ENDPOINT_MODE_VIP) -> pb.Service:
    template = pb.TaskSpec(networks=[pb.NetworkAttachmentConfig(target=FRONT.id)])
    service = a_service(
        "web", labels=LABELS, task_template=template, endpoint_spec=pb.EndpointSpec(mode=mode)
    )
    service.endpoint.virtual_ips.add(network_id=FRONT.id, addr="10.0.1.2/24")
    return service


def a_web_task(service: pb.Service) -> pb.Task:
    attachment = pb.NetworkAttachment(network=FRONT, addresses=["10.0.1.3/24"])
    return a_task(service, node_id=NODE.id, networks_attachments=[attachment])


def as_go(**filters: str) -> str:
    return json.dumps({key.replace("_", "-"): {value: True} for key, value in filters.items()})


@pytest.mark.parametrize("version", ["v1.24", "v1.44"])
async def test_traefik_finds_the_servers_of_a_service(version: str) -> None:
    """Up to 2.11.30 and 3.6.0 it speaks 1.24 whatever it is told, and later what both know."""
    service = a_web_service()
    async with an_api(FRONT, NODE, service, a_web_task(service)) as api:
        assert (await api.get(f"/{version}/version"))["ApiVersion"]
        names = {
            n["Id"]: n["Name"] for n in await api.get(f"/{version}/networks", filters=as_go(scope="swarm"))
        }
        (found,) = await api.get(f"/{version}/services")
        requested = as_go(service=found["ID"], desired_state="running")
        (task,) = await api.get(f"/{version}/tasks", filters=requested)
        node = await api.get(f"/{version}/nodes/{task['NodeID']}")

        assert found["Spec"]["Labels"] == LABELS
        assert found["Spec"]["EndpointSpec"]["Mode"] == "vip"
        (balanced,) = found["Endpoint"]["VirtualIPs"]
        assert (names[balanced["NetworkID"]], balanced["Addr"]) == ("front", "10.0.1.2/24")
        (attached,) = task["NetworksAttachments"]
        assert (names[attached["Network"]["ID"]], attached["Addresses"]) == ("front", ["10.0.1.3/24"])
        assert (task["Status"]["State"], task["Slot"], node["Status"]["Addr"]) == ("running", 1, "127.0.0.1")


@pytest.mark.parametrize("version", ["/v1.41", "/v1.44", ""])
async def test_responses_have_the_fields_that_portainer_reads(version: str) -> None:
    """In the browser it rewrites paths to the newest version that it knows itself."""
    service = a_web_service()
    objects = [
        a_cluster(join_tokens=TOKENS),
        FRONT,
        NODE,
        a_secret("key"),
        a_config("motd"),
        service,
        a_web_task(service),
    ]
    async with an_api(*objects) as api:
        info = (await api.get(f"{version}/info"))["Swarm"]
        pages = {
            noun: await api.get(f"{version}/{noun}") for noun in ("services", "nodes", "secrets", "configs")
        }
        pages["networks"] = await api.get(f"{version}/networks", filters="{}")
        pages["tasks"] = await api.get(f"{version}/tasks", filters='{"service":["web"]}')

        assert (info["NodeID"], info["ControlAvailable"]) == (NODE.id, True)
        assert all(
            set(_ids(found)) == {"Id" if noun == "networks" else "ID"} for noun, found in pages.items()
        )
        (node,) = pages["nodes"]
        assert node["ManagerStatus"]["Leader"] in (True, False)
        assert node["Description"]["Resources"] == {"NanoCPUs": 4 * 10**9, "MemoryBytes": 8 * 2**30}
        assert pages["tasks"][0]["Spec"]["ContainerSpec"]["Image"] == "image:1"
        assert (await api.get(f"{version}/swarm"))["JoinTokens"] == {
            "Worker": "SWMTKN-w",
            "Manager": "SWMTKN-m",
        }
        # Of the events it shows those of a time that is over: the answer has an end.
        assert await api.send_request("GET", f"{version}/events?since=1&until=2") == (200, None)


def _ids(found: list[dict[str, Any]]) -> list[str]:
    return [key for each in found for key in each if key.casefold() == "id"]


async def test_every_log_line_has_the_frame_header_that_portainer_strips() -> None:
    service = a_web_service()
    async with an_api(FRONT, NODE, service) as api:
        api.fixture.control.log_source = ScriptedLogs(
            pb.ServiceLogsResponse(lines=[a_line("one"), a_line("two")])
        )

        requested = "stdout=1&stderr=1&since=0&tail=100&timestamps=0"
        _, output = await read(api, f"/v1.41/services/{service.id}/logs?{requested}")

        assert [line[8:] for line in output.splitlines()] == [b"one", b"two"]
        assert len(frames(output)) == 2


async def test_traefik_gets_the_ipv4_address_of_a_task_that_also_has_ipv6() -> None:
    service = a_web_service()
    task = a_web_task(service)
    task.networks_attachments[0].addresses.append("fd00::3/64")
    async with an_api(FRONT, NODE, service, task) as api:
        (listed,) = await api.get("/tasks")

    assert listed["NetworksAttachments"][0]["Addresses"] == ["10.0.1.3/24"]


async def test_swarm_cronjob_sees_the_ended_task_of_a_service_without_replicas_as_shut_down() -> None:
    """With `skip-running`, it skips a job that has a task in any other desired state."""
    service = a_web_service()
    ended, stopping = a_web_task(service), a_web_task(service)
    ended.id, ended.status.state, stopping.id = "ended", pb.TASK_STATE_COMPLETE, "stopping"
    ended.desired_state = stopping.desired_state = pb.TASK_STATE_REMOVE

    async with an_api(FRONT, NODE, service, ended, stopping) as api:

        async def states(**filters):
            return {task["ID"]: task["DesiredState"] for task in await api.get("/tasks", **filters)}

        assert await states() == {"ended": "shutdown", "stopping": "remove"}
        assert await states(filters=as_go(desired_state="shutdown")) == {"ended": "shutdown"}
        assert await states(filters=as_go(desired_state="remove")) == {"stopping": "remove"}
        assert (await api.get("/tasks/ended"))["DesiredState"] == "shutdown"
