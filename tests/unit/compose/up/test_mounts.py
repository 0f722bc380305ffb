"""The files of a project travel with its services, and its data stays in volumes."""

import os
import random

import pytest

from swarmlet.api import pb
from swarmlet.compose.up.swarm.deployed import Deployed
from swarmlet.compose.yaml_loader import ComposeError
from swarmlet.rules.data.project_files import DATA_LABEL, PACKED_BYTES_MAX
from swarmlet.runtime.project_files import unpack
from tests.unit.compose.up.checkouts import sent
from tests.unit.compose.up.layouts import container_of, deployed_by, deployed_folder, mounting, volumes_of
from tests.unit.compose.up.temporary_projects import translated, write

OLD = Deployed(obstacle="upgrade all managers")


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


def test_a_folder_is_sent_in_several_configs_with_its_modes_and_links(tmp_path):
    big = random.Random(0).randbytes(1_500_000)
    write(
        tmp_path,
        {"app/bin/run": "", "app/big": big, "app/empty/": "", "app/bin/.git/HEAD": "", "app/é \n": ""},
    )
    (tmp_path / "app/bin/run").chmod(0o751)
    (tmp_path / "app/start").symlink_to("bin/run")

    translation = mounting(tmp_path, "./app:/app")

    assert received(translation, tmp_path / "node") == ["big", "bin", "bin/run", "empty", "start", "é \n"]
    assert (tmp_path / "node/big").read_bytes() == big
    assert (tmp_path / "node/start").stat().st_mode & 0o777 == 0o751
    assert [(each.file.archive_part, each.file.writable) for each in container_of(translation).configs] == [
        *((1, False), (2, False))
    ]
    assert "into volume shop_dir-app. What a task writes there is kept" in translation.mounts[0]


def test_only_a_change_of_content_or_mode_changes_the_configs(tmp_path):
    def configs():
        return mounting(tmp_path, "./app:/app:ro", "./one:/one:ro", deployed=deployed).stack.configs

    deployed = deployed_by(
        mounting(tmp_path, "./app:/app:ro", "./one:/one:ro", files={"app/run": "a", "one": "1"})
    )
    first = configs()
    os.utime(tmp_path / "one", (1, 1))
    os.utime(tmp_path / "app/run", (1, 1))
    assert configs() == first
    (tmp_path / "app/run").chmod(0o755)
    assert configs() != first


