"""A subfolder that one service mounts is the same folder for those that mount a folder around it."""

import re
from copy import deepcopy

import pytest
import yaml

from swarmlet.api import pb
from swarmlet.compose.up.swarm.deployed import find_deployed
from swarmlet.rules.data.project_files import DATA_LABEL, DATA_VOLUMES_LABEL, INNER_LABEL, is_folder
from tests.builders import a_node
from tests.unit.compose.up.layouts import container_of, deployed_by, volumes_of
from tests.unit.compose.up.temporary_projects import translated

EXPORTS, UPLOADS = "shop_dir-data-exports", "shop_dir-public-uploads"
WRITER = {"app": ["./data:/data"]}
SITE = {"nginx": ["./public:/www:ro"], "app": ["./public/uploads:/uploads"]}


def project(folder, volumes, files=None, deployed=None, **keys):
    """`volumes` are by service, and so are further `keys`."""
    services = {
        name: {"image": name, "volumes": each, **keys.get(name, {})} for name, each in volumes.items()
    }
    files = {"public/index": "", **(files or {})}
    return translated(folder, yaml.safe_dump({"services": services}), files, deployed=deployed)


def swarm(*translations, stopped=(), is_down=False, is_root=True, elsewhere=()):
    """Has run the services of these translations. The volumes are on node a, but for those of `elsewhere`."""
    specs = {key: deepcopy(spec) for each in translations for key, spec in each.stack.services.items()}
    node, volumes = a_node("a"), {}
    node.description.engine.runtime, node.description.volumes.keeps_folders = "docker", is_root
    node.description.volumes.is_complete = True
    for key, spec in specs.items():
        spec.mode.replicated.replicas = int(key not in stopped)
        for reference in spec.task_template.container_spec.configs:
            reference.config_id = reference.config_name
        for mount in (each for each in spec.task_template.container_spec.mounts if not is_folder(each)):
            host = "b" if key in elsewhere else "a"
            volume = volumes.setdefault(
                mount.source, pb.Volume(name=mount.source, hostname=host, exists=True)
            )
            volume.claim.spec.replica = 1
            volume.claim.uses.add(service=spec.name, target=mount.target)
    node.description.volumes.names.extend(volumes)
    configs = {config.name: config for each in translations for config in each.stack.configs}
    listed = [pb.Config(id=name, spec=spec) for name, spec in configs.items()]
    services = [] if is_down else [pb.Service(spec=spec) for spec in specs.values()]
    return find_deployed(services, listed, list(volumes.values()), [node], lambda name: configs[name].data)


def apart(folder, volumes, **given):
    """A swarm in which each service has only the mounts that it names."""
    return swarm(*(project(folder, {key: each}) for key, each in volumes.items()), **given)


def unshared(translation):
    return [each for each in translation.notices_of(translation.stack.services) if "NOT shared" in each.text]


def mount_at(translation, key, target):
    return next(mount for mount in container_of(translation, key).mounts if mount.target == target)


@pytest.mark.integration
@pytest.mark.parametrize("mode", ["", ":ro"])
@pytest.mark.parametrize("files", [{}, {"data/exports/test": "from this computer"}])
def test_a_subfolder_of_a_data_folder_is_one_volume(tmp_path, mode, files):
    volumes = {**WRITER, "reader": [f"./data/exports:/in{mode}"], "backup": ["./data:/all:ro"]}

    first = project(tmp_path, volumes, files)

    assert volumes_of(first, "app") == {"/data": "shop_dir-data", "/data/exports": EXPORTS}
    assert volumes_of(first, "reader") == {"/in": EXPORTS}
    assert mount_at(first, "backup", "/all/exports").read_only
    assert not first.stack.configs and not unshared(first)
    for later in (swarm(first), swarm(first, is_down=True)):
        assert project(tmp_path, volumes, deployed=later).stack.services == first.stack.services


