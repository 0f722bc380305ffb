"""The dashboard's actions make the same changes as the command line."""

import asyncio
from contextlib import asynccontextmanager

import pytest
import structlog
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, Superseded
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.labels import STACK_LABEL
from swarmlet.control.audit import AuthoredControl
from swarmlet.dashboard import dependencies
from swarmlet.registry import pinning
from swarmlet.registry.pinning import PinnedImage
from tests.builders import a_cluster, a_network, a_node, a_service, a_task
from tests.unit.dashboard.pages import Pages, the_pages
from tests.unit.registry.memory_registry import answering

OPERATOR = {"role": pb.ACCESS_ROLE_OPERATOR, "name": "ann"}


def the_service(pages: Pages, name: str = "web") -> pb.Service:
    found = pages.fixture.store.view.services.by_name(name)
    assert found is not None
    return found


async def test_a_service_is_scaled_updated_restarted_and_rolled_back() -> None:
    service = a_service("web")
    service.spec.task_template.container_spec.env.extend(["KEPT=1", "OLD=1", "GONE=1"])
    async with the_pages(service) as pages:
        await pages.log_in(**OPERATOR)

        assert await pages.act("service scale", id="web", replicas=3) == (200, {"warnings": []})
        assert the_service(pages).spec.mode.replicated.replicas == 3

        changed = {"image": "image:2", "set": {"OLD": "2=3", "NEW": ""}, "remove": ["GONE"]}
        assert (await pages.act("service update", id=service.id, **changed))[0] == 200
        container = the_service(pages).spec.task_template.container_spec
        assert (container.image, [*container.env]) == ("image:2", ["KEPT=1", "OLD=2=3", "NEW="])

        assert (await pages.act("service restart", id="web"))[0] == 200
        assert the_service(pages).spec.task_template.force_update == 1

        assert (await pages.act("service rollback", id="web"))[0] == 200
        assert the_service(pages).spec.task_template.force_update == 0

        assert (await pages.act("service rm", id=service.id))[0] == 200
        assert pages.fixture.store.view.services.by_name("web") is None


