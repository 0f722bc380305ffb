"""A project's data folders and their subfolders mean what they mean under Compose, on hosts with engines."""

import io
import re
import shutil
import subprocess
import tarfile

import pytest

from swarmlet.lab.cluster import Lab
from tests import docker_client
from tests.engine.engine import EngineMissing, root_file_system
from tests.network.compose.folder_lab import QUICK, lab, old_lab, project, up_with_old_client, upgrade
from tests.network.lab_projects import WAIT_SECONDS, Project
from tests.unit.compose.up.temporary_projects import commit, git

__all__ = ["lab", "old_lab", "project"]

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

WITH_IMAGE_FILES = "260df056"
"""The last release in which a data folder got the image's files, and was not shared with its subfolders."""
NESTED = {
    "compose.yaml": QUICK
    + """
services:
  app: {<<: *quick, user: "7:8", volumes: ["./data:/data", "./public/uploads:/uploads"]}
  web:
    <<: *quick
    image: logs:1
    volumes: ["./logs:/logs", "./data/exports:/exports:ro", "./public:/www:ro"]
""",
    "public/index": "index",
}
WRITE = "busybox mkdir -p /data/exports; echo $N >/data/exports/$N; echo $N >/uploads/$N"
READ = "busybox find /exports /www /logs ! -type d | busybox sort"


def load_image_with_logs(lab, folder):
    data = io.BytesIO(root_file_system())
    with tarfile.open(fileobj=data, mode="a") as tar:
        link = tarfile.TarInfo("logs/access.log")
        link.type, link.linkname = tarfile.SYMTYPE, "/dev/stdout"
        tar.addfile(link)
    (folder / "logs.tar").write_bytes(data.getvalue())
    Lab.load(lab.directory).load_image(folder / "logs.tar", "logs:1")


def compose(project, *words):
    folder = ("--project-directory", str(project.folder))
    return project.lab.swarmlet("compose", *folder, *words, errors=True, timeout=WAIT_SECONDS)


def test_nested_data_folders_are_shared_and_start_without_the_images_files(lab, project, tmp_path):
    load_image_with_logs(lab, tmp_path)
    shop = project("fresh", NESTED)

    assert "NOT shared" not in shop.up()
    shop.inside("app", f"N=1; {WRITE}")
    assert shop.inside("web", READ).split() == ["/exports/1", "/www/index", "/www/uploads/1"]

    # Without the reader, the writer keeps its files, also after `down`.
    shop.down()
    shop.up({"compose.yaml": NESTED["compose.yaml"].replace('"./data/exports:/exports:ro", ', "")})
    assert shop.inside("app", "cat /data/exports/1") == "1"


def test_an_unwritten_folder_of_a_removed_project_causes_no_warning_for_another(lab, project, tmp_path):
    load_image_with_logs(lab, tmp_path)
    text = QUICK + 'services: {proxy: {<<: *quick, image: "logs:1", volumes: ["./conf.d:/logs"]}}'
    first = project("first", {"compose.yaml": text})
    first.up()
    first.down()

    assert "project first" not in project("second", {"compose.yaml": text}).up()


def test_an_import_keeps_deletions_and_brings_a_bound_volume_and_a_subfolder(lab, project, tmp_path):
    # This folder is each host's own, even where they share the machine's disk.
    device = "/etc/docker/plugins/moved"
    text = f"""
services:
  site: {{<<: *quick, volumes: ["./site:/site", "db:/db", "./data:/data", "./data/in:/in:ro"]}}
volumes: {{db: {{driver_opts: {{type: none, o: bind, device: {device}}}}}}}
"""
    files = {f"site/{name}": name for name in ("index", "install/run", "old")}
    moved = project("moved", {"compose.yaml": QUICK + text, ".gitignore": "data", **files})
    commit(moved.folder)
    old = tmp_path / "server/moved"
    git(tmp_path, "clone", moved.folder, old)
    git(moved.folder, "rm", "site/old")
    commit(moved.folder, {"site/new": ""})
    hosted = Lab.load(lab.directory)
    engine = hosted.backend.engine_url(next(node for node in hosted.layout.nodes if node.name == "worker1"))
    try:
        environment = docker_client.install(tmp_path, engine)
    except EngineMissing as reason:
        pytest.skip(str(reason))
    lab.lab("exec", "worker1", "--", "mkdir", "-p", device)
    work = (
        "busybox rm -r /site/install; echo row >/db/a; echo film >/data/in/a; busybox ln /data/in/a /data/z"
    )
    for words in (("up", "--detach"), ("exec", "-T", "site", "sh", "-ec", work), ("stop",)):
        subprocess.run([tmp_path / "bin/docker", "compose", *words], cwd=old, env=environment, check=True)

    said = compose(moved, "import", "--node", "manager1", engine)
    moved.up()

    assert "git has dropped them: old" in said and "tasks do not get them: install/run" in said
    found = moved.inside("site", "busybox ls /site; cat /db/a /in/a /data/in/a /data/z")
    assert found.split() == ["index", "new", "row", "film", "film", "film"]
    assert moved.nodes("site") == ["manager1"]
    subprocess.run([tmp_path / "bin/docker", "compose", "down"], cwd=old, env=environment, check=True)
    shutil.rmtree(old)


@pytest.mark.parametrize("old_lab", [WITH_IMAGE_FILES], indirect=True)
def test_an_upgraded_project_keeps_its_tasks_and_advice_shares_its_subfolders(old_lab, tmp_path):
    def tasks():
        return [task["ID"] for key in ("app", "web") for task in old_lab.tasks(f"shop_{key}")]

    load_image_with_logs(old_lab, tmp_path)
    shop = Project(old_lab, tmp_path / "shop", NESTED)
    up_with_old_client(shop)
    shop.inside("app", f"N=1; {WRITE}")
    before = tasks()
    assert shop.inside("web", READ).split() == ["/logs/access.log", "/www/index"]

    upgrade(old_lab)
    said = shop.up()
    assert "./logs: volume shop_dir-logs was started with the image's files" in said
    assert "./data/exports is NOT shared with app" in said and "uploads is NOT shared with web" in said
    assert tasks() == before
    said = shop.up()
    assert "image's files" not in said and tasks() == before

    shop.inside("web", "busybox rm /logs/access.log")
    for command in dict.fromkeys(
        re.findall(r'"swarmlet (volume move [^"]*)"', said.partition("\n- ./public")[0])
    ):
        old_lab.swarmlet(*command.split(), timeout=WAIT_SECONDS)
    compose(shop, "stop", "app")
    mount = re.search(r'add ("[^"]*") to the volumes of web', said)[1]
    said = shop.up({"compose.yaml": NESTED["compose.yaml"].replace('"./public:', f'{mount}, "./public:')})

    assert "NOT shared" not in said
    shop.inside("app", f"N=2; {WRITE}")
    expected = ["/exports/1", "/exports/2", "/www/index", "/www/uploads/1", "/www/uploads/2"]
    assert shop.inside("web", READ).split() == expected
