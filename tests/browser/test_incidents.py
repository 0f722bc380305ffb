"""What the pages show and offer during a bad release, a drain and the loss of a node.

The manager is in this process, and runs no controllers.
"""

import pytest

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from tests.browser.visits import ONE, OPERATOR, TWO, following, showing
from tests.builders import a_node, a_service, a_task
from tests.unit.dashboard.pages import the_pages
from tests.unit.monitoring.builders import ended, pending


async def test_a_rollback_is_refused_if_another_user_has_rolled_back_meanwhile(browser):
    async with showing(browser, "/services/web", a_service("web")) as (colleague, page):
        await colleague.log_in(**OPERATOR)
        await colleague.act("service update", id="web", image="bad:2")
        await page.click("Roll back", within="header.page")
        await page.sees("- Image: bad:2")
        await colleague.act("service rollback", id="web")

        await page.click("Roll back", within="dialog footer")

        await page.sees("This service has changed since you saw it")
        page.errors.clear()


async def test_a_drain_shows_its_outage_and_progress_and_can_be_undone_from_the_problem_entry(browser):
    db = a_service("db")
    db.spec.task_template.placement.constraints.append("node.hostname==two")
    task = a_task(db, node_id="two")

    def stop(transaction):
        transaction.delete(pb.Task, task.id)
        transaction.create(ended(db, TWO, pb.TASK_STATE_SHUTDOWN, error=""))
        transaction.create(pending(db))

    async with showing(browser, "/nodes/two", db, task) as (pages, page):
        await page.click("Drain")
        await page.click("Drain", within="dialog footer")
        await page.sees("service db stays down")
        await page.click("Drain anyway")
        await page.sees("draining, 1 task left")

        await pages.fixture.store.update(stop)

        await page.sees("drained")
        await page.click("Overview", within="nav")
        await page.sees("Activate two")


async def test_an_empty_node_offers_to_rebalance_services_of_one_replica(browser):
    services = [a_service("a"), a_service("b")]
    tasks = [a_task(service, node_id="one") for service in services]
    async with showing(browser, "/nodes/two", *services, *tasks) as (pages, page):
        await page.click("Rebalance")
        await page.click("Rebalance", within="dialog footer")
        await page.sees("stops for a moment if it is moved: a, b")
        await page.click("Rebalance anyway")
        await page.sees("Begun: swarmlet service rebalance")

        assert all(service.HasField("rebalance_asked") for service in pages.fixture.store.view.services)


async def test_a_lost_manager_shows_no_tasks_and_is_demoted_before_its_removal(browser):
    web, lost = a_service("web"), a_node("lost", state=pb.NODE_STATE_DOWN, role=pb.NODE_ROLE_MANAGER)
    lost.spec.labels["zone"] = "north"
    async with showing(browser, "/nodes?filter=north", web, lost, ended(web, lost)) as (_, page):
        assert await page.until("document.querySelector('td.n')?.innerText") == "0"

        await page.click("lost", within="table")
        await page.sees("zone=north")
        await page.click("Remove")

        await page.sees("swarmlet node demote lost")


async def test_a_crashing_release_is_shown_with_its_crash_log_on_desktop_and_phone(browser):
    web = a_service("web")
    web.spec.labels[STACK_LABEL], web.update_status.state = "shop", pb.UPDATE_STATE_PAUSED
    crashed = ended(web, ONE, pb.TASK_STATE_FAILED, error="exit 1")
    waiting = a_task(web, 1, pb.TASK_STATE_READY, pb.TASK_STATE_READY, "one")
    async with showing(browser, "/services/web", web, crashed, waiting) as (pages, page):
        await page.sees("or more in this update")
        await page.sees("waits to start")
        assert crashed.id in await page.run("document.querySelector('table a[aria-label^=Logs]').href")
        assert await page.run("document.querySelector('.advice').innerText") == "Deploy a version that works."

        await page.show_as(width=390)
        await page.go(f"{pages.origin}/stacks")

        await page.until(
            "document.querySelector('table') && document.querySelector('.badge').checkVisibility()"
        )
        assert await page.run("document.documentElement.scrollWidth") <= 390


async def test_the_page_of_a_locked_manager_says_how_to_unlock_it(browser):
    async with the_pages() as pages:
        pages.node.is_manager = False
        pages.node.info = lambda: pb.SwarmInfoResponse(local_node_state=pb.LOCAL_NODE_STATE_LOCKED)
        secret = pages.authenticator.link(pb.AccessToken(**OPERATOR))
        async with following(browser, f"{pages.origin}/login#{secret}") as page:
            assert "swarmlet swarm unlock" in await page.run("document.querySelector('#main').innerText")


async def test_an_address_with_a_stray_percent_sign_names_no_service(browser):
    async with showing(browser, "/services/100%") as (_, page):
        await page.sees("There is no service with this name", seconds=10)


async def test_a_long_image_name_fits_a_phone(browser):
    web = a_service("web")
    web.spec.task_template.container_spec.image = (
        f"registry.example.invalid/{'department/' * 6}web:{'f' * 40}"
    )
    async with showing(browser, "/services/web", web, a_task(web, node_id="one")) as (_, page):
        await page.show_as(width=390)
        await page.sees("department")

        assert await page.run("document.documentElement.scrollWidth") <= 390


async def update(page, field, text):
    """Submits the open dialog for updates with a new text in a field."""
    await page.click(field, within="dialog")
    await page.write(text)
    await page.click("Update", within="dialog footer")


async def test_the_update_dialog_skips_comments_and_can_remove_one_that_was_stored(browser):
    web = a_service("web")
    web.spec.task_template.container_spec.env.extend(["# kept=", "# stored=", "OFF=1"])
    async with showing(browser, "/services/web", web) as (pages, page):
        await page.click("Update", within="header.page")

        await update(page, "Environment", "# kept=\n # comment\n#OFF=1\nCOLOUR=#fff")

        await page.sees("Done: ")
        stored = pages.fixture.store.view.services.get(web.id)
        assert stored.spec.task_template.container_spec.env == ["# kept=", "COLOUR=#fff"]


@pytest.mark.parametrize(
    ("field", "text", "refusal"),
    [("Environment", "export FOO=bar", '"export FOO" is no name'), ("Image", "  ", "Enter an image")],
)
async def test_the_update_dialog_refuses_what_is_no_variable_or_image(browser, field, text, refusal):
    web = a_service("web")
    async with showing(browser, "/services/web", web) as (pages, page):
        await page.click("Update", within="header.page")

        await update(page, field, text)

        outcome = "document.querySelector('dialog .refused, .said span')?.innerText"
        assert refusal in await page.until(outcome)
        assert pages.fixture.store.view.services.get(web.id).spec == web.spec