async def test_only_operators_trigger_registry_lookups_which_use_the_services_credentials(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    requested: list[tuple[str, bytes]] = []

    def pin(image: str, auth: bytes, _away: object) -> PinnedImage:
        requested.append((image, auth))
        return PinnedImage(image) if auth else PinnedImage(image, reason="denied", is_denied=True)

    monkeypatch.setattr(pinning, "_pin", pin)
    service = a_service("web")
    container = service.spec.task_template.container_spec
    container.image, container.pull_auth = "example.com/web:1", b"secret"
    async with the_pages(service) as pages:
        pages.node.runtime = "docker"
        await pages.log_in(name="joe")
        assert (await pages.act("service update", id="web", image="example.com/web:2"))[0] == 403
        assert requested == []

        await pages.log_in(**OPERATOR)
        for image in ("example.com/web:2", "elsewhere.example/web:3"):
            assert (await pages.act("service update", id="web", image=image))[0] == 200

    assert [each for each in requested if each[1]] == [("example.com/web:2", b"secret")]


async def test_an_update_that_would_keep_the_old_digest_because_a_login_is_missing_is_refused():
    with answering(lambda *_: (401, {"WWW-Authenticate": 'Basic realm="test"'}, b"")) as registry:
        service = a_service("web")
        service.spec.task_template.container_spec.image = f"{registry}/web:1@sha256:{'a' * 64}"
        async with the_pages(service) as pages:
            pages.node.runtime = "docker"
            await pages.log_in(**OPERATOR)

            _, response = await pages.act("service update", id="web", image=f"{registry}/web:1")

            assert "--with-registry-auth" in response["error"]
            assert pages.fixture.store.view.services.by_name("web").spec == service.spec


async def test_a_node_is_drained() -> None:
    async with the_pages(a_node("one")) as pages:
        await pages.log_in(**OPERATOR)
        (node,) = pages.fixture.store.view.nodes

        assert (await pages.act("node update", id=node.id, availability="drain"))[0] == 200
        assert (await pages.act("node update", id=node.id, availability="away"))[0] == 400

        (node,) = pages.fixture.store.view.nodes
        assert node.spec.availability == pb.NODE_AVAILABILITY_DRAIN


async def test_a_drain_that_would_lose_data_waits_for_a_confirmation() -> None:
    db = a_service("db")
    db.spec.task_template.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/data")
    async with the_pages(a_node("one", id="one"), a_node("two"), db, a_task(db, node_id="one")) as pages:
        await pages.log_in(**OPERATOR)

        _, answer = await pages.act("node update", id="one", availability="drain", askFirst=True)

        assert "db would start on another node, without its volume data on one" in answer["losses"][0]
        assert {node.spec.availability for node in pages.fixture.store.view.nodes} == {
            pb.NODE_AVAILABILITY_ACTIVE
        }


async def test_a_stack_is_removed_with_all_its_objects() -> None:
    mine, other = a_service("shop_web"), a_service("web")
    mine.spec.labels[STACK_LABEL] = "shop"
    async with the_pages(mine, other) as pages:
        await pages.log_in(**OPERATOR)

        assert await pages.act("stack rm", id="shop") == (200, {"warnings": []})
        assert (await pages.act("stack rm", id="shop"))[0] == 404

        assert [service.spec.name for service in pages.fixture.store.view.services] == ["web"]


async def test_a_rebalance_says_beforehand_that_a_single_replica_stops():
    async with the_pages(a_service("beat"), a_service("web", replicas=2)) as pages:
        await pages.log_in(**OPERATOR)

        _, single = await pages.act("service rebalance", id="beat", askFirst=True)
        _, several = await pages.act("service rebalance", id="web", askFirst=True)

        assert "stops for a moment if it is moved: beat." in single["losses"][0] and "losses" not in several
        requested = [the_service(pages, name).HasField("rebalance_asked") for name in ("beat", "web")]
        assert requested == [False, True]


@asynccontextmanager
async def a_shop(node_state=pb.NODE_STATE_READY):
    """Yields the pages of a stack whose web depends on db, and the task of web."""
    node = a_node("one", state=node_state)
    async with the_pages(a_cluster(feature_level=FEATURE_LEVEL), node) as pages:
        await pages.log_in(**OPERATOR)
        control = AuthoredControl(pages.fixture.control, pb.Author(name="ann"))
        for key, needs in (("db", []), ("web", ["db"])):
            spec = a_service(f"shop_{key}").spec
            spec.labels[STACK_LABEL] = "shop"
            spec.task_template.container_spec.stop_grace_period_ns = 0
            role = pb.Deployment(id="1", stack="shop", key=key, needs=needs)
            await control.create_service(pb.CreateServiceRequest(spec=spec, deployment=role))
        task = a_task(the_service(pages, "shop_web"), node_id=node.id)
        await pages.fixture.store.update(lambda transaction: transaction.create(task))
        yield pages, task


async def test_a_service_of_a_stack_is_removed_once_those_that_depend_on_it_have_ended(monkeypatch):
    monkeypatch.setattr(dependencies, "ENDING_TIMEOUT_SECONDS", 0.1)
    async with a_shop() as (pages, task):
        store = pages.fixture.store

        status, refusal = await pages.act("stack rm", id="shop")

        assert status >= 400 and "shop_web.1 did not end in time" in refusal["error"]
        assert [service.spec.name for service in store.view.services] == ["shop_db"]
        await store.update(lambda transaction: transaction.delete(pb.Task, task.id))
        assert await pages.act("stack rm", id="shop") == (200, {"warnings": []})


async def test_a_deployment_is_refused_while_a_task_of_a_removed_service_with_that_name_runs(monkeypatch):
    monkeypatch.setattr(dependencies, "ENDING_TIMEOUT_SECONDS", 0.1)
    async with a_shop() as (pages, task):
        await pages.fixture.control.remove_service(pb.RemoveServiceRequest(service_id=task.service_id))
        progress = dependencies.PageProgress(pages.fixture.control, "shop")

        with pytest.raises(FailedPrecondition, match=r"shop_web\.1 did not end in time"):
            await progress.wait_for_former_tasks({"shop_web"})

        await pages.fixture.store.update(lambda transaction: transaction.delete(pb.Task, task.id))
        await progress.wait_for_former_tasks({"shop_web"})


async def test_the_removal_of_a_stack_does_not_wait_for_a_node_that_is_down():
    async with a_shop(pb.NODE_STATE_DOWN) as (pages, _):
        assert await asyncio.wait_for(pages.act("stack rm", id="shop"), 10) == (200, {"warnings": []})


async def test_a_stack_removal_supersedes_a_running_command_on_the_same_stack() -> None:
    service = a_service("shop_web")
    service.spec.labels[STACK_LABEL] = "shop"
    async with the_pages(a_cluster(feature_level=FEATURE_LEVEL), service) as pages:
        await pages.log_in(**OPERATOR)
        control, view = pages.fixture.control, pages.fixture.store.view
        spec = pb.WorkSpec(name="stack shop", kind="stack deploy")
        older = await control.begin_work(pb.BeginWorkRequest(spec=spec))

        assert await pages.act("stack rm", id="shop") == (200, {"warnings": []})

        assert [each.state for each in view.work] == [pb.WORK_STATE_FINISHED]
        with pytest.raises(Superseded, match="stack rm"):
            await control.update_work(pb.UpdateWorkRequest(id=older.id))


async def test_the_networks_of_a_removed_stack_go_once_its_tasks_have_ended() -> None:
    network = a_network("shop_default")
    network.spec.labels[STACK_LABEL] = "shop"
    service = a_service("shop_web")
    service.spec.labels[STACK_LABEL] = "shop"
    service.spec.task_template.networks.add(target=network.id)
    task = a_task(service)
    task.networks_attachments.add().network.id = network.id
    async with the_pages(network, service, task) as pages:
        await pages.log_in(**OPERATOR)

        removing = asyncio.create_task(pages.act("stack rm", id="shop"))
        done, _ = await asyncio.wait([removing], timeout=0.3)
        assert not done
        await pages.fixture.store.update(lambda transaction: transaction.delete(pb.Task, task.id))

        assert await removing == (200, {"warnings": []})
        assert not [*pages.fixture.store.view.networks]


async def test_bad_input_is_refused_with_a_readable_message() -> None:
    async with the_pages(a_service("web")) as pages:
        await pages.log_in(**OPERATOR)
        for body, output in (
            ({"do": "service scale", "id": "web", "replicas": -1}, "replicas: expected a whole number"),
            ({"do": "service scale", "id": "web", "replicas": True}, "replicas: expected a whole number"),
            ({"do": "service scale", "id": ["web"], "replicas": 1}, "id: expected a text"),
            ({"do": "service update", "id": "web", "set": {"A": 1}}, "texts"),
            ({"do": "format disk"}, "unknown action 'format disk'"),
            ([], "expected a JSON object"),
        ):
            status, response = await pages.post("/api/act", body)
            assert status == 400, body
            assert output in response["error"]


async def test_actions_are_logged_with_their_author_and_without_values() -> None:
    structlog.reset_defaults()
    async with the_pages(a_service("web")) as pages:
        await pages.log_in(**OPERATOR)
        with capture_logs() as logged:
            await pages.act("service update", id="web", set={"PASSWORD": "hunter2"}, who="bob")

    (line,) = [line for line in logged if line["event"] == "the dashboard was used"]
    assert (line["user"], line["action"], line["peer"]) == ("ann", "service update", "127.0.0.1")
    assert line["request"] == '{"id": "web", "set": "…", "who": "bob"}'
    assert "hunter2" not in str(logged)
