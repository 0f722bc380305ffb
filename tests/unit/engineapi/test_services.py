"""Services through the Engine API, as Docker's clients make and change them."""

import asyncio
import base64
import json
from itertools import count
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.engineapi import tasks
from swarmlet.engineapi.preserve_fields import preserve_fields
from swarmlet.registry import pinning
from swarmlet.registry.distribution import Credentials
from swarmlet.registry.pinning import PinnedImage
from swarmlet.rules.rollouts.records import record_creation
from tests.builders import NOW, a_cluster, a_job, a_network, a_node, a_service, a_task
from tests.unit.engineapi.api import Api, an_api
from tests.unit.engineapi.services import SPEC, stored

DIGEST = f"sha256:{'a' * 64}"
OLD = "/v1.29"
"""The last version whose clients leave it to the server to look up digests."""


async def change(api: Api, spec: dict[str, Any], prefix: str = "", **parameters: str) -> Any:
    version = str(stored(api, spec["Name"]).version.index)
    return await api.post(f"{prefix}/services/{spec['Name']}/update", spec, version=version, **parameters)


async def test_service_is_created_shown_and_removed() -> None:
    async with an_api() as api:
        made = await api.post("/services/create", SPEC)
        shown = await api.get("/services/web")

        assert made == {"ID": stored(api).id, "Warnings": None}
        assert shown["ID"] == made["ID"]
        assert shown["Spec"]["Mode"] == {"Replicated": {"Replicas": 2}}
        assert shown["Spec"]["EndpointSpec"]["Ports"][0]["Protocol"] == "tcp"
        assert await api.send_request("DELETE", "/services/web") == (200, None)
        assert await api.send_request("GET", "/services/web") == (404, {"message": "service web not found"})


async def test_defaults_are_shown_on_demand_and_the_endpoint_mode_always() -> None:
    async with an_api(a_service("web")) as api:
        plain = await api.get("/services/web")
        full = await api.get("/services/web", insertDefaults="true")

        assert plain["Spec"]["EndpointSpec"] == {"Mode": "vip"}
        assert "UpdateConfig" not in plain["Spec"]
        assert full["Spec"]["UpdateConfig"]["Monitor"] == 5_000_000_000
        assert plain["Spec"]["TaskTemplate"]["Runtime"] == "container"
        assert plain["Spec"]["TaskTemplate"]["ContainerSpec"]["Isolation"] == "default"
        status, found = await api.send_request("GET", "/services/web?insertDefaults=maybe")
        assert (status, found["message"]) == (400, "invalid value for insertDefaults: maybe")


async def test_service_status_is_included_on_request() -> None:
    service = a_service("web", replicas=2)
    async with an_api(service, a_task(service)) as api:
        (found,) = await api.get("/services", status="true")
        (without,) = await api.get("/services")

        assert found["ServiceStatus"] == {"RunningTasks": 1, "DesiredTasks": 2, "CompletedTasks": 0}
        assert "ServiceStatus" not in without


async def test_an_update_requires_the_current_version() -> None:
    async with an_api(a_service("web")) as api:
        for version, status, words in (
            ("", 400, "invalid service version ''"),
            ("-1", 400, "invalid service version '-1'"),
            ("9" * 5000, 400, "invalid service version '999"),
            ("77", 500, "update out of sequence"),
        ):
            found = await api.send_request("POST", "/services/web/update", SPEC, params={"version": version})

            assert found[0] == status
            assert words in found[1]["message"]


@pytest.mark.parametrize("defaults", ["0", "1"])
async def test_update_that_sends_back_what_was_read_changes_nothing(defaults: str) -> None:
    service = a_service("web")
    record_creation(service, NOW)
    async with an_api(service) as api:
        before = stored(api)

        await change(api, (await api.get("/services/web", insertDefaults=defaults))["Spec"])

        assert stored(api) == before


async def test_after_an_update_without_changes_the_previous_spec_equals_the_spec() -> None:
    async with an_api() as api:
        await api.post("/services/create", SPEC)
        await change(api, {**SPEC, "Labels": {"a": "c"}})
        assert (await api.get("/services/web"))["PreviousSpec"]["Labels"] == {"a": "b"}

        await change(api, {**SPEC, "Labels": {"a": "c"}})

        shown = await api.get("/services/web")
        assert shown["PreviousSpec"] == shown["Spec"]
        # Nor is it the spec with defaults.
        assert (await api.get("/services/web", insertDefaults="1"))["PreviousSpec"] == shown["Spec"]
        # A rollback still undoes the last change.
        await change(api, SPEC, rollback="previous")
        assert (await api.get("/services/web"))["Spec"]["Labels"] == {"a": "b"}


