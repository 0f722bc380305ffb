"""A stack that is edited as a file, whatever it was deployed with."""

import asyncio
import json
import threading
from copy import deepcopy

import pytest
import yaml

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.labels import STACK_LABEL
from swarmlet.convergence.goal import Goal
from swarmlet.dashboard import dependencies, stacks, worker
from swarmlet.dashboard.request_context import PARTS
from swarmlet.rules.rollouts.records import record_creation
from tests.builders import NOW, a_cluster, a_config, a_node, a_service, a_task
from tests.unit.dashboard import pages as dashboard
from tests.unit.dashboard.pages import Pages

OPERATOR = {"role": pb.ACCESS_ROLE_OPERATOR, "name": "ann"}


def the_pages(*objects):
    return dashboard.the_pages(a_cluster(feature_level=FEATURE_LEVEL), *objects)


def in_stack(service: pb.Service) -> pb.Service:
    service.spec.labels[STACK_LABEL] = "shop"
    return service


def specs(pages: Pages) -> dict[str, pb.ServiceSpec]:
    return {service.spec.name: service.spec for service in pages.fixture.store.view.services}


async def test_a_stack_edit_is_applied_and_keeps_settings_that_files_cannot_express() -> None:
    web, old = in_stack(a_service("shop_web")), in_stack(a_service("shop_old"))
    web.spec.task_template.container_spec.privileges.no_new_privileges = True
    async with the_pages(web, old, a_service("other")) as pages:
        await pages.log_in(**OPERATOR)
        _, given = await pages.get("/api/stack/shop")
        base = given["file"]
        edited = base.replace("image: image:1", "image: image:2", 2).replace("  old:\n", "  new:\n")

        body = {"id": "shop", "base": base, "file": edited}
        _, plan = await pages.post("/api/plan", body)
        assert plan["changes"] == [
            "create network shop_default",
            "remove service shop_old",
            "create service shop_new",
            "update service shop_web",
        ]
        assert plan["plan"][-1]["settings"][-1] == {
            "path": "TaskTemplate.ContainerSpec.Image",
            "old": '"image:1"',
            "new": '"image:2"',
        }
        assert "+  new:" in plan["difference"]
        assert specs(pages)["shop_web"].task_template.container_spec.image == "image:1"

        assert await pages.act("stack deploy", **body) == (200, {"warnings": []})

        found = specs(pages)
        assert sorted(found) == ["other", "shop_new", "shop_web"]
        container = found["shop_web"].task_template.container_spec
        assert (container.image, container.privileges.no_new_privileges) == ("image:2", True)


async def test_an_edited_config_is_stored_as_a_new_version_and_its_services_use_it() -> None:
    config = a_config("shop_site", b"listen 80;")
    config.spec.labels[STACK_LABEL] = "shop"
    web = in_stack(a_service("shop_web"))
    reference = web.spec.task_template.container_spec.configs.add(
        config_id=config.id, config_name="shop_site"
    )
    reference.file.name, reference.file.uid, reference.file.gid = "/site.conf", "0", "0"
    async with the_pages(web, config) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        body = {"id": "shop", "base": base, "file": base.replace("listen 80;", "listen 81;")}

        assert await pages.act("stack deploy", **body) == (200, {"warnings": []})

        (used,) = specs(pages)["shop_web"].task_template.container_spec.configs
        stored = pages.fixture.store.view.configs.get(used.config_id)
        assert stored is not None and stored.spec.data == b"listen 81;"


async def test_after_a_rollback_the_file_has_the_old_config_and_other_edits_keep_it() -> None:
    config = a_config("shop_site", b"listen 80;")
    config.spec.labels[STACK_LABEL] = "shop"
    web = in_stack(a_service("shop_web"))
    reference = web.spec.task_template.container_spec.configs.add(
        config_id=config.id, config_name="shop_site"
    )
    reference.file.name, reference.file.uid, reference.file.gid = "/site.conf", "0", "0"
    async with the_pages(web, config) as pages:
        await pages.log_in(**OPERATOR)
        view = pages.fixture.store.view

        async def edit(*pairs: tuple[str, str]) -> tuple[str, bytes]:
            base = text = (await pages.get("/api/stack/shop"))[1]["file"]
            for old, new in pairs:
                assert old in text
                text = text.replace(old, new)
            assert (await pages.act("stack deploy", id="shop", base=base, file=text))[0] == 200
            container = specs(pages)["shop_web"].task_template.container_spec
            return container.image, view.configs.get(container.configs[0].config_id).spec.data

        assert await edit(("image:1", "image:2"), ("listen 80", "listen 81")) == ("image:2", b"listen 81;")
        assert len(view.history.revisions_of(web.id)) == 2
        assert (await pages.act("service rollback", id=web.id))[0] == 200

        assert await edit(("image:1", "image:3")) == ("image:3", b"listen 80;")
        assert await edit(("listen 80", "listen 82")) == ("image:3", b"listen 82;")


