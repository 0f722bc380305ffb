"""What counts as data in a project's folder, and when its copies are split."""

import pytest

from swarmlet.api import pb
from swarmlet.rules.data.folder_writes import FolderUser, find_split, is_scratch

OLD, NEW, SCRATCH = pb.FOLDER_WRITES_DATA, pb.FOLDER_WRITES_NEW_DATA, pb.FOLDER_WRITES_SCRATCH
REPLICAS = FolderUser(
    {"a", "b"}, is_writer=True, has_replicas=True, needs_own_nodes=False, ignores_claims=False
)
GLOBAL = REPLICAS._replace(needs_own_nodes=True)


@pytest.mark.parametrize(
    "path",
    [
        "/.next/cache/images/1",
        "/.mypy_cache/3.12/a.json",
        "/tmp/pids/server.pid",
        "/storage/logs/laravel.log",
        "/storage/framework/views/1.php",
        "/debug.log.2.gz",
        "/error_log",
        "/cache/uploads/thumbnail.png",
    ],
)
def test_caches_logs_and_pid_files_are_scratch(path):
    assert is_scratch("shop_dir-app", path)


@pytest.mark.parametrize(
    "path",
    ["/blog/post", "/catalog", "/tmp/part", "/db.sqlite3", "/uploads/crash.log", "/media/cache/a", "/logo"],
)
def test_all_else_is_data(path):
    assert not is_scratch("shop_dir-app", path)


def test_the_mounted_folder_s_own_name_counts_but_not_the_project_s():
    assert is_scratch("shop_dir-var-cache-3eb140", "/page")
    assert not is_scratch("shop_dir-uploads", "/crash.log")
    assert is_scratch("shop_dir-app-storage-logs", "/today")
    assert not is_scratch("shop_dir-travel-logs", "/ann.pdf")
    assert not is_scratch("shop_dir-app", "/flight-log")
    assert not is_scratch("cache_dir-3eb140", "/page")
    assert not is_scratch("shop_dir-cache-app-3eb140", "/page")


@pytest.mark.parametrize(
    ("writes", "users", "claimed", "remedy"),
    [
        ({"a": NEW, "b": NEW}, [REPLICAS], "", "volume claim v a"),
        ({"a": NEW, "b": NEW}, [REPLICAS], "b", "volume claim v b"),
        ({"b": OLD}, [REPLICAS], "", "volume claim v b"),
        ({"a": OLD, "b": OLD}, [REPLICAS._replace(hostnames={"b"})], "", "volume claim v b"),
        ({"a": OLD, "b": OLD}, [REPLICAS], "", "pin_volumes to false"),
        ({"b": NEW}, [GLOBAL], "", "pin_volumes to false"),
        ({"a": NEW, "b": SCRATCH}, [REPLICAS], "", None),
        ({"a": OLD}, [REPLICAS], "a", None),
        ({"a": SCRATCH, "b": SCRATCH}, [GLOBAL], "", None),
        ({"a": 0, "b": 0}, [REPLICAS], "", None),
        ({"a": OLD, "b": OLD}, [GLOBAL._replace(ignores_claims=True)], "", None),
        (
            {"a": OLD, "b": OLD},
            [REPLICAS._replace(hostnames={"a"}), REPLICAS._replace(hostnames={"b"}, ignores_claims=True)],
            "",
            None,
        ),
    ],
)
def test_a_split_has_the_remedy_that_fits(writes, users, claimed, remedy):
    split = find_split("v", writes, users, claimed)

    assert split is None if remedy is None else remedy in split.remedy