async def test_an_update_without_changes_hides_the_previous_update_status() -> None:
    service = a_service("web")
    service.update_status.state = pb.UPDATE_STATE_ROLLBACK_COMPLETED
    async with an_api(service) as api:
        before = await api.get("/services/web")

        await change(api, before["Spec"])

        assert before["UpdateStatus"]["State"] == "rollback_completed"
        assert "UpdateStatus" not in await api.get("/services/web")


async def test_a_repeated_progress_poll_is_held_until_the_service_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tasks, "HOLD_TIMEOUT_SECONDS", 1000.0)
    async with an_api() as api:
        made = await api.post("/services/create", SPEC)
        filters = json.dumps({"service": {made["ID"]: True}, "_up-to-date": {"true": True}})

        # What is there is new to a display that has just begun.
        assert await api.get("/tasks", filters=filters) == []
        requested = asyncio.ensure_future(api.get("/tasks", filters=filters))
        for number in count():
            await change(api, {**SPEC, "Labels": {"number": str(number)}})
            if requested.done():
                break

        assert await requested == []


async def test_progress_polls_are_not_held_beyond_the_monitor_period(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tasks, "HOLD_TIMEOUT_SECONDS", 1000.0)
    async with an_api(a_service("web", 0, update_config=pb.UpdateConfig(monitor_ns=10**8))) as api:
        filters = json.dumps({"service": {stored(api).id: True}, "_up-to-date": {"true": True}})

        for _ in range(3):
            assert await api.get("/tasks", filters=filters) == []


async def test_progress_of_a_job_counts_its_tasks_from_0() -> None:
    job = a_job("count")
    task = a_task(job, slot=1)
    task.job_iteration.index = 0
    async with an_api(job, task) as api:
        (shown,) = await api.get("/tasks")
        (followed,) = await api.get("/tasks", filters='{"_up-to-date":{"true":true}}')

        assert (shown["Slot"], followed.get("Slot", 0)) == (1, 0)


async def test_a_rollback_restores_the_spec_from_before_the_update() -> None:
    async with an_api() as api:
        await api.post("/services/create", SPEC)
        await change(api, {**SPEC, "Mode": {"Replicated": {"Replicas": 5}}})
        assert stored(api).spec.mode.replicated.replicas == 5

        await change(api, SPEC, rollback="previous")

        assert stored(api).spec.mode.replicated.replicas == 2
        assert (await api.get("/services/web"))["UpdateStatus"]["State"] == "rollback_started"


@pytest.mark.parametrize(
    ("changed", "words"),
    [
        ({"Name": "other"}, "renaming services is not supported"),
        ({"Mode": {"Global": {}}}, "service mode change is not allowed"),
    ],
)
async def test_unsupported_changes_in_an_update_return_501(changed: dict[str, Any], words: str) -> None:
    async with an_api() as api:
        await api.post("/services/create", SPEC)
        version = str(stored(api).version.index)

        found = await api.send_request(
            "POST", "/services/web/update", SPEC | changed, params={"version": version}
        )

        assert found == (501, {"message": words})


def a_richer_service() -> pb.Service:
    """With what only `swarmlet service create` can ask for."""
    service = a_service("web")
    task = service.spec.task_template
    task.placement.sticky_volumes = task.placement.single_writer = True
    task.restart_policy.max_delay_ns = 10**11
    task.container_spec.privileges.devices.add(path_on_host="/dev/null", path_in_container="/dev/null")
    task.resources.swap_bytes = 0
    service.spec.follow_image_ns = 10**11
    service.spec.canary.tasks = 1
    service.spec.pre_start.steps.add(args=["migrate"])
    service.spec.mode.replicated.autoscale.CopyFrom(pb.Autoscale(min=1, max=9, cpu_percent=50))
    service.spec.endpoint_spec.ports.add(target_port=80, published_port=80, source=pb.PORT_SOURCE_PRESERVE)
    return service