async def test_a_published_port_can_move_from_one_service_to_another() -> None:
    api, web = in_stack(a_service("shop_api")), in_stack(a_service("shop_web"))
    port = web.spec.endpoint_spec.ports.add(target_port=80, published_port=80)
    async with the_pages(api, web) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        services = yaml.safe_load(base)
        services["services"]["api"]["ports"] = services["services"]["web"].pop("ports")

        response = await pages.act("stack deploy", id="shop", base=base, file=json.dumps(services))

        assert response == (200, {"warnings": []})
        assert [*specs(pages)["shop_api"].endpoint_spec.ports] == [port]


async def test_a_stack_file_cannot_reference_the_managers_files_and_is_hidden_from_viewers() -> None:
    async with the_pages(in_stack(a_service("shop_web"))) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        for more in (
            "configs: {a: {file: /etc/hostname}}",
            "services: {b: {env_file: /etc/hostname}}",
            "{",
            "a: b",
        ):
            status, refusal = await pages.post("/api/plan", {"id": "shop", "base": base, "file": more})
            assert status == 400, refusal

        await pages.log_in(name="joe")

        assert (await pages.get("/api/stack/shop"))[0] == 403
        edited = base.replace("image:1", "image:2")
        assert (await pages.act("stack deploy", id="shop", base=base, file=edited))[0] == 403


async def test_a_dependent_service_is_updated_only_after_its_dependency_is_up() -> None:
    web, db = in_stack(a_service("shop_web")), in_stack(a_service("shop_db"))
    async with the_pages(web, db, a_node("one", id="one")) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        needs = "  web:\n    depends_on: {db: {condition: service_healthy}}\n"
        edited = base.replace("image: image:1", "image: image:2").replace("  web:\n", needs)
        body = {"id": "shop", "base": base, "file": edited}
        _, plan = await pages.post("/api/plan", body)
        assert plan["changes"] == ["update service shop_db", "update service shop_web, once shop_db is up"]

        deploying = asyncio.create_task(pages.act("stack deploy", **body))
        done, _ = await asyncio.wait([deploying], timeout=0.3)
        assert not done
        assert (image_of(pages, "shop_db"), image_of(pages, "shop_web")) == ("image:2", "image:1")
        service = pages.fixture.store.view.services.by_name("shop_db")
        assert service is not None
        task = a_task(service, node_id="one")
        task.spec_version.CopyFrom(service.spec_version)
        task.status.state = pb.TASK_STATE_RUNNING
        await pages.fixture.store.update(lambda transaction: transaction.create(task))

        assert await deploying == (200, {"warnings": []})
        assert image_of(pages, "shop_web") == "image:2"


@pytest.mark.integration
async def test_a_stack_is_deployed_to_the_end_although_its_page_is_closed() -> None:
    db = in_stack(a_service("shop_db"))
    async with the_pages(db) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        web = "\n  web: {image: 'web:1', depends_on: {db: {condition: service_healthy}}}\n"
        body = {"id": "shop", "base": base, "file": base.rstrip() + web}

        with pytest.raises(TimeoutError):
            await asyncio.wait_for(pages.act("stack deploy", **body), 0.3)
        await asyncio.sleep(0.1)
        await pages.fixture.store.update(lambda transaction: transaction.create(a_task(db)))

        at_work = pages.application[PARTS].running_actions.tasks
        await asyncio.wait(at_work, timeout=5)
        assert "shop_web" in specs(pages)


async def test_a_dependency_that_was_scaled_does_not_block_a_deployment(monkeypatch) -> None:
    monkeypatch.setattr(dependencies, "WAIT_TIMEOUT_SECONDS", 10)
    db = in_stack(a_service("shop_db", replicas=2))
    db.spec_version.index = 2
    # Scaling replaces no task: the first is still of the version before.
    first, second = a_task(db, slot=1), a_task(db, slot=2)
    first.spec_version.index = 1
    async with the_pages(db, first, second) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        web = "\n  web: {image: 'web:1', depends_on: {db: {condition: service_healthy}}}\n"

        response = await pages.act("stack deploy", id="shop", base=base, file=base.rstrip() + web)

        assert response == (200, {"warnings": []})
        assert "shop_web" in specs(pages)


async def test_a_dependency_whose_last_update_was_rolled_back_does_not_block_a_deployment() -> None:
    db = in_stack(a_service("shop_db"))
    db.update_status.state = pb.UPDATE_STATE_ROLLBACK_COMPLETED
    async with the_pages(db, a_task(db)) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        web = "\n  web: {image: 'web:1', depends_on: {db: {condition: service_healthy}}}\n"

        response = await pages.act("stack deploy", id="shop", base=base, file=base.rstrip() + web)

        assert response == (200, {"warnings": []})