def test_data_folders_and_mounted_over_subfolders_are_not_sent(tmp_path):
    text = """
        services:
          web: {image: web, volumes: [".:/app:ro", /app/node_modules, "./new:/app/new"]}
          db: {image: db, profiles: [db], volumes: ["./pg:/pg"]}
        """
    files = {"node_modules/a": "", "pg/PG_VERSION": "17"}

    translation = translated(tmp_path / "shop", text, files)

    assert received(translation, tmp_path / "node") == ["compose.yaml", "new", "node_modules", "pg"]
    assert volumes_of(translation)["/app/pg"] == "shop_dir-pg"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("mount", "files", "given", "line"),
    [
        ("./d:/d", {}, {}, "pinned volume shop_dir-d, new and empty"),
        ("./d:/d", {"d/.gitkeep": "", "d/sub/": ""}, {}, "pinned volume shop_dir-d, new and empty"),
        ("./d:/d", {"d/PG_VERSION": "17"}, {}, "NOT sent, since the folder is a data volume: PG_VERSION"),
        ("./d:/app/uploads", {"d/a.png": ""}, {}, "NOT sent, since the folder is a data volume"),
        ("./d:/data", {"d/x/a": b"SQLite format 3\0"}, {}, "NOT sent, since the folder is a data volume"),
        (
            "./d:/app",
            {"d/x/a": b"SQLite format 3\0", "d/x/a-wal": "", "d/code": ""},
            {},
            "1 file, sent with the service, into",
        ),
        ("./d:/data", {"d/a": ""}, {"deployed": OLD}, "NOT sent, since the folder is a data volume"),
        (
            "./d:/d",
            {"d/a": ""},
            {"deployed": OLD},
            "1 file, sent with the service. What a task writes there is lost when it is replaced",
        ),
        (
            "./d:/d:ro",
            {"d/a": ""},
            {"deployed": deployed_folder(is_written=True)},
            "1 file, sent with the service, into",
        ),
        ("./d:/d:ro", {"d/a": ""}, {"deployed": deployed_folder()}, "1 file, sent"),
        ("./d:/d", {"d/a": ""}, {"top": "x-swarmlet: {data: [d]}"}, "pinned volume shop_dir-d"),
        ("./d:/d", {"d/a": ""}, {"deployed": Deployed(volumes={"shop_dir-d"})}, "shop_dir-d, as it is"),
        ("./d:/d", {"d/a": "", "d/__pycache__/a": ""}, {}, "1 file, sent with the service, into volume"),
        ("./d:/data:ro", {"d/a": ""}, {}, "1 file, sent"),
        ("./d:/data", {"d/a": ""}, {"top": "x-swarmlet: {files: [./d/]}"}, "1 file, sent"),
        (
            "./d:/d",
            {"d/dump.rdb": "", "d/a": ""},
            {"deployed": Deployed(sources={"d": lambda: True})},
            "1 file, sent with the service, into",
        ),
        ("./d:/d:ro", {}, {}, "an empty folder, since it does not exist here"),
        ("$PWD/d:/d", {"d": ""}, {}, "1 file, sent with the service, into volume shop_dir-d. What a task"),
        ("./d:/d:ro", {"d": "a"}, {}, "1 file, sent"),
        ("./d:/d", {"d": "a"}, {"top": "x-swarmlet: {files: [d]}"}, "1 file, sent with the service. What a"),
        (
            "./d:/d",
            {"d": "a"},
            {"deployed": Deployed(obstacle="nodes need a Docker Engine")},
            "1 file, sent with the service. What a task writes there is lost when it is replaced",
        ),
        (
            "./d:/d",
            {"d/a.db": b"SQLite format 3\0", "d/a.db-wal": "a"},
            {},
            "NOT sent, since the folder is a data volume",
        ),
        ("v:/d", {}, {"top": "volumes: {v: {driver_opts: {o: bind, device: ./d}}}"}, "volume shop_dir-d"),
        ("v:/d", {}, {"top": "volumes: {v: {driver_opts: {type: nfs, device: ':/d'}}}"}, ": volume shop_v"),
        ("/srv/d:/d", {}, {}, "the node's own, made if no node has it"),
    ],
)
def test_each_kind_of_mount_is_translated_and_described_in_the_summary(tmp_path, mount, files, given, line):
    translation = mounting(tmp_path, mount, files=files, variables={"PWD": str(tmp_path)}, **given)

    assert line in "\n".join([translation.mounts[0], *map(str, translation.notices_of(["web"]))])
    assert bool(container_of(translation).mounts) == (not translation.stack.configs or "into" in line)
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


def test_an_empty_secret_file_is_sent_and_an_unused_one_is_not_read(tmp_path):
    text = "services: {web: {image: a, secrets: [a]}}\nsecrets: {a: {file: a}, b: {file: missing}}"

    translation = translated(tmp_path, text, {"a": ""})

    assert [config.file.name for config in container_of(translation).configs] == ["/run/secrets/a"]


@pytest.mark.parametrize("mount", ["./d:/d", "./d:/d:ro", "./d/a:/a"])
@pytest.mark.parametrize("files", [{}, {"d/.gitkeep": ""}], ids=["missing", "empty"])
def test_a_checkout_without_the_deployed_files_is_refused(tmp_path, mount, files):
    deployed = deployed_by(mounting(tmp_path / "laptop", mount, files={"d/a": "secret"}))

    with pytest.raises(ComposeError, match=r"was deployed with files, and is .* x-swarmlet.data .*\.files"):
        mounting(tmp_path / "other", mount, files=files, deployed=deployed)
    for word in ("data", "files"):
        top = f"x-swarmlet: {{{word}: [{mount.partition(':')[0]}]}}"
        mounting(tmp_path / "other", mount, files=files, deployed=deployed, top=top)


def test_a_missing_folder_is_refused_only_if_it_was_deployed_with_files(tmp_path):
    mounting(tmp_path, "./d:/d:ro", deployed=deployed_by(mounting(tmp_path, "./d:/d:ro")))

    with pytest.raises(ComposeError, match="was deployed with files"):
        mounting(tmp_path, "./d:/d", deployed=deployed_folder())


