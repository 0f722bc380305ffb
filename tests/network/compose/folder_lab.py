"""Labs and a shared scenario for projects whose tasks write into mounted folders."""

import asyncio
import os
import shutil
import subprocess
import sys

import pytest

from swarmlet.api.errors import SwarmletError
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.lab import cluster
from swarmlet.lab.cluster import Lab
from tests import debians
from tests.clusters.temporary_lab import fresh_lab
from tests.e2e.labs import Commands
from tests.engine.engine import EngineMissing, root_file_system
from tests.network.backup_lab import running_site
from tests.network.lab_projects import projects
from tests.released import sources

QUICK = """
x-quick: &quick
  image: base:1
  command: busybox sleep 3600
  stop_grace_period: 1s
  deploy: {update_config: {monitor: 500ms}, rollback_config: {monitor: 500ms}}
"""
SHOP = {
    "compose.yaml": QUICK
    + """
services:
  web:
    <<: *quick
    command: busybox httpd -f -p 80 -h /srv
    user: "100:101"
    ports: ["8081:80"]
    volumes: ["./site:/srv", "./media:/media"]
  nginx:
    <<: *quick
    command: busybox httpd -f -p 80 -h /www
    ports: ["8082:80"]
    volumes: ["./media:/www:ro"]
""",
    "site/cgi-bin/upload": """\
        #!/bin/sh
        busybox mkdir -p /srv/uploads && echo $QUERY_STRING >/srv/uploads/$QUERY_STRING &&
          echo $QUERY_STRING >/media/$QUERY_STRING && printf 'Content-Type: text/plain\\r\\n\\r\\nstored'
        """,
    "site/theme": "1",
    "site/old": "old",
    "media/test.png": "from the laptop",
}


@pytest.fixture(scope="class")
def lab(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("folders"), "--managers", "1", "--workers", "1") as site:
        image = tmp_path_factory.mktemp("image") / "base.tar"
        image.write_bytes(root_file_system())
        Lab.load(site.lab.directory).load_image(image, "base:1")
        yield site.lab


@pytest.fixture
def project(lab, tmp_path):
    with projects(lab, tmp_path) as make:
        yield make
    lab.recover_nodes()
    for node in ("manager1", "worker1"):
        lab.swarmlet("node", "update", "--availability", "active", node)


def other(node):
    return "manager1" if node == "worker1" else "worker1"


@pytest.fixture
async def old_lab(request, tmp_path, monkeypatch):
    """Two hosts whose daemons run the code in the folder `old`."""
    old, today = tmp_path / "old", cluster.program
    sources.extract(request.param, old, "swarmlet")
    try:
        debians.root()
        (tmp_path / "base.tar").write_bytes(root_file_system())
    except (SwarmletError, EngineMissing) as reason:
        pytest.skip(str(reason))
    monkeypatch.setattr(cluster, "program", lambda root=None: ["env", f"PYTHONPATH={old}", *today(root)])
    async with fresh_lab(managers=1, workers=1, runtime="docker", hosts=True) as lab:
        await asyncio.to_thread(lab.load_image, tmp_path / "base.tar", "base:1")
        yield Commands(lab.layout.directory, host=lab.layout.nodes[0].host)


def up_with_old_client(project):
    words = ("compose", "--project-directory", project.folder, "up", "--pull", "never")
    environment = {**os.environ, "SWARMLET_HOST": project.lab.host}
    command, old = [sys.executable, "-m", "swarmlet", *words], project.folder.with_name("old")
    return subprocess.run(
        command, cwd=old, env=environment, capture_output=True, text=True, check=True
    ).stdout


def upgrade(lab):
    for node in Lab.load(lab.directory).layout.nodes:
        sources.restart_daemon(lab, node.name, None)
    lab.recover_nodes()
    lab.until(lambda: f"Feature Level: {FEATURE_LEVEL}" in lab.swarmlet("system", "info"), "the level")
    lab.until(
        lambda: {n.description.feature_level for n in lab.nodes("manager1")} == {FEATURE_LEVEL}, "new nodes"
    )


def check_that_uploads_survive(lab, project, tmp_path):
    text = SHOP["compose.yaml"].replace(
        "    user:", '    x-swarmlet: {backup: {cron: "0 3 1 1 *"}}\n    user:'
    )
    shop = project("shop", {**SHOP, "compose.yaml": text})

    assert "WARNING" not in shop.up()
    assert shop.claims() == {}
    assert shop.nodes("web") == shop.nodes("nginx")
    shop.check("1")
    (home,) = shop.nodes("web")
    both = {"shop_dir-site", "shop_dir-media"}
    lab.until(lambda: shop.claims() == dict.fromkeys(both, home), "claims of the written folders")

    (shop.folder / "site/old").unlink()
    assert "keeping 1 deployed file that this checkout lacks: old" in shop.up(flags=["--dry-run"])
    shop.up({"site/theme": "2"}, flags=["--remove-untracked"])
    shop.check("2")
    assert shop.get("/old") == 404

    lab.swarmlet("service", "rollback", "shop_web")
    shop.check("1")
    assert shop.get("/old") == "old"

    colleague = tmp_path / "colleague/shop"
    shutil.copytree(shop.folder, colleague, ignore=shutil.ignore_patterns("media"))
    assert "./media was deployed with files, and is missing here" in shop.up(folder=colleague, fails=True)
    shop.check("1")

    shop.down()
    assert "./media was deployed with files" in shop.up(folder=colleague, fails=True)
    shop.up()
    shop.check("2")

    for name in sorted(both):
        lab.swarmlet("volume", "move", name, other(home), timeout=240)
    shop.check("2")
    assert shop.nodes("web") == [other(home)]

    lab.swarmlet("backup", "now", "shop_web", timeout=240)
    shop.up({"site/theme": "3"})
    shop.inside("web", "busybox rm -r /srv/uploads")
    lab.swarmlet("volume", "restore", "shop_dir-site", timeout=240)
    shop.check("3")

    # KernelService later, the subfolder takes along what tasks have written there.
    listed = text.replace("{backup:", "{data: [./site/uploads], backup:")
    assert "./site/uploads at /srv/uploads: pinned volume" in shop.up({"compose.yaml": listed})
    shop.check("3")

    shop.inside("web", "echo live >/srv/theme")
    tasks = [task["ID"] for task in lab.tasks("shop_web")]
    assert "swarmlet service exec shop_web.1 rm /srv/theme" in shop.up({"site/theme": "4"}, fails=True)
    assert [task["ID"] for task in lab.tasks("shop_web")] == tasks
    shop.inside("web", "busybox rm /srv/theme")
    shop.up()
    shop.check("4")
