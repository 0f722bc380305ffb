"""`compose import` without engines: what it takes from an archive, what it finds, and where it puts it."""

import io
import shutil
import subprocess
import tarfile
from contextlib import nullcontext
from pathlib import PurePosixPath

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.client.errors import CliError
from swarmlet.migration.compose.archive import Contents, read_contents, repack
from swarmlet.migration.compose.discovery import Discovery, Item, writers
from swarmlet.migration.compose.placement import Swarm
from swarmlet.rules.data.project_files import RECORD
from swarmlet.runtime import folder_files
from swarmlet.runtime.project_files import unpack
from tests.builders import a_node, a_service
from tests.unit.compose.up.temporary_projects import commit, git, translated, write

ANONYMOUS = "a" * 64


def engine_archive(entries):
    """As `docker cp` gets it. A name that ends with a slash is a folder, and "=NAME" a hard link."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for name, text in entries.items():
            member = tarfile.TarInfo(str(PurePosixPath("data", name)))
            member.uid, member.mode = 33, 0o750
            if name.endswith("/"):
                member.type = tarfile.DIRTYPE
            elif text.startswith("="):
                member.type, member.linkname = tarfile.LNKTYPE, f"data/{text[1:]}"
            else:
                member.size = len(text)
            archive.addfile(member, io.BytesIO(text.encode()))
    return packed.getvalue()


def repacked(entries, files=None):
    contents = Contents()
    return b"".join(repack(io.BytesIO(engine_archive(entries)), files, contents)), contents


def a_container(service, *mounts, state="exited", project="shop"):
    """Each mount is a source and a target."""
    labels = {"project": project, "service": service, "project.working_dir": "/opt/shop"}
    return {
        "Id": service,
        "State": state,
        "Labels": {f"com.docker.compose.{key}": value for key, value in labels.items()},
        "Mounts": [
            {"Destination": target, "RW": True}
            | ({"Type": "bind", "Source": source} if "/" in source else {"Type": "volume", "Name": source})
            for source, target in mounts
        ],
    }


class Server:
    """Every path is a folder with content, unless its name has a dot."""

    def __init__(self, containers=(), volumes=(), checkout=None, options=None):
        """`checkout` is the folder of this computer that stands for /opt/shop."""
        volume = {"Labels": {"com.docker.compose.project": "shop"}, "Options": options}
        self.containers = lambda: list(containers)
        self.volumes = lambda: dict.fromkeys(volumes, volume)
        self.checkout = checkout

    def read_file(self, path):
        if self.checkout is None or not path.startswith("/opt/shop/"):
            return None
        file = self.checkout / path.removeprefix("/opt/shop/")
        return file.read_bytes() if file.is_file() else None

    def first_entries(self, source):
        entries = {"": "file"} if "." in source else {"./": "", "file": ""}
        with tarfile.open(fileobj=io.BytesIO(engine_archive(entries))) as archive:
            return archive.getmembers()


def discovered(folder, keys, server, files=None, directory="", volume="{}"):
    text = f"services: {{web: {{image: web, {keys}}}}}\nvolumes: {{data: {volume}}}"
    found = Discovery(server, translated(folder, text, files), "shop", directory)
    found.search(())
    return found


def test_a_copy_keeps_long_names_and_hard_links_whichever_name_comes_first():
    long = "x" * 200
    archive, sent = repacked({"./": "", long: "one", "b": f"={long}"})
    other_order, _ = repacked({"./": "", "b": "one", long: "=b"})

    assert sent.digests.keys() == {".", long, "b"}
    assert sent.first_difference(read_contents(iter([archive]))) == ""
    assert sent.first_difference(read_contents(iter([other_order]))) == ""


@pytest.mark.parametrize("stored", [{"./": "", "a": "two"}, {"./": ""}, {"./": "", "a/": ""}])
def test_a_copy_that_differs_is_noticed(stored):
    _, sent = repacked({"./": "", "a": "one"})

    assert sent.first_difference(read_contents(iter([repacked(stored)[0]]))) == "a"


def test_an_archive_that_ends_between_two_files_is_refused():
    cut = engine_archive({"./": "", "a": "one", "b": "two"})[: 3 * tarfile.BLOCKSIZE]

    with pytest.raises(tarfile.TarError, match="cut off"):
        list(repack(io.BytesIO(cut), None, Contents()))


def test_an_imported_folder_keeps_files_changed_on_the_server_and_updates_the_rest(tmp_path, monkeypatch):
    project, volume = tmp_path / "shop", tmp_path / "volume/_data"
    for files in ({"index": "1", "flows": "shipped", "once": "upload"}, {"index": "2"}):
        write(project / "site", files)
        for words in (
            ["init"],
            ["add", "."],
            ["-c", "user.name=T", "-c", "user.email=t@example.com", "commit", "-m", "m"],
        ):
            subprocess.run(["git", *words], cwd=project, check=True, capture_output=True)
    subprocess.run(["git", "rm", "site/once"], cwd=project, check=True, capture_output=True)
    server = Server([a_container("web", ("/opt/shop/site", "/site"))])
    (item,) = discovered(project, 'volumes: ["./site:/site", /site/node_modules]', server).items
    old = {"./": "", "index": "1", "flows": "saved", "once": "upload", ".git/": "", "node_modules/a": "a"}

    archive, contents = repacked(old, item.files)
    volume.mkdir(parents=True)
    subprocess.run(["tar", "-xpC", volume], input=archive, check=True)
    monkeypatch.setattr(folder_files, "_run", lambda *_: None)
    folder = folder_files.Folder(volume)
    folder.lay(project / "site", ())

    assert (contents.changed, contents.dropped) == (["flows"], ["once"])
    files = {path.name: path.read_text() for path in volume.iterdir() if path.name != RECORD}
    assert files == {"index": "2", "flows": "saved"}
    assert volume.stat().st_mode & 0o777 == 0o750
    assert folder.report("site").is_written and not folder.report("site").conflicts


def test_git_repositories_in_the_data_are_imported_but_not_the_projects_own(tmp_path):
    commit(tmp_path, {"site/theme/style": "1"})
    server = Server([a_container("web", ("/opt/shop/site", "/site"))])
    (item,) = discovered(tmp_path, 'volumes: ["./site:/site"]', server).items
    own = {".git/": "", ".git/HEAD": "main", "theme/.git": "gitdir: ../.git/modules/theme"}
    data = {"wiki/.git/": "", "wiki/.git/HEAD": "main", "wiki/skin/.git": "gitdir: ../.git/modules/skin"}

    _, contents = repacked({"./": "", **own, **data}, item.files)

    assert contents.digests.keys() == {".", RECORD, "wiki/.git", "wiki/.git/HEAD", "wiki/skin/.git"}


def tree(folder):
    """As `engine_archive` takes it."""
    paths = sorted(path for path in folder.rglob("*") if path.name != RECORD and ".git" not in path.parts)
    return {f"{p.relative_to(folder)}{'/' * p.is_dir()}": "" if p.is_dir() else p.read_text() for p in paths}


@pytest.fixture
def moved(tmp_path, monkeypatch):
    """A checkout, and an older one on the server. Returns both, and what imports and deploys `site`."""
    project, old, volume = tmp_path / "shop", tmp_path / "old", tmp_path / "volume/_data"
    names = ["index", "install/a/run", "setup", "fixed", "old", "gone/a", "left/a", "edited"]
    commit(project, {f"site/{name}": name for name in names})
    git(tmp_path, "clone", project, old)
    git(project, "rm", "site/old", "site/gone/a", "site/left/a", "site/edited")
    commit(project, {"site/fixed": "2", "site/new": "new"})
    shutil.rmtree(old / "site/install")
    for name in ("setup", "fixed"):
        (old / "site" / name).unlink()
    write(old, {"site/left/upload": "upload"})
    monkeypatch.setattr(folder_files, "_run", lambda *_: None)

    def deploy():
        server = Server([a_container("web", ("/opt/shop/site", "/site"))], checkout=old)
        found = discovered(project, 'volumes: ["./site:/site"]', server)
        archive, contents = repacked({"./": "", **tree(old / "site")}, found.items[0].files)
        volume.mkdir(parents=True)
        subprocess.run(["tar", "-xpC", volume], input=archive, check=True)
        unpack(found.translation.stack.configs[0].data, tmp_path / "sent", None)
        folder_files.Folder(volume).lay(tmp_path / "sent", ())
        return tree(volume), contents

    return project, old, deploy


def test_an_imported_folder_equals_the_result_of_git_pull_on_the_old_server(moved):
    _, old, deploy = moved

    files, contents = deploy()

    git(old, "pull")
    assert files == tree(old / "site")
    assert (contents.deleted, contents.added) == (["install/a/run", "setup"], ["fixed"])
    assert contents.dropped == ["edited", "gone/a", "left/a", "old"]


@pytest.mark.integration
def test_a_submodule_s_commits_count_like_the_project_s(moved):
    project, old, deploy = moved
    commit(project / "site/theme", {"style": "1", "dropped": "1"})
    write(project, {".gitmodules": '[submodule "theme"]\npath = site/theme\nurl = ./theme\n'})
    git(project, "config", "submodule.theme.active", "true")
    commit(project)
    shutil.copytree(project / "site/theme", old / "site/theme")
    git(old, "add", "site/theme")
    (project / "site/theme/dropped").unlink()
    commit(project / "site/theme", {"style": "2"})
    commit(project)

    files, _ = deploy()

    assert (files["theme/style"], "theme/dropped" in files) == ("2", False)


def test_a_file_deleted_in_git_is_imported_if_only_the_old_server_has_its_content(moved):
    _, old, deploy = moved
    write(old, {"site/edited": "by a task", "site/hotfix": "committed there"})
    git(old, "add", "site/hotfix")

    files, contents = deploy()

    assert (files["edited"], files["hotfix"]) == ("by a task", "committed there")
    assert contents.unknown == ["edited", "hotfix"]


def test_a_file_that_both_a_commit_and_the_old_server_have_changed_stays_a_conflict(moved, tmp_path):
    _, old, deploy = moved
    write(old, {"site/index": "saved", "site/fixed": "saved"})

    files, _ = deploy()

    assert (files["index"], files["fixed"]) == ("saved", "saved")
    assert folder_files.Folder(tmp_path / "volume/_data").report("site").conflicts == ["fixed"]


def test_the_old_servers_git_is_also_queried_for_a_single_file_mount(moved):
    project, old, _ = moved
    server = Server([a_container("web", ("/opt/shop/site/fixed", "/fixed"))], checkout=old)
    server.first_entries = lambda _: Server().first_entries("a.file")

    (item,) = discovered(project, 'volumes: ["./site/fixed:/fixed"]', server).items

    assert PurePosixPath("fixed") in item.files.old_index


def test_without_git_on_the_old_server_all_files_that_it_lacks_are_reported(moved):
    _, old, deploy = moved
    shutil.rmtree(old / ".git")

    files, contents = deploy()

    assert contents.added == ["fixed", "install/a/run", "new", "setup"]
    assert "setup" in files and "old" not in files


def test_a_subfolder_with_a_volume_is_copied_once_except_for_its_hard_links(tmp_path):
    server = Server([a_container("web", ("/opt/shop/data", "/data"), ("/opt/shop/data/in", "/in"))])
    items = discovered(tmp_path, 'volumes: ["./data:/data", "./data/in:/in:ro"]', server).items
    old = engine_archive({"./": "", "in/": "", "in/film": "film", "out": "=in/film"})
    contents = Contents()

    def read_part(name):
        return nullcontext(io.BytesIO(engine_archive({name: "film"})))

    list(repack(io.BytesIO(old), None, contents, items[0].subfolders, read_part))

    assert [item.source for item in items] == ["/opt/shop/data", "/opt/shop/data/in"]
    assert (list(contents.digests), contents.size_bytes) == ([".", "out"], 4)


def test_a_volume_that_is_a_bind_mount_is_imported_from_its_path(tmp_path):
    options = {"type": "none", "o": "bind", "device": "/srv/db"}
    container = a_container("web", ("shop_data", "/data"))
    server = Server([container], ["shop_data"], options={**options, "device": "/mnt/old"})

    found = discovered(tmp_path, 'volumes: ["data:/data"]', server, volume={"driver_opts": options})

    (item,) = found.items
    assert (item.source, item.name, item.volumes, found.omissions) == (
        "/mnt/old",
        "/srv/db",
        ["shop_data"],
        [],
    )
    assert list(writers([container], "shop", item)) == [container]
    (placed,) = a_swarm(claimed("shop_data", "c", "shop_web")).place([item], None)
    assert (placed.hostname, placed.has_data) == ("c", True)


def test_the_data_location_is_read_from_the_old_container(tmp_path):
    mounts = ("/mnt/big", "/data"), ("/opt/shop/www", "/www"), (ANONYMOUS, "/sessions"), ("gone", "/gone")
    server = Server([a_container("web", *mounts)], ["shop_data"])

    found = discovered(tmp_path, 'volumes: ["data:/data", "./uploads:/www/uploads"]', server)

    assert [(item.source, item.name) for item in found.items] == [
        ("/mnt/big", "shop_data"),
        ("/opt/shop/www/uploads", "shop_dir-uploads"),
        (ANONYMOUS, ""),
    ]
    left = [line.partition(":")[0] for line in found.omissions]
    assert left == ["path /opt/shop/www", "volume gone", "volume shop_data"]


@pytest.mark.parametrize(
    ("keys", "omission"),
    [
        (
            'volumes: ["data:/data"], x-swarmlet: {pin_volumes: false}',
            "volume shop_data: its services say pin",
        ),
        ('volumes: ["data:/data"], deploy: {mode: global}', "volume shop_data: its services are global"),
        ('volumes: ["/srv/certs:/certs:ro"]', "path /srv/certs: no service writes to it"),
        ('volumes: ["/srv/acme.json:/acme.json"]', "path /srv/acme.json: it is a single file"),
        ('volumes: ["./acme.json:/acme.json"]', "path /opt/shop/acme.json: it is a file there"),
    ],
)
def test_data_that_cannot_be_imported_is_listed_as_omitted(tmp_path, keys, omission):
    found = discovered(tmp_path, keys, Server(volumes=["shop_data"]), directory="/opt/shop")

    assert found.items == []
    assert found.omissions[0].startswith(omission)


@pytest.mark.parametrize("source", ["./data", "."])
def test_up_suggests_compose_import_only_if_it_leaves_local_data_behind(tmp_path, source):
    text = f'services: {{web: {{image: web, volumes: ["{source}:/app"]}}}}'

    def words(files):
        translation = translated(tmp_path, text, files)
        return " ".join([*translation.mounts, *map(str, translation.notices_of(["web"]))])

    assert "swarmlet compose import" not in words({})
    assert "swarmlet compose import" in words({"data/app.db": b"SQLite format 3\0"})


def test_the_old_folder_is_never_guessed(tmp_path):
    with pytest.raises(CliError, match="--from-directory"):
        discovered(tmp_path, 'volumes: ["./uploads:/uploads"]', Server())


def test_writers_of_other_projects_count_unless_they_only_mount_an_outer_folder():
    containers = [
        a_container("own", ("/opt/shop", "/app")),
        a_container("inner", ("/opt/shop/data/a", "/a"), project="other"),
        a_container("monitor", ("/", "/host"), project="other"),
    ]

    found = writers(containers, "shop", Item("shop_dir-data", "/opt/shop/data", []))

    assert [each["Id"] for each in found] == ["own", "inner"]


def a_swarm(*volumes, old="", **inventory):
    nodes = [a_node(name, id=name) for name in ("a", "b", "c")]
    for node in nodes:
        node.description.engine.runtime = "docker"
        node.description.feature_level = FEATURE_LEVEL
        node.description.volumes.MergeFrom(pb.VolumeInventory(**inventory))
    return Swarm(nodes, volumes, old)


def claimed(name, node, *users):
    claim = pb.VolumeClaim(spec={"name": name, "replica": 1}, uses=[{"service": each} for each in users])
    return pb.Volume(name=name, node_id=node, hostname=node, claim=claim)


def items(*names):
    return [Item(name, name, [a_service("shop_web").spec]) for name in names]


def test_data_stays_on_an_old_server_that_is_a_node_unless_a_flag_or_claim_overrides_it():
    swarm = a_swarm(old="b")

    (stays,) = swarm.place(items("data"), None)
    (chosen,) = swarm.place(items("data"), swarm.nodes[2])
    follows = a_swarm(claimed("logs", "c", "shop_web"), old="b").place(items("data", "logs"), None)

    assert (stays.hostname, stays.is_in_place) == ("b", True)
    assert (chosen.hostname, chosen.is_in_place) == ("c", False)
    assert [(each.hostname, each.has_data) for each in follows] == [("c", False), ("c", True)]


def test_data_leaves_an_old_server_that_is_too_small_for_its_service():
    swarm, (item,) = a_swarm(old="b"), items("data")
    item.specs[0].task_template.resources.reservations.memory_bytes = 64 << 30
    swarm.nodes[2].description.resources.memory_bytes = 128 << 30

    assert [each.hostname for each in swarm.place([item], None)] == ["c"]
    with pytest.raises(CliError, match="insufficient resources"):
        swarm.place([item], swarm.nodes[0])


def test_a_target_node_that_cannot_run_the_services_is_refused():
    swarm = a_swarm(claimed("data", "c", "shop_web"))

    with pytest.raises(CliError, match="have their data on c"):
        swarm.place(items("data"), swarm.nodes[0])
    with pytest.raises(CliError, match="belongs on gone"):
        a_swarm(claimed("data", "gone")).place(items("data"), None)


@pytest.mark.parametrize(("users", "has_data"), [((), False), (("shop_web",), True)])
def test_an_earlier_import_counts_as_the_site_s_data_once_a_task_has_used_it(users, has_data):
    swarm = a_swarm(claimed("data", "a", *users), names=["data"], imported=[{"name": "data"}])

    assert swarm.place(items("data"), None)[0].has_data == has_data


def test_the_same_path_of_another_project_is_left_alone():
    (placed,) = a_swarm(claimed("/srv/db", "a", "blog_db")).place(items("/srv/db"), None)

    assert (placed.hostname, placed.key.replica, placed.has_data) == ("b", 2, False)
