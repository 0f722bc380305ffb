"""The upgrade from 0.11 pins data where it is in use, and moves no task."""

import pytest

from tests.network.compose.folder_lab import QUICK, old_lab, other, up_with_old_client, upgrade
from tests.network.lab_projects import Project

__all__ = ["old_lab"]

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

BLOG = """
services:
  routed:
    <<: *quick
    image: blog:1
    command: busybox httpd -f -p 80
    x-swarmlet: {routes: ["blog.test:80"]}
  seeded: {<<: *quick, image: "blog:1", volumes: ["./src:/app", /app/media]}
"""
FILES = {"db": "/var/lib/mysql/row", "blog_routed": "/content/row", "blog_seeded": "/app/media/row"}


@pytest.mark.parametrize("old_lab", ["ccddd9da"], ids=["0.11"], indirect=True)
def test_databases_and_written_anonymous_volumes_stay_where_they_are(old_lab, tmp_path):
    lab = old_lab

    def task_ids():
        return [task["ID"] for name in FILES for task in lab.tasks(name)]

    def rows():
        return [lab.swarmlet("service", "exec", name, "busybox", "cat", FILES[name]) for name in FILES]

    for host in ("manager1", "worker1"):
        docker = ("exec", host, "--", "docker")
        seed = "busybox mkdir -p /app/media; >/app/media/default"
        lab.lab(*docker, "run", "--network", "none", "--name", "seed", "base:1", "sh", "-c", seed)
        lab.lab(*docker, "commit", "--change", "VOLUME /content", "seed", "blog:1")
    lab.create("db", "--mount", "source=data,target=/var/lib/mysql", "base:1", "busybox", "sleep", "3600")
    former = lab.tasks("db")[0]["Node"]
    lab.swarmlet("node", "update", "--availability", "drain", former)
    lab.until(lambda: [task["Node"] for task in lab.tasks("db")] == [other(former)], "a second copy")
    lab.swarmlet("node", "update", "--availability", "active", former)
    blog = Project(lab, tmp_path / "blog", {"compose.yaml": QUICK + BLOG, "src/code": "1"})
    up_with_old_client(blog)
    for name, path in FILES.items():
        lab.swarmlet("service", "exec", name, "sh", "-c", f"echo row >{path}")
    before = task_ids()

    upgrade(lab)

    lab.until(lambda: sum(bool(row["Claim"]) for row in lab.rows("volume", "ls")) == 4, "the claims")
    blog.up()
    assert task_ids() == before
    assert "Volume data" in lab.binary("status").stdout.decode()
    for name in FILES:
        lab.swarmlet("service", "restart", name)
    assert rows() == ["row\n"] * 3
