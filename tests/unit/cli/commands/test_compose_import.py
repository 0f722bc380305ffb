"""`compose import` without engines: what it takes from an archive, what it finds, and where it puts it."""

import io
import subprocess
import tarfile
from pathlib import PurePosixPath

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.cli.commands.compose.importing.archive import Contents, read_contents, repack
from swarmlet.cli.commands.compose.importing.discovery import Discovery, Item, writers
from swarmlet.cli.commands.compose.importing.placement import Swarm
from swarmlet.cli.errors import CliError
from swarmlet.rules.project_files import RECORD
from swarmlet.runtime import folder_files
from tests.builders import a_node, a_service
from tests.unit.compose.up.projects import translated, write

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

    def __init__(self, containers=(), volumes=()):
        self.containers = lambda: list(containers)
        self.volumes = lambda: {name: {"Labels": {"com.docker.compose.project": "shop"}} for name in volumes}

    def first_entries(self, source):
        entries = {"": "file"} if "." in source else {"./": "", "file": ""}
        with tarfile.open(fileobj=io.BytesIO(engine_archive(entries))) as archive:
            return archive.getmembers()


def discovered(folder, keys, server, files=None, directory=""):
    text = f"services: {{web: {{image: web, {keys}}}}}\nvolumes: {{data: {{}}}}"
    found = Discovery(server, translated(folder, text, files), "shop", directory)
    found.search(())
    return found


def test_a_copy_has_long_names_and_hard_links_whichever_name_comes_first():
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


def test_a_folder_brings_what_no_commit_has_and_then_takes_the_project_s_files(tmp_path, monkeypatch):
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

    assert contents.changed == ["flows"]
    files = {path.name: path.read_text() for path in volume.iterdir() if path.name != RECORD}
    assert files == {"index": "2", "flows": "saved", "once": "upload"}
    assert volume.stat().st_mode & 0o777 == 0o750
    assert folder.report("site").is_written and not folder.report("site").conflicts


def test_the_old_container_says_where_the_data_really_was(tmp_path):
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
def test_what_cannot_be_brought_is_named(tmp_path, keys, omission):
    found = discovered(tmp_path, keys, Server(volumes=["shop_data"]), directory="/opt/shop")

    assert found.items == []
    assert found.omissions[0].startswith(omission)


@pytest.mark.parametrize("source", ["./data", "."])
def test_only_a_first_up_that_leaves_data_behind_names_the_command(tmp_path, source):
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


def test_data_stays_on_an_old_server_that_is_a_node_unless_the_user_or_a_claim_says_otherwise():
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


def test_a_node_that_the_services_cannot_follow_is_refused():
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
