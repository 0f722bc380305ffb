"""What a node reports of its disk, and what it remembers of images."""

import os
from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.api.disks import validate_cleanup
from swarmlet.api.errors import InvalidArgument
from swarmlet.dashboard.problems import disk_problem
from swarmlet.dashboard.rows import node_row
from swarmlet.runtime.docker.disk import EngineDisk
from swarmlet.runtime.docker.image_records import ImageRecords
from tests.builders import a_node


async def test_small_changes_and_hovering_around_the_limit_are_not_reported(monkeypatch):
    async def info():
        return {"DockerRootDir": "/engine"}

    disk, reports = EngineDisk(info), []
    for free in (500, 490, 510, 470, 105, 99, 101, 99, 110, 125):
        found = SimpleNamespace(f_blocks=1000, f_bavail=free, f_frsize=1)
        monkeypatch.setattr(os, "statvfs", lambda _, found=found: found)
        if disk.report(await disk.measure()):
            reports.append((disk.reported.free_bytes, disk.reported.nearly_full))

    assert reports == [(500, False), (470, False), (105, False), (99, True), (125, False)]


def test_a_rollback_makes_the_older_image_the_latest(tmp_path):
    records = ImageRecords(pulled={"a": [], "b": [], "c": []})
    for image in "abaac":
        records.used_by("web", image)
    (tmp_path / "images.json").write_bytes(records.dump())

    loaded = ImageRecords.load(tmp_path / "images.json")

    assert list(loaded.pulled) == ["b", "a", "c"]
    assert (loaded.needed_by(["web"]), loaded.needed_by(["db"])) == ({"a", "c"}, set())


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
