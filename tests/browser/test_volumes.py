"""The page of volumes, on hosts with engines."""

import aiohttp
import pytest

from swarmlet.lab.cluster import Lab
from tests.browser.accessibility import AXE, in_all_looks
from tests.browser.visits import visiting
from tests.e2e.host_daemons import restart_daemon
from tests.e2e.labs import running_lab
from tests.engine.engine import EngineMissing, root_file_system
from tests.network.backup_lab import running_site

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(400)]

ROWS = "[...document.querySelectorAll('table[aria-label=Volumes] tbody')].map((row) => row.innerText)"


@pytest.fixture
def lab(tmp_path):
    try:
        (tmp_path / "image.tar").write_bytes(root_file_system())
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_lab("--hosts", "--managers", "1", "--workers", "1", runtime="docker") as lab:
        Lab.load(lab.directory).load_image(tmp_path / "image.tar", "db:1")
        address = lab.status()["manager1"]["address"]
        restart_daemon(lab, "manager1", "--dashboard-addr", f"{address}:8377")
        lab.recover_nodes()
        yield lab


async def shows(page, *rows):
    await page.until(
        f"{ROWS}.map((text) => text.trim().split(/\\s+/).join(' ')).join('|') === {'|'.join(rows)!r}"
    )


async def test_volumes_are_shown_with_their_users_sizes_and_moves(browser, lab):
    lab.lab("exec", "manager1", "--", "docker", "volume", "create", "spare")
    lab.lab("exec", "worker1", "--", "docker", "volume", "create", "shop_data")
    lab.until(lambda: len(lab.rows("volume", "ls")) == 2, "both volumes")
    script = "busybox head -c 3145728 /dev/zero >/data/rows; exec busybox sleep 3600"
    lab.create("db", "--pin-volumes", "--mount", "source=shop_data,target=/data", "db:1", "sh", "-c", script)

    # The swarm signs the certificate itself.
    await browser.call("Security.setIgnoreCertificateErrors", ignore=True)
    async with visiting(browser, lab) as page:
        await page.click("shop_data", within="#main")
        await shows(page, "shop_data worker1 db pinned only copy no backup \N{EN DASH} \N{EN DASH}")
        await page.click("Volumes", within="nav")
        await page.click("Measure sizes")
        await shows(
            page,
            "shop_data worker1 db pinned only copy no backup \N{EN DASH} 3.0 MiB",
            "spare manager1 no service not pinned only copy none \N{EN DASH} 0",
        )
        if AXE.exists():
            await page.run(AXE.read_text() + ";0")
            assert await in_all_looks(page, "volumes") == {}
            await page.show_as(width=1400)
        await page.click("worker1", within="table")
        await page.sees(" free of ")
        await shows(page, "shop_data db pinned only copy no backup \N{EN DASH} 3.0 MiB")
        await page.click("db", within="table[aria-label=Volumes]")
        await shows(page, "shop_data worker1 db pinned only copy no backup \N{EN DASH} 3.0 MiB")

        lab.swarmlet("volume", "move", "shop_data", "manager1")
        await shows(
            page,
            "shop_data manager1 db pinned current copy no backup \N{EN DASH} \N{EN DASH}",
            "shop_data worker1 no service not pinned outdated copy none \N{EN DASH} 3.0 MiB",
        )

        await page.click("Nodes", within="nav")
        await page.click("manager1", within="table")
        await page.click("Drain", within="header.page")
        await page.click("Drain", within="dialog footer")
        await page.sees("service db stops, and waits for manager1, which has its data")
        assert {row["Availability"] for row in lab.rows("node", "ls")} == {"Active"}
        await page.click("Drain anyway", within="dialog footer")
        await page.sees("Begun: swarmlet node update --availability drain manager1")

        lab.create("loose", "--mount", "target=/data", "db:1", "sh", "-c", script)
        lab.swarmlet("service", "scale", "loose=0")
        await page.click("Volumes", within="nav")
        await page.sees("/data of loose")
        await page.click("Overview", within="nav")
        await page.sees("loose has left data in an anonymous volume")


async def test_last_backup_is_shown_and_a_failed_one_is_a_problem_and_a_metric(browser, tmp_path):
    with running_site(tmp_path, "--managers", "1") as site:
        lab, address = site.lab, site.lab.status()["manager1"]["address"]
        restart_daemon(
            lab, "manager1", "--dashboard-addr", f"{address}:8377", "--metrics-addr", f"{address}:9323"
        )
        lab.recover_nodes()
        site.serve("db", "--backup-command", "cat /data/log")

        await browser.call("Security.setIgnoreCertificateErrors", ignore=True)
        async with visiting(browser, lab) as page:
            await page.click("Volumes", within="nav")
            await page.sees("not yet")
            site.back_up()
            await page.until(f"{ROWS}.join().includes(' ago')")

            site.set_secret(site.garage.credentials.replace("RESTIC_PASSWORD=", "RESTIC_PASSWORD=x"))
            site.back_up(fails=True)

            await page.sees("the last attempt failed")
            await page.click("Overview", within="nav")
            await page.sees("The backup of db has failed")
            await page.sees("The backup of the swarm's state has failed")
        async with aiohttp.request("GET", f"http://{address}:9323/metrics") as metrics:
            assert 'swarmlet_backup_failing{kind="service",service="db"} 1' in await metrics.text()