async def test_a_service_is_not_deployed_if_its_dependency_does_not_come_up(monkeypatch) -> None:
    monkeypatch.setattr(dependencies, "WAIT_TIMEOUT_SECONDS", 0.1)
    async with the_pages(in_stack(a_service("shop_db"))) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        web = "\n  web: {image: 'web:1', depends_on: {db: {condition: service_healthy}}}\n"

        status, refusal = await pages.act("stack deploy", id="shop", base=base, file=base.rstrip() + web)

        assert status >= 400
        assert refusal["error"].startswith(
            "service shop_web was not deployed, because it depends on shop_db, which is not up after"
        )
        assert "shop_web" not in specs(pages)


async def test_the_wait_for_a_migration_ends_if_its_pull_hangs(monkeypatch) -> None:
    monkeypatch.setattr(dependencies, "WAIT_TIMEOUT_SECONDS", 0.1)
    migrate = in_stack(a_service("shop_migrate"))
    migrate.dependencies.must_complete = True
    record_creation(migrate, NOW)
    pulling, goal = a_task(migrate, state=pb.TASK_STATE_PREPARING), Goal(migrate)
    async with the_pages(migrate, pulling) as pages, asyncio.timeout(5):
        with pytest.raises(FailedPrecondition, match="preparing"):
            await dependencies.until_converged(pages.fixture.control, goal, lambda *_: None)


async def test_a_service_waits_until_its_global_dependency_runs_on_every_node(monkeypatch) -> None:
    monkeypatch.setattr(dependencies, "WAIT_TIMEOUT_SECONDS", 0.1)
    agent = in_stack(a_service("shop_agent", mode=pb.ServiceMode(**{"global": pb.GlobalMode()})))
    paused = a_node("three", availability=pb.NODE_AVAILABILITY_PAUSE)
    nodes = [a_node("one", id="one"), a_node("two", id="two"), paused]
    async with the_pages(agent, a_task(agent, 0, node_id="one"), *nodes) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        web = "\n  web: {image: 'web:1', depends_on: {agent: {condition: service_healthy}}}\n"
        body = {"id": "shop", "base": base, "file": base.rstrip() + web}

        status, _ = await pages.act("stack deploy", **body)
        assert status >= 400

        monkeypatch.setattr(dependencies, "WAIT_TIMEOUT_SECONDS", 60)
        await pages.fixture.store.update(lambda tx: tx.create(a_task(agent, 0, node_id="two")))
        assert await pages.act("stack deploy", **body) == (200, {"warnings": []})


@pytest.mark.integration
async def test_a_global_dependency_is_not_awaited_on_a_node_that_is_drained_meanwhile(monkeypatch) -> None:
    monkeypatch.setattr(dependencies, "WAIT_TIMEOUT_SECONDS", 10)
    is_waiting, convergence = asyncio.Event(), dependencies.Convergence
    monkeypatch.setattr(dependencies, "Convergence", lambda *args: is_waiting.set() or convergence(*args))
    agent = in_stack(a_service("shop_agent", mode=pb.ServiceMode(**{"global": pb.GlobalMode()})))
    nodes = [a_node("one", id="one"), a_node("two", id="two")]
    async with the_pages(agent, a_task(agent, 0, node_id="one"), *nodes) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        web = "\n  web: {image: 'web:1', depends_on: {agent: {condition: service_healthy}}}\n"
        deploying = asyncio.create_task(
            pages.act("stack deploy", id="shop", base=base, file=base.rstrip() + web)
        )
        await is_waiting.wait()
        drained = deepcopy(pages.fixture.store.view.nodes.get("two"))
        drained.spec.availability = pb.NODE_AVAILABILITY_DRAIN

        await pages.fixture.store.update(lambda tx: tx.update(drained))

        assert await deploying == (200, {"warnings": []})


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        (
            {"deploy": {"resources": {"limits": {"memory": 512}}}},
            "service database: invalid memory value 512",
        ),
        ({"ports": ["8080:80"]}, "port '8080' is already in use by service 'other'"),
        ({"secrets": ["key"]}, "secret not found: key"),
        ({"networks": ["proxy"]}, 'network "proxy" is declared as external'),
        ({"networks": ["tiny"]}, "network tiny: "),
        ({"configs": ["empty"]}, "config"),
    ],
)
async def test_a_refused_edit_removes_and_creates_nothing(settings, error) -> None:
    other = a_service("other")
    other.spec.endpoint_spec.ports.add(target_port=80, published_port=8080)
    async with the_pages(in_stack(a_service("shop_db")), other) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        edited = {
            "services": {"database": {"image": "db:1", **settings}},
            "secrets": {"key": {"external": True}},
            "networks": {
                "proxy": {"external": True},
                "tiny": {"ipam": {"config": [{"subnet": "10.0.0.0/32"}]}},
            },
            "configs": {name: {"content": ""} for name in settings.get("configs", ())},
        }
        body = {"id": "shop", "base": base, "file": json.dumps(edited)}

        responses = [await pages.post("/api/plan", body), await pages.act("stack deploy", **body)]

        assert [(status, error in response["error"]) for status, response in responses] == [(400, True)] * 2
        assert sorted(specs(pages)) == ["other", "shop_db"]
        assert not [*pages.fixture.store.view.networks]