def test_uploads_are_visible_inside_an_enclosing_read_only_folder(tmp_path):
    first = project(tmp_path, SITE)

    assert volumes_of(first, "nginx") == {"/www/uploads": UPLOADS}
    assert mount_at(first, "nginx", "/www/uploads").read_only
    assert project(tmp_path, SITE, deployed=swarm(first)).stack.services == first.stack.services


def test_a_database_in_a_code_folder_keeps_its_owner_and_does_not_limit_the_codes_replicas(tmp_path):
    volumes = {"app": [".:/app"], "db": ["./pg:/pg"]}

    translation = project(tmp_path, volumes, app={"user": "1000"}, db={"user": "70"})

    own, added = (mount_at(translation, *each).volume_options for each in (("db", "/pg"), ("app", "/app/pg")))
    assert (own.labels[DATA_LABEL], own.no_copy, added.labels[DATA_LABEL], added.no_copy) == (
        "70",
        False,
        "",
        True,
    )
    placements = [translation.stack.services[key].task_template.placement for key in ("db", "app")]
    assert [each.single_writer for each in placements] == [True, False]


@pytest.mark.parametrize("mode", ["", ":ro"])
def test_files_move_into_the_subfolder_s_volume_only_once_their_writer_is_stopped(tmp_path, mode):
    volumes = {**WRITER, "reader": [f"./data/exports:/in{mode}"]}
    running = apart(tmp_path, volumes)

    waiting = project(tmp_path, volumes, deployed=running)
    joined = project(tmp_path, volumes, deployed=apart(tmp_path, volumes, stopped=["app"]))

    (notice,) = unshared(waiting)
    assert notice.text == "./data/exports is NOT shared with app, which has another folder at /data/exports"
    assert notice.remedy.startswith('To share it, run "swarmlet compose stop app", and "swarmlet compose up"')
    assert volumes_of(waiting, "app") == {"/data": "shop_dir-data"}
    assert bool(volumes_of(waiting, "reader")) == (not mode)
    assert INNER_LABEL in mount_at(joined, "app", "/data/exports").volume_options.labels
    assert volumes_of(joined, "reader") == {"/in": EXPORTS} and not unshared(joined)
    assert "new and empty" not in str(joined.mounts)


def test_a_nested_mount_that_would_hide_files_is_deferred_until_their_writer_stops(tmp_path):
    volumes, before = {"app": ["./data:/data", "./data/exports:/data/exports"]}, project(tmp_path, WRITER)

    waiting = project(tmp_path, volumes, deployed=swarm(before))
    joined = project(tmp_path, volumes, deployed=swarm(before, stopped=["app"]))

    assert volumes_of(waiting, "app") == {"/data": "shop_dir-data"} and unshared(waiting)
    assert INNER_LABEL in mount_at(joined, "app", "/data/exports").volume_options.labels


@pytest.mark.parametrize(
    ("given", "step"),
    [
        ({"is_root": False}, "run Swarmlet as root on a"),
        ({"elsewhere": ["other"]}, f"move {EXPORTS}-\\w+ a"),
    ],
)
def test_data_folders_are_not_shared_on_a_node_without_root_or_across_two_nodes(tmp_path, given, step):
    volumes = {**WRITER, "other": ["./data/exports:/in"]}

    translation = project(tmp_path, volumes, deployed=apart(tmp_path, volumes, is_down=True, **given))

    assert re.search(step, unshared(translation)[0].remedy)
    assert volumes_of(translation, "app") == {"/data": "shop_dir-data"}


def test_a_deployed_service_is_not_moved_to_a_subfolder_s_volume_unasked(tmp_path):
    deployed = apart(tmp_path, SITE)

    translation = project(tmp_path, SITE, deployed=deployed)

    assert volumes_of(translation, "nginx") == {}
    mount, cover = unshared(translation)[0].remedy.split('"')[1::2]
    shared = project(tmp_path, {**SITE, "nginx": [*SITE["nginx"], mount]}, deployed=deployed)
    assert volumes_of(shared, "nginx") == {"/www/uploads": UPLOADS}
    assert not unshared(shared)
    assert not unshared(project(tmp_path, SITE, deployed=deployed, nginx=yaml.safe_load(cover)))