def test_a_service_update_keeps_fields_unknown_to_dockers_clients() -> None:
    current = a_richer_service().spec
    requested = a_service(
        "web", endpoint_spec=pb.EndpointSpec(ports=[pb.PortConfig(target_port=80, published_port=80)])
    )
    requested.spec.task_template.resources.limits.memory_bytes = 2**28

    preserve_fields(requested.spec, current, (1, 50))

    expected = a_richer_service().spec
    expected.task_template.resources.limits.memory_bytes = 2**28
    assert requested.spec == expected


async def test_scaling_with_an_older_client_keeps_a_volumes_subpath() -> None:
    service = a_service("web")
    mount = pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/data")
    mount.volume_options.subpath = "web"
    service.spec.task_template.container_spec.mounts.append(mount)
    async with an_api(service) as api:
        found = await api.get("/v1.41/services/web")
        spec = found["Spec"]
        # Clients before 1.45 do not know the key.
        del spec["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["VolumeOptions"]["Subpath"]
        spec["Mode"]["Replicated"]["Replicas"] = 2

        await api.post("/v1.41/services/web/update", spec, version=str(found["Version"]["Index"]))

        assert stored(api).spec.mode.replicated.replicas == 2
        assert [*stored(api).spec.task_template.container_spec.mounts] == [mount]


async def test_an_update_by_dockers_client_keeps_a_disruption_budget() -> None:
    budget = pb.DisruptionBudget(max_unavailable=0, group="etcd")
    async with an_api(
        a_cluster(feature_level=FEATURE_LEVEL), a_service("web", disruption_budget=budget)
    ) as api:
        found = await api.get("/v1.41/services/web")
        spec = {key: value for key, value in found["Spec"].items() if key != "DisruptionBudget"}
        spec["Mode"]["Replicated"]["Replicas"] = 2

        await api.post("/v1.41/services/web/update", spec, version=str(found["Version"]["Index"]))

        assert stored(api).spec.mode.replicated.replicas == 2
        assert stored(api).spec.disruption_budget == budget


def test_an_omitted_field_is_cleared_if_the_clients_api_version_knows_it() -> None:
    requested = a_service("web").spec

    preserve_fields(requested, a_richer_service().spec, (1, 52))

    assert not requested.task_template.resources.HasField("swap_bytes")


def test_fields_of_the_old_mode_are_not_preserved_when_the_mode_changes() -> None:
    requested = a_job("web").spec

    preserve_fields(requested, a_richer_service().spec, (1, 50))

    assert requested.mode == a_job("web").spec.mode


@pytest.fixture
def registry(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, bytes]]:
    """What it was asked for; it knows every image."""
    requested: list[tuple[str, bytes]] = []

    def pin(image: str, auth: bytes, _away: object) -> PinnedImage:
        requested.append((image, auth))
        return PinnedImage(f"{image}@{DIGEST}")

    monkeypatch.setattr(pinning, "_pin", pin)
    return requested


async def test_the_image_digest_is_pinned_for_old_api_clients(registry: list[tuple[str, bytes]]) -> None:
    auth = base64.urlsafe_b64encode(json.dumps({"username": "me", "password": "?>"}).encode())
    async with an_api(runtime="docker") as api:
        headers = {"X-Registry-Auth": auth.decode().rstrip("=")}
        status, made = await api.send_request("POST", f"{OLD}/services/create", SPEC, headers=headers)

        assert (status, made["Warnings"]) == (201, None)
        assert registry == [("nginx:1", auth)]
        container = stored(api).spec.task_template.container_spec
        assert (container.image, container.pull_auth) == (f"nginx:1@{DIGEST}", auth)


async def test_image_is_pinned_by_a_manager_whose_workers_have_the_engines(
    registry: list[tuple[str, bytes]],
) -> None:
    worker = a_node("worker")
    worker.description.engine.runtime = "docker"
    async with an_api(worker, runtime="process") as api:
        await api.post(f"{OLD}/services/create", SPEC)

        assert stored(api).spec.task_template.container_spec.image == f"nginx:1@{DIGEST}"


async def test_credential_keys_are_case_insensitive(
    registry: list[tuple[str, bytes]],
) -> None:
    # As docker-py writes those that it has from a credential helper.
    given = {"ServerAddress": "example.com", "Username": "me", "Password": "secret"}
    headers = {"X-Registry-Auth": base64.urlsafe_b64encode(json.dumps(given).encode()).decode()}
    async with an_api(runtime="docker") as api:
        await api.send_request("POST", f"{OLD}/services/create", SPEC, headers=headers)

        auth = stored(api).spec.task_template.container_spec.pull_auth
        assert Credentials.from_header(auth) == Credentials("me", "secret")
        assert registry == [("nginx:1", auth)]