async def test_an_edit_keeps_what_others_have_changed_meanwhile() -> None:
    async with the_pages(in_stack(a_service("shop_web", replicas=1))) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        await pages.act("service scale", id="shop_web", replicas=5)

        await pages.act("stack deploy", id="shop", base=base, file=base.replace("image:1", "image:2"))

        assert (image_of(pages, "shop_web"), specs(pages)["shop_web"].mode.replicated.replicas) == (
            "image:2",
            5,
        )


async def test_an_edit_does_not_overwrite_a_config_that_its_file_did_not_show() -> None:
    async with the_pages(in_stack(a_service("shop_web")), a_config("site", b"theirs")) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        edited = base + "configs: {site: {name: site, content: mine}}"

        status, _ = await pages.act("stack deploy", id="shop", base=base, file=edited)

        assert (status, [config.spec.data for config in pages.fixture.store.view.configs]) == (
            400,
            [b"theirs"],
        )


async def test_large_requests_are_parsed_only_for_operators() -> None:
    large = {"do": "unknown", "lists": [[]] * 10_000}
    async with the_pages() as pages:
        _, anonymous = await pages.post("/api/login", large)
        await pages.log_in(name="joe")
        _, viewer = await pages.post("/api/act", large)
        await pages.log_in(**OPERATOR)
        _, operator = await pages.post("/api/act", large)

    assert "larger than" in anonymous["error"]
    assert "requires an operator" in viewer["error"]
    assert "unknown action" in operator["error"]


async def test_a_viewer_gets_no_plan() -> None:
    async with the_pages(in_stack(a_service("shop_web"))) as pages:
        await pages.log_in(name="joe")
        text = "services: {web: {image: a}}"

        assert (await pages.post("/api/plan", {"id": "shop", "base": text, "file": text}))[0] == 403


@pytest.mark.parametrize("step", ["describe", "read", "convert", "plan_edit", "difference"])
async def test_no_long_step_of_an_edit_runs_on_the_event_loop(step, monkeypatch) -> None:
    threads, work = [], getattr(stacks, step)

    def noted(*arguments):
        threads.append(threading.current_thread())
        return work(*arguments)

    monkeypatch.setattr(stacks, step, noted)
    async with the_pages(in_stack(a_service("shop_web"))) as pages:
        await pages.log_in(**OPERATOR)
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        await pages.post("/api/plan", {"id": "shop", "base": base, "file": base})

    assert threads and threading.current_thread() not in threads


async def test_requests_beyond_the_worker_queue_limit_are_refused() -> None:
    async with the_pages(in_stack(a_service("shop_web"))) as pages:
        await pages.log_in(**OPERATOR)
        released, run = threading.Event(), pages.application[PARTS].worker.run
        jobs = [asyncio.create_task(run(released.wait, 60)) for _ in range(worker.JOBS_MAX)]

        refused, _ = await pages.get("/api/stack/shop")
        released.set()
        await asyncio.gather(*jobs)

        assert (refused, (await pages.get("/api/stack/shop"))[0]) == (503, 200)


def image_of(pages: Pages, name: str) -> str:
    return specs(pages)[name].task_template.container_spec.image


async def test_a_stack_rollback_first_lists_the_added_services_that_will_stay() -> None:
    async with the_pages(in_stack(a_service("shop_web"))) as pages:
        await pages.log_in(**OPERATOR)
        pages.node.control = lambda *_: pages.fixture.control.by(pb.Author(kind="token", name="ann"))
        base = (await pages.get("/api/stack/shop"))[1]["file"]
        edited = base.replace("image:1", "image:2").replace("services:\n", "services:\n  new: {image: a}\n")
        assert (await pages.act("stack deploy", id="shop", base=base, file=edited))[0] == 200

        _, asked = await pages.act("stack rollback", id="shop", askFirst=True)
        assert "service shop_new was added, and stays" in "".join(asked["losses"])
        assert specs(pages)["shop_web"].task_template.container_spec.image == "image:2"
        assert (await pages.act("stack rollback", id="shop"))[0] == 200

        assert specs(pages)["shop_web"].task_template.container_spec.image == "image:1"