@pytest.mark.parametrize(
    "deploy", [{"mode": "global"}, {"placement": {"constraints": ["node.role==manager"]}}]
)
def test_a_service_with_its_own_placement_does_not_share_the_subfolders_volume(tmp_path, deploy):
    translation = project(tmp_path, SITE, nginx={"deploy": deploy})

    assert volumes_of(translation, "nginx") == {} and unshared(translation)


@pytest.mark.parametrize("is_down", [False, True])
def test_a_folder_keeps_the_data_of_a_subfolder_that_nobody_mounts_any_more(tmp_path, is_down):
    first = project(tmp_path, {**WRITER, "reader": ["./data/exports:/in:ro"]})

    second = project(tmp_path, WRITER, deployed=swarm(first, is_down=is_down))

    assert second.stack.services["app"] == first.stack.services["app"]


@pytest.mark.parametrize("is_empty", [False, True])
def test_an_unmounted_subfolders_volume_is_dropped_only_if_it_is_empty(tmp_path, is_empty):
    deployed = swarm(project(tmp_path, SITE))
    inventory = deployed.layout.nodes[0].description.volumes
    inventory.empty.extend(inventory.names if is_empty else ())

    second = project(tmp_path, {"nginx": SITE["nginx"]}, deployed=deployed)

    assert len(second.stack.services["nginx"].task_template.container_spec.mounts) == int(not is_empty)


def test_a_volume_seeded_from_the_image_is_reported_once_and_keeps_its_mount_options(tmp_path):
    def notices(translation):
        return [each.text for each in translation.notices_of(["app"]) if "image's files" in each.text]

    old = project(tmp_path, WRITER)
    assert not notices(old)
    del old.stack.services["app"].labels[DATA_VOLUMES_LABEL]

    first = project(tmp_path, WRITER, deployed=swarm(old))

    assert "volume shop_dir-data was started with the image's files at /data" in notices(first)[0]
    options = mount_at(first, "app", "/data").volume_options
    assert not options.no_copy and not any(label.startswith("io.swarmlet") for label in options.labels)
    assert not notices(project(tmp_path, WRITER, deployed=swarm(first)))
    assert (
        "on a, the new volume starts with"
        in notices(project(tmp_path, WRITER, deployed=swarm(is_root=False)))[0]
    )


@pytest.mark.parametrize("key", ["web", "db"])
@pytest.mark.parametrize(
    "text",
    [
        "services: {db: {image: db}, web: {image: web, links: ['db:mysql']}}",
        "services: {db: {image: db, volumes: [/data]}, web: {image: web, volumes_from: [db]}}",
        """
        services: {web: {image: web}, db: {image: db, volumes: ["pg:/pg"]}}
        volumes: {pg: {driver_opts: {type: none, o: bind, device: ./pg}}}
        x-swarmlet: {data: [./pg]}
        """,
        """
        services:
          web: {image: web, volumes: [".:/app"], tmpfs: [/app/pgdata]}
          db: {image: db, volumes: ["./pgdata:/var/lib/postgresql/data"]}
        """,
    ],
    ids=["links", "volumes_from", "device", "tmpfs"],
)
def test_a_service_is_the_same_whichever_others_are_selected(tmp_path, text, key):
    deployed = deployed_by(translated(tmp_path / "shop", text, {"main.py": ""}))

    whole = translated(tmp_path / "shop", text, deployed=deployed)
    alone = translated(tmp_path / "shop", text, deployed=deployed, selected=[key])

    assert alone.stack.services[key] == whole.stack.services[key]
    assert alone.notices_of([key]) == whole.notices_of([key])
