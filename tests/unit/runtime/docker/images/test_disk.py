"""What a node reports of its disk, and what it remembers of images."""

import os
from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.monitoring.problems.disks import disk_problem
from swarmlet.monitoring.rows import node_row
from swarmlet.rules.nodes.disks import validate_cleanup
from swarmlet.runtime.docker.images import image_store
from swarmlet.runtime.docker.images.disk import EngineDisk
from swarmlet.runtime.docker.images.image_records import ImageRecords
from tests.builders import a_node


async def test_small_disk_usage_changes_and_oscillation_around_the_limit_are_not_reported(monkeypatch):
    async def info():
        return {"DockerRootDir": "/engine"}

    disk, reports = EngineDisk(info), []
    for free in (500, 490, 510, 470, 105, 99, 101, 99, 110, 125):
        found = SimpleNamespace(f_blocks=1000, f_bavail=free, f_frsize=1)
        monkeypatch.setattr(os, "statvfs", lambda _, found=found: found)
        if disk.report(await disk.measure()):
            reports.append((disk.reported.free_bytes, disk.reported.nearly_full))

    assert reports == [(500, False), (470, False), (105, False), (99, True), (125, False)]


def test_a_rollback_marks_the_older_image_as_the_most_recently_used(tmp_path):
    records = ImageRecords(pulled={"a": [], "b": [], "c": []})
    for image in "abaac":
        records.used_by("web", image)
    (tmp_path / "images.json").write_bytes(records.dump())

    loaded = ImageRecords.load(tmp_path / "images.json")

    assert list(loaded.pulled) == ["b", "a", "c"]
    assert (loaded.needed_by(["web"]), loaded.needed_by(["db"])) == ({"a", "c"}, set())


def test_image_cleanup_keeps_the_rollback_image_and_not_that_of_a_failed_release():
    records = ImageRecords()

    for image, rollback in (("good", ""), ("broken", "good"), ("better", "good"), ("better", "")):
        records.used_by("web", image, rollback)

    assert records.needed_by(["web"]) == {"good", "better"}


@pytest.mark.parametrize(("images_free", "volumes_free"), [(50, 900), (900, 50)])
async def test_containerds_image_disk_is_cleaned_and_the_fuller_of_two_disks_is_reported(
    tmp_path, monkeypatch, images_free, volumes_free
):
    for pid, name in enumerate(("other", "engines")):
        (tmp_path / name).mkdir()
        (tmp_path / f"{name}.toml").write_text(
            f'root = "{tmp_path / name}"\n[grpc]\naddress = "/{name}.sock"'
        )
        (tmp_path / str(pid)).mkdir()
        (tmp_path / str(pid) / "cmdline").write_text(
            f"/usr/bin/containerd\0--config\0{tmp_path / name}.toml\0"
        )
    free = {"/engine": volumes_free, str(tmp_path / "engines"): images_free}
    monkeypatch.setattr(image_store, "PROCESSES", tmp_path)
    monkeypatch.setattr(
        os, "statvfs", lambda path: SimpleNamespace(f_blocks=1000, f_bavail=free[path], f_frsize=1)
    )

    async def info():
        return {
            "DockerRootDir": "/engine",
            "DriverStatus": [["driver-type", "io.containerd.snapshotter.v1"]],
            "Containerd": {"Address": "/engines.sock"},
        }

    disk = EngineDisk(info)

    assert (await disk.measure_images()).free_bytes == images_free
    assert (await disk.measure()).free_bytes == 50


@pytest.mark.parametrize("content", ["", "[]", '{"settings": {}}'])
def test_with_damaged_records_no_image_counts_as_pulled(tmp_path, content):
    (tmp_path / "images.json").write_text(content)

    assert ImageRecords.load(tmp_path / "images.json") == ImageRecords()


@pytest.mark.parametrize(("high", "low"), [(70, 0), (0, 85), (100, 50)])
def test_thresholds_that_cannot_work_are_refused(high, low):
    with pytest.raises(InvalidArgument, match="--image-cleanup-high must be"):
        validate_cleanup(pb.ImageCleanup(high_percent=high, low_percent=low))


def test_a_nearly_full_disk_is_a_problem_on_the_dashboard():
    node = a_node()
    assert disk_problem(node_row(node)) is None

    node.description.disk.CopyFrom(pb.Disk(size_bytes=100, free_bytes=7, nearly_full=True))

    assert disk_problem(node_row(node)).reason.startswith("About 7 % is free")
