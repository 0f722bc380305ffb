"""The files of a project travel with its services, and its data stays in volumes."""

import os
import random

import pytest

from swarmlet.api.project_files import PACKED_BYTES_MAX
from swarmlet.compose.up.mounts import Deployed
from swarmlet.compose.yaml_loader import ComposeError
from swarmlet.runtime.project_files import unpack
from tests.unit.compose.up.projects import translated, write


def mounting(folder, *volumes, files=None, top="", **given):
    text = f"services: {{web: {{image: web, volumes: {list(volumes)}}}}}\n{top}"
    return translated(folder, text, files, **given)


def container_of(translation, key="web"):
    return translation.stack.services[key].task_template.container_spec


def received(translation, destination):
    """Unpacks the only archive as a node does, and returns the paths in it."""
    unpack(b"".join(config.data for config in translation.stack.configs), destination, None)
    return sorted(str(path.relative_to(destination)) for path in destination.rglob("*"))


def test_small_file_becomes_a_plain_config(tmp_path):
    translation = mounting(tmp_path, "./a.conf:/etc/a.conf:ro", files={"a.conf": b"\xff$A"})

    (config,), (reference,) = translation.stack.configs, container_of(translation).configs
    assert (config.name, config.data) == ("shop_file-a.conf", b"\xff$A")
    assert (reference.file.name, reference.file.archive_part, reference.file.writable) == (
        "/etc/a.conf",
        0,
        False,
    )
    assert translation.mounts == ["web: ./a.conf at /etc/a.conf: 1 file, sent with the service"]


def test_folder_arrives_with_modes_and_links_in_several_configs(tmp_path):
    big = random.Random(0).randbytes(1_500_000)
    write(
        tmp_path, {"app/bin/run": "", "app/big": big, "app/empty/": "", "app/.git/HEAD": "", "app/é \n": ""}
    )
    (tmp_path / "app/bin/run").chmod(0o751)
    (tmp_path / "app/start").symlink_to("bin/run")

    translation = mounting(tmp_path, "./app:/app")

    assert received(translation, tmp_path / "node") == ["big", "bin", "bin/run", "empty", "start", "é \n"]
    assert (tmp_path / "node/big").read_bytes() == big
    assert (tmp_path / "node/start").stat().st_mode & 0o777 == 0o751
    assert [(each.file.archive_part, each.file.writable) for each in container_of(translation).configs] == [
        *((1, True), (2, True))
    ]
    assert "What a task writes there is lost" in translation.mounts[0]


def test_only_a_change_of_content_or_mode_changes_the_configs(tmp_path):
    def configs():
        return mounting(tmp_path, "./app:/app:ro").stack.configs

    write(tmp_path, {"app/run": "a"})
    first = configs()
    os.utime(tmp_path / "app/run", (1, 1))
    assert configs() == first
    (tmp_path / "app/run").chmod(0o755)
    assert configs() != first


def test_data_and_covered_folders_inside_a_folder_stay_behind(tmp_path):
    text = """
        services:
          web: {image: web, volumes: [".:/app:ro", /app/node_modules, "./new:/app/new"]}
          db: {image: db, profiles: [db], volumes: ["./pg:/pg"]}
        """
    files = {"node_modules/a": "", "pg/PG_VERSION": "17"}

    translation = translated(tmp_path / "shop", text, files)

    assert received(translation, tmp_path / "node") == ["compose.yaml", "new", "node_modules", "pg"]
    assert "without the data in pg" in translation.mounts[0]