def test_the_summary_names_the_source_volume_of_a_subfolder_that_becomes_data(tmp_path):
    chosen = "x-swarmlet: {data: [./d/uploads], backup: {cron: '0 3 * * *'}}"
    text = f"services: {{web: {{image: a, volumes: ['./d:/d'], {chosen}}}}}"

    line = translated(tmp_path, text, {"d/a": ""}, deployed=deployed_folder(is_written=True)).mounts[1]

    assert line.endswith("new, with what tasks have written there in shop_dir-d")


@pytest.mark.parametrize("place", ["web", "top"])
def test_subfolders_can_be_listed_in_a_service_or_at_the_top(tmp_path, place):
    lists = {"web": "", "top": "", place: "x-swarmlet: {data: [./wp/a/uploads], files: [./wp/theme]}"}
    text = f"""
        services:
          web: {{image: a, user: "33:34", volumes: ["./wp:/wp"], {lists["web"]}}}
          nginx: {{image: a, volumes: ["./wp:/www:ro"]}}
        {lists["top"]}
        """

    translation = translated(tmp_path, text, {"wp/theme/a": ""})

    assert volumes_of(translation) == {"/wp": "shop_dir-wp", "/wp/a/uploads": "shop_dir-wp-a-uploads"}
    assert volumes_of(translation, "nginx") == {
        "/www": "shop_dir-wp",
        "/www/a/uploads": "shop_dir-wp-a-uploads",
    }
    web, nginx = (container_of(translation, key) for key in ("web", "nginx"))
    assert web.mounts[1].volume_options.labels[DATA_LABEL] == "33:34"
    assert {config.file.name for config in web.configs} == {"/wp", "/wp/theme"}
    assert [(c.config_name, c.file.uid) for c in web.configs if c.file.name == "/wp"] == [
        (c.config_name, c.file.uid) for c in nginx.configs if c.file.name == "/www"
    ]


@pytest.mark.parametrize(
    ("lists", "reason"),
    [
        ("{data: [./upload]}", "lists ./upload, which no service mounts"),
        ("{data: [./d], files: [d]}", "listed below files too"),
        ("{data: [./d/a]}", "is a file"),
    ],
)
def test_an_unsatisfiable_subfolder_list_is_refused(tmp_path, lists, reason):
    with pytest.raises(ComposeError, match=f"compose.yaml:2: .*{reason}"):
        mounting(tmp_path, "./d:/d", files={"d/a": ""}, top=f"x-swarmlet: {lists}")


def test_a_service_that_reads_a_subfolder_shares_it_with_its_writer(tmp_path):
    text = """
        services:
          web: {image: a, volumes: [".:/app"], x-swarmlet: {routes: [shop.example.com:80]}}
          nginx: {image: a, volumes: ["./media:/media:ro"]}
        """

    translation = translated(tmp_path, text)

    assert volumes_of(translation)["/app/media"] == volumes_of(translation, "nginx")["/media"]
    web = translation.stack.services["web"]
    assert web.update_config.order == pb.UPDATE_ORDER_START_FIRST
    assert not web.task_template.placement.single_writer


def test_a_folder_is_sent_without_its_secrets_and_its_private_keys_are_reported(tmp_path):
    files = {
        "db.txt": "secret",
        "backup.env": "RESTIC_PASSWORD=a\nSWARMLET_BACKUP_PASSPHRASE=b\n",
        "id": "-----BEGIN OPENSSH PRIVATE KEY-----\n",
    }
    top = "secrets: {db: {file: db.txt}}"

    translation = mounting(tmp_path / "shop", ".:/app", files=files, top=top)
    listed = mounting(tmp_path / "shop", ".:/app", top=f"{top}\nx-swarmlet: {{files: [.]}}")

    assert received(translation, tmp_path / "node") == ["compose.yaml", "id"]
    assert "without the secrets in backup.env, db.txt, WITH the private key in id" in translation.mounts[0]
    assert "db.txt" in received(listed, tmp_path / "listed")