async def test_an_update_without_credentials_asks_the_same_registry_with_the_stored_ones(
    registry: list[tuple[str, bytes]],
) -> None:
    auth = base64.urlsafe_b64encode(b'{"username": "me"}')
    async with an_api(runtime="docker") as api:
        await api.send_request(
            "POST", f"{OLD}/services/create", SPEC, headers={"X-Registry-Auth": auth.decode()}
        )

        for image in ("nginx:2", "example.com/nginx:3"):
            await change(api, json.loads(json.dumps(SPEC).replace("nginx:1", image)), OLD)

        assert registry == [("nginx:1", auth), ("nginx:2", auth), ("example.com/nginx:3", b"")]


async def test_platforms_chosen_by_the_client_are_kept(registry: list[tuple[str, bytes]]) -> None:
    async with an_api(runtime="docker") as api:
        platforms = [{"Architecture": "x86_64", "OS": "linux"}]
        template = {"ContainerSpec": {"Image": "nginx:1"}, "Placement": {"Platforms": platforms}}
        await api.post(f"{OLD}/services/create", {"Name": "web", "TaskTemplate": template})

        assert (await api.get("/services/web"))["Spec"]["TaskTemplate"]["Placement"]["Platforms"] == platforms


@pytest.mark.parametrize("prefix", ["", "/v1.30", "/v1.52"])
async def test_images_of_other_clients_are_stored_as_they_are_given(
    prefix: str, registry: list[tuple[str, bytes]]
) -> None:
    async with an_api(runtime="docker") as api:
        await api.post(f"{prefix}/services/create", SPEC)
        await change(api, json.loads(json.dumps(SPEC).replace("nginx:1", "nginx:2")), prefix)

        assert registry == []
        assert stored(api).spec.task_template.container_spec.image == "nginx:2"


@pytest.mark.parametrize("header", ["nonsense", "W10=", "e30", "\u00e9"])
async def test_credentials_that_cannot_be_read_are_refused(header: str) -> None:
    async with an_api() as api:
        status, found = await api.send_request(
            "POST", "/services/create", SPEC, headers={"X-Registry-Auth": header}
        )

        if header == "e30":
            # None, as `docker` writes it.
            assert status == 201
        else:
            assert status == 400
            assert found["message"].startswith("invalid X-Registry-Auth header")


async def test_a_network_without_addresses_such_as_host_is_listed_in_the_endpoint():
    service, host = a_service("web"), a_network("host")
    service.spec.task_template.networks.add(target=host.id)
    async with an_api(host, service) as api:
        shown = await api.get("/services/web")

    assert shown["Endpoint"] == {"Spec": {"Mode": "vip"}, "VirtualIPs": [{"NetworkID": host.id}]}


def test_a_port_keeps_each_of_its_addresses_through_an_update_by_dockers_client() -> None:
    current, requested = pb.ServiceSpec(), pb.ServiceSpec()
    for address in ("192.0.2.1", "192.0.2.2"):
        port = requested.endpoint_spec.ports.add(published_port=53, publish_mode=pb.PUBLISH_MODE_HOST)
        current.endpoint_spec.ports.add(host_ip=address).MergeFrom(port)

    preserve_fields(requested, current, (1, 44))

    assert requested == current


@pytest.mark.parametrize(
    ("schedule", "forced", "state"),
    [
        (pb.Schedule(cron="0 3 * * *"), 0, "completed"),
        (pb.Schedule(cron="0 3 * * *"), 1, None),
        (None, 0, None),
    ],
    ids=["scheduled", "scheduled and forced", "not scheduled"],
)
async def test_dockers_client_waits_for_a_job_only_if_its_update_begins_a_run(
    schedule, forced, state
) -> None:
    async with an_api(a_job("web", schedule=schedule)) as api:
        template = {**SPEC["TaskTemplate"], "ForceUpdate": forced}

        await change(api, {**SPEC, "Mode": {"ReplicatedJob": {}}, "TaskTemplate": template})

        assert (await api.get("/services/web")).get("UpdateStatus", {}).get("State") == state