@pytest.mark.parametrize(
    ("mount", "files", "given", "line"),
    [
        ("./d:/d", {}, {}, "pinned volume shop_dir-d, new and empty"),
        ("./d:/d", {"d/.gitkeep": "", "d/sub/": ""}, {}, "pinned volume shop_dir-d, new and empty"),
        ("./d:/d", {"d/PG_VERSION": "17"}, {}, "new and empty. What the folder has here is NOT sent"),
        ("./d:/app/uploads", {"d/a.png": ""}, {}, "new and empty. What the folder has here is NOT sent"),
        ("./d:/d", {"d/a": ""}, {"top": "x-swarmlet: {data: [d]}"}, "pinned volume shop_dir-d"),
        ("./d:/d", {"d/a": ""}, {"deployed": Deployed(volumes={"shop_dir-d"})}, "shop_dir-d, as it is"),
        ("./d:/d", {"d/a": ""}, {}, "1 file, sent"),
        ("./d:/data:ro", {"d/a": ""}, {}, "1 file, sent"),
        ("./d:/data", {"d/a": ""}, {"top": "x-swarmlet: {files: [./d/]}"}, "1 file, sent"),
        ("./d:/d", {"d/dump.rdb": ""}, {"deployed": Deployed(sources={"d"})}, "1 file, sent"),
        ("./d:/d:ro", {}, {}, "an empty folder, since it does not exist here"),
        ("$PWD/d:/d", {"d": ""}, {}, "1 file, sent"),
        ("v:/d", {}, {"top": "volumes: {v: {driver_opts: {o: bind, device: ./d}}}"}, "volume shop_dir-d"),
        ("v:/d", {}, {"top": "volumes: {v: {driver_opts: {type: nfs, device: ':/d'}}}"}, ": volume shop_v"),
        ("/srv/d:/d", {}, {}, "the node's own, made if it is missing"),
    ],
)
def test_what_becomes_of_a_mount(tmp_path, mount, files, given, line):
    translation = mounting(tmp_path, mount, files=files, variables={"PWD": str(tmp_path)}, **given)

    assert line in translation.mounts[0]
    assert bool(container_of(translation).mounts) != bool(container_of(translation).configs)
    assert bool(translation.stack.configs) == ("1 file" in line or "an empty folder" in line)


def test_services_that_share_a_folder_or_use_volumes_from_get_the_same_volumes(tmp_path):
    text = """
        services:
          db: {image: a, volumes: ["./data:/var/lib/db", /cache]}
          dump: {image: a, volumes: ["./data/:/in:ro"]}
          web: {image: a, volumes_from: ["db:ro"]}
        """

    translation = translated(tmp_path, text)

    db, dump, web = (container_of(translation, key).mounts for key in ("db", "dump", "web"))
    assert db[0].source == dump[0].source == "shop_dir-data"
    assert [(mount.source, mount.read_only) for mount in web] == [(db[0].source, True), (db[1].source, True)]
    assert db[1].source


def test_folders_with_similar_paths_get_different_volumes(tmp_path):
    translation = mounting(tmp_path, "./a/b:/1", "./a-b:/2", "./a_b:/3", "../a/b:/4", f"./{'a' * 200}:/5")

    assert len({mount.source for mount in container_of(translation).mounts}) == 5


def test_empty_file_of_a_secret_is_sent_and_an_unused_one_is_not_read(tmp_path):
    text = "services: {web: {image: a, secrets: [a]}}\nsecrets: {a: {file: a}, b: {file: missing}}"

    translation = translated(tmp_path, text, {"a": ""})

    assert [config.file.name for config in container_of(translation).configs] == ["/run/secrets/a"]


def _sparse(path):
    with path.open("wb") as file:
        file.truncate(5 << 30)


@pytest.mark.parametrize(
    ("mount", "make", "reason"),
    [
        ("./d:/d", _sparse, "./d is larger than 100 MiB"),
        ("./d:/d", lambda path: path.write_bytes(os.urandom(PACKED_BYTES_MAX + 1)), "when it is compressed"),
        ("./d:/d", lambda path: path.symlink_to("/etc/hosts"), r"link that leads outside of it \(x -> /etc"),
        ("./d:/d", lambda path: path.symlink_to("../compose.yaml"), "link that leads outside of it"),
        ("./d/x:/d:ro", lambda path: path.symlink_to("/etc"), "link that leads outside the project"),
        ("./d/x:/d:ro", lambda path: path.symlink_to("gone"), "does not exist"),
        ("./d/x:/d", os.mkfifo, "is a socket, pipe or device"),
        ("./d/x:/d", lambda path: path.write_bytes(b"SQLite format 3\0"), "is a database"),
        ("~/x:/d:ro", lambda path: path.write_text("key"), "~/x is in your home folder"),
    ],
)
def test_what_cannot_be_sent_is_refused(tmp_path, mount, make, reason):
    (tmp_path / "d").mkdir()
    make(tmp_path / "d/x")

    with pytest.raises(ComposeError, match=f"compose.yaml:1: service web: .*{reason}"):
        mounting(tmp_path, mount, variables={"HOME": str(tmp_path / "d")})