def test_a_settings_folder_in_the_home_folder_is_refused_even_by_a_relative_path(tmp_path):
    write(tmp_path, {".ssh/id": "key", "shared/a": ""})
    mounting(tmp_path / "shop", "../shared:/shared:ro", variables={"HOME": str(tmp_path)})

    with pytest.raises(ComposeError, match="is in your home folder"):
        mounting(tmp_path / "shop", "../.ssh:/ssh:ro", variables={"HOME": str(tmp_path)})


def _sparse(path):
    with path.open("wb") as file:
        file.truncate(5 << 30)


@pytest.mark.integration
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
def test_mounts_that_cannot_be_sent_are_refused(tmp_path, mount, make, reason):
    (tmp_path / "d").mkdir()
    make(tmp_path / "d/x")

    with pytest.raises(ComposeError, match=f"compose.yaml:1: service web: .*{reason}"):
        mounting(tmp_path, mount, variables={"HOME": str(tmp_path / "d")})


@pytest.mark.parametrize(
    ("folder", "file", "is_said"),
    [("", "", True), (":ro", "", True), ("", ":ro", True), (":ro", ":ro", False)],
)
def test_a_file_mounted_both_alone_and_in_a_folder_is_reported_as_two_copies(tmp_path, folder, file, is_said):
    mounts = f"./conf/a.ini:/a.ini{file}", f"./conf:/conf{folder}"

    first = mounting(tmp_path, *mounts, files={"conf/a.ini": "1"})
    second = mounting(tmp_path, *mounts, deployed=deployed_by(first))

    notices = [each for each in first.notices_of(["web"]) if "Writes are not shared" in each.text]
    assert [each.text.endswith("with its copy at /conf in web") for each in notices] == [True] * is_said
    assert ("Writes are not shared" in str(second.notices_of(["web"]))) == (not file)
    for notice in notices:
        mended = mounting(tmp_path, *mounts, notice.remedy.split('"')[1])
        assert "Writes are not shared" not in str(mended.notices_of(["web"]))


@pytest.mark.parametrize("target", ["../available/a.conf", "/etc/nginx/available/a.conf"])
def test_a_link_may_lead_into_another_mount_of_the_container(tmp_path, target):
    write(tmp_path, {"available/a.conf": "", "enabled/": ""})
    (tmp_path / "enabled/a.conf").symlink_to(target)
    enabled = "./enabled:/etc/nginx/enabled:ro"

    configs = mounting(tmp_path, enabled, "./available:/etc/nginx/available:ro").stack.configs

    unpack(next(each.data for each in configs if "enabled" in each.name), tmp_path / "node", None)
    assert str((tmp_path / "node/a.conf").readlink()) == target
    with pytest.raises(ComposeError, match="and into no other mount"):
        mounting(tmp_path, enabled, "./available:/elsewhere:ro")


def test_a_folder_that_loses_task_writes_gets_a_notice_on_every_up(tmp_path):
    (notice,) = mounting(tmp_path, "./d:/d", files={"d/a": ""}, deployed=OLD).notices["web"][-1:]

    assert str(notice).endswith("is lost when it is replaced. To keep it, upgrade all managers")


def test_the_summary_says_when_an_anonymous_volume_reuses_earlier_data(tmp_path):
    after_down = Deployed(unnamed={("shop_web", "/cache"): "0123"})

    assert mounting(tmp_path, "/cache").mounts[0].endswith("anonymous volume")
    assert mounting(tmp_path, "/cache", deployed=after_down).mounts[0].endswith("with its earlier data")


@pytest.mark.parametrize(
    "text",
    [
        "include: [blog/a.yaml]",
        "services: {web: {extends: {file: blog/a.yaml, service: web}}}",
        "include: [blog/b.yaml]",
    ],
)
def test_data_entries_of_another_file_are_relative_to_that_file(tmp_path, text):
    web, lists = "image: web, volumes: ['./site:/site']", "x-swarmlet: {data: [./site/private]}"
    write(tmp_path / "shop/blog", {"site/index.php": "", "site/private/customers.csv": "local"})
    write(tmp_path / "shop/blog", {"a.yaml": f"services: {{web: {{{web}, {lists}}}}}"})
    write(tmp_path / "shop/blog", {"b.yaml": f"services: {{web: {{{web}}}}}\n{lists}"})

    translation = translated(tmp_path / "shop", text)

    assert set(sent(translation)) == {"index.php"}
    assert "/site/private" in volumes_of(translation)
