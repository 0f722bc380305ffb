"""The Compose file declares untracked paths as project files or data; a guess never deletes data."""

import codecs
import os
import shutil
import time
from dataclasses import replace

import pytest
import yaml

from swarmlet.compose.up.changes import short_names
from swarmlet.compose.up.ownership.amendment import amended
from swarmlet.compose.up.ownership.proposal import as_lists, as_yaml
from swarmlet.compose.up.swarm.deployed import Deployed
from swarmlet.compose.yaml_loader import ComposeError
from swarmlet.rules.data.project_files import folder_names
from tests.unit.compose.up.checkouts import SQLITE, clone, notice_text, packed, sent
from tests.unit.compose.up.layouts import container_of, deployed_by, deployed_folder, mounting
from tests.unit.compose.up.temporary_projects import commit, write

DAY_NS = 86_400 * 10**9


@pytest.fixture
def shop(tmp_path):
    return tmp_path / "shop"


@pytest.fixture
def umask():
    before = os.umask(0o022)
    yield os.umask
    os.umask(before)


def aged(path, text, days):
    write(path.parent, {path.name: text})
    os.utime(path, ns=(time.time_ns() - int(days * DAY_NS),) * 2)


def proposed(translation):
    return as_lists(translation.proposal)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("tracked", "untracked", "mounts", "lists"),
    [
        ({"d/a": ""}, {"d/__pycache__/a": "", "one": ""}, ["./d:/d", "./one:/one"], {}),
        (None, {"d/a": ""}, ["./d:/d:ro", "./missing:/m:ro"], {}),
        ({}, {"d/a": ""}, ["./d:/d:ro"], {"files": ["./d/*"]}),
        ({}, {"pg/PG_VERSION": ""}, ["./pg:/pg", "./new:/new"], {"data": ["./new", "./pg"]}),
        (
            {"d/code": "", "d/uploads/default": ""},
            {"d/.env": "", "d/dist/a": "", "d/uploads/1": "", "d/app.db": SQLITE, "d/app.db-wal": ""},
            ["./d:/d"],
            {"files": ["./d/.env*", "./d/dist/*"], "data": ["./d/app.db*", "./d/uploads/*"]},
        ),
        (
            None,
            {"d/code": "", "d/storage/views/a": "", "d/pg/PG_VERSION": "", "d/pg/base/": ""},
            ["./d:/d"],
            {"files": ["./d/*"], "data": ["./d/pg/*", "./d/storage/*"]},
        ),
        (
            {"d/a": ""},
            {"d/$A: #[1]": "", "d/new\nline": ""},
            ["./d:/d"],
            {"files": ["./d/$$A: #[1]*", "./d/new*line*"]},
        ),
        (
            {"d/a": ""},
            {"d/one.html": "", "d/two.html": "", "d/a.db": "text", "d/b.db": "text", "d/app.db": SQLITE},
            ["./d:/d"],
            {"files": ["./d/*.html", "./d/a.db*", "./d/b.db*"], "data": ["./d/app.db*"]},
        ),
        ({"d/a": ""}, {f"d/{number}.o": "" for number in range(11)}, ["./d:/d"], {"files": ["./d/*"]}),
    ],
)
def test_pasting_the_proposed_ownership_lists_ends_the_warnings_and_changes_no_spec(
    shop, tracked, untracked, mounts, lists
):
    if tracked is not None:
        commit(shop, {"README": "", **tracked})
    first = mounting(shop, *mounts, files=untracked)
    assert proposed(first) == lists

    pasted = mounting(shop, *mounts, top=as_yaml(lists) if lists else "", deployed=deployed_by(first))

    assert (proposed(pasted), notice_text(pasted)) == ({}, "")
    assert (pasted.stack.services, pasted.stack.configs) == (first.stack.services, first.stack.configs)


def test_the_ownership_proposal_is_still_valid_in_a_clone_without_the_untracked_files(shop):
    commit(shop, {"d/code": "", "d/.env.example": ""})
    first = mounting(shop, "./d:/d", files={"d/.env": "", "d/dist/a": "", "d/app.db": SQLITE})

    fresh = mounting(clone(shop), "./d:/d", top=as_yaml(proposed(first)), deployed=deployed_by(first))

    assert (fresh.stack.services, packed(fresh)) == (first.stack.services, packed(first))
    assert "keeping 2 deployed files that this checkout lacks: .env, dist/a" in notice_text(fresh)
    assert "x-swarmlet.data" not in notice_text(fresh)


def test_a_deployed_file_that_the_clone_lacks_is_listed_as_data_only_by_a_pattern(shop):
    commit(shop, {"d/code": ""})
    first = mounting(shop, "./d:/d", files={"d/users": "ann"})
    fresh, deployed = clone(shop), deployed_by(first)

    assert "below x-swarmlet.data, as in ./d/users*" in notice_text(
        mounting(fresh, "./d:/d", deployed=deployed)
    )
    advised = mounting(fresh, "./d:/d", top="x-swarmlet: {data: [./d/users*]}", deployed=deployed)
    assert (packed(advised), notice_text(advised)) == (packed(first), "")
    with pytest.raises(ComposeError, match=r"has the deployed file users, .* write \./d/users\*"):
        mounting(fresh, "./d:/d", top="x-swarmlet: {data: [./d/users]}", deployed=deployed)


@pytest.mark.parametrize(
    ("target", "is_tracked", "lists"),
    [
        ("/site", False, {"files": ["./d/*"]}),
        ("/site", True, {"files": ["./d/*"]}),
        ("/data", True, {"data": ["./d/*"]}),
    ],
)
def test_new_local_files_in_a_data_folder_are_reported_until_they_are_sent(shop, target, is_tracked, lists):
    deployed = deployed_by(mounting(shop, f"./d:{target}"))
    (commit if is_tracked else write)(shop, {"d/index": "", "d/sub/a": "", "d/empty/": ""})

    late = mounting(shop, f"./d:{target}", deployed=deployed)
    pasted = mounting(shop, f"./d:{target}", top=as_yaml(lists), deployed=deployed)
    listed = mounting(shop, f"./d:{target}", top="x-swarmlet: {data: [./d]}", deployed=deployed)

    assert "./d: NOT sent, since the folder is a data volume: index, sub/." in notice_text(late)
    assert proposed(late) == lists
    assert (sent(pasted).keys(), folder_names(container_of(pasted))) == ({"index", "sub/a"}, ["shop_dir-d"])
    assert [(notice_text(each), proposed(each)) for each in (pasted, listed)] == [("", {})] * 2


def test_an_ownership_pattern_does_not_apply_to_a_mount_inside_its_folder(shop):
    translation = mounting(shop, ".:/app", "./db:/db", top="x-swarmlet: {files: [./*]}")

    assert folder_names(container_of(translation)) == [container_of(translation).mounts[0].source]
    assert proposed(translation) == {"data": ["./db"]}


def test_the_longest_ownership_pattern_wins_but_never_overrides_git(shop):
    commit(shop, {"d/storage/tracked": ""})
    files = {"d/storage/seed.db": SQLITE, "d/storage/other": "", "d/uploads/logo": "", "d/uploads/1": ""}
    top = "x-swarmlet: {data: [./d/storage/*], files: [./d/storage/*.db, ./d/uploads/logo*]}"

    translation = mounting(shop, "./d:/d", files=files, top=top)

    assert sent(translation).keys() == {"storage/tracked", "storage/seed.db", "uploads/logo"}
    assert "computer's data: uploads/." in notice_text(translation)


def test_a_pattern_outside_all_mounts_is_refused(shop):
    with pytest.raises(ComposeError, match=r"lists ./e/\*, which no service mounts"):
        mounting(shop, "./d:/d", top="x-swarmlet: {files: [./e/*]}")


@pytest.mark.parametrize(("key", "left", "is_said"), [("files", {"a"}, True), ("data", {"a", "b"}, False)])
def test_without_git_a_deleted_file_is_removed_only_if_it_is_listed_under_files(shop, key, left, is_said):
    deployed = deployed_by(mounting(shop, "./d:/d", files={"d/a": "", "d/b": ""}))
    (shop / "d/b").unlink()

    translation = mounting(shop, "./d:/d", top=f"x-swarmlet: {{{key}: [./d/*]}}", deployed=deployed)

    assert sent(translation).keys() == left
    assert bool(notice_text(translation)) == is_said


def test_a_deployed_marker_folder_is_kept_after_it_is_deleted_locally(shop):
    first = mounting(shop, "./d:/d", files={"d/config": "", "d/Sync/letter": "", "d/Sync/.stfolder/": ""})
    shutil.rmtree(shop / "d/Sync")

    assert packed(mounting(shop, "./d:/d", deployed=deployed_by(first))) == packed(first)


def test_an_omitted_secret_file_is_reported_until_it_is_listed(shop):
    commit(shop, {"d/code": ""})
    top = "secrets: {db: {file: d/db.txt}}\n"
    first = mounting(shop, "./d:/d", files={"d/db.txt": "hush"}, top=top)

    assert "./d: NOT sent, since they are secrets: db.txt" in notice_text(first)
    assert not notice_text(mounting(shop, "./d:/d", top=top + as_yaml(proposed(first))))


@pytest.mark.parametrize("mount", ["./d:/d", "./d:/d:ro", "./d/users:/users", "./d/users:/users:ro"])
class TestAnUntrackedFile:
    @pytest.fixture
    def first(self, shop, mount):
        commit(shop, {"d/code": "1"})
        aged(shop / "d/users", "deployed", days=5)
        return mounting(shop, mount)

    def users(self, translation, mount):
        return sent(translation)["users"] if mount.startswith("./d:") else packed(translation)

    def test_an_untracked_file_older_than_the_deployed_one_is_not_sent(self, shop, mount, first):
        aged(shop / "d/users", "older", days=7)

        translation = mounting(shop, mount, deployed=deployed_by(first))

        assert translation.stack.configs == first.stack.configs
        assert "NOT sent, since the deployed files are newer: users." in notice_text(translation)

    @pytest.mark.integration
    def test_a_newer_untracked_file_is_sent_and_named_despite_a_deployment_in_between(
        self, shop, mount, first
    ):
        aged(shop / "d/users", "deployed", days=0)
        between = mounting(shop, mount, files={"d/code": "2"}, deployed=deployed_by(first))
        aged(shop / "d/users", "newer", days=3)

        translation = mounting(shop, mount, deployed=deployed_by(between))

        assert self.users(translation, mount) == b"newer"
        assert "users" not in notice_text(between)
        assert "replacing files that git does not track: users." in notice_text(translation)

    @pytest.mark.integration
    def test_an_older_untracked_file_is_sent_if_it_is_listed_under_files(self, shop, mount, first):
        aged(shop / "d/users", "older", days=7)

        top = "x-swarmlet: {files: [./d/users*]}"
        translation = mounting(shop, mount, top=top, deployed=deployed_by(first))

        assert self.users(translation, mount) == b"older"
        assert "replacing deployed files by OLDER ones: users." in notice_text(translation)


@pytest.mark.parametrize(("days", "content"), [(0, b"mine"), (1, b"theirs")])
def test_a_touched_file_is_sent_although_the_other_computer_s_clock_was_ahead(
    shop, monkeypatch, days, content
):
    aged(shop / "d/users", "theirs", days=-2)
    with monkeypatch.context() as patch:
        patch.setattr(time, "time_ns", lambda now=time.time_ns(): now + DAY_NS)
        deployed = deployed_by(mounting(shop, "./d:/d"))
    aged(shop / "d/users", "mine", days)

    assert sent(mounting(shop, "./d:/d", deployed=deployed)) == {"users": content}


@pytest.mark.parametrize(("stored_ns", "content"), [(time.time_ns, b"deployed"), (lambda: 1, b"unpacked")])
def test_without_a_recorded_time_a_file_is_compared_with_when_its_config_was_stored(shop, stored_ns, content):
    aged(shop / "users", "unpacked", days=7)
    deployed = Deployed(single_files={"users": lambda: b"deployed"})

    translation = mounting(
        shop, "./users:/users", deployed=replace(deployed, stored_ns={"users": stored_ns()})
    )

    assert packed(translation) == content


def test_an_outdated_checkout_removes_nothing_that_newer_deployed_files_may_need(shop):
    first = mounting(shop, "./d:/d:ro", files={"d/index": "needs new.js", "d/new.js": ""})
    (shop / "d/new.js").unlink()
    aged(shop / "d/index", "older", days=1)

    assert packed(mounting(shop, "./d:/d:ro", deployed=deployed_by(first))) == packed(first)


def test_files_that_cannot_be_compared_any_more_are_named(shop):
    commit(shop, {"d/code": ""})

    translation = mounting(shop, "./d:/d", files={"d/users": ""}, deployed=deployed_folder())

    assert "so these may replace newer ones: users." in notice_text(translation)


def test_an_edit_without_git_in_a_read_only_folder_gets_no_notice(shop):
    deployed = deployed_by(mounting(shop, "./d:/d:ro", files={"d/a": "1"}))

    translation = mounting(shop, "./d:/d:ro", files={"d/a": "2"}, deployed=deployed)

    assert (notice_text(translation), translation.mounts[0].endswith(", replacing a")) == ("", True)


def test_a_long_file_list_is_shortened_to_the_enclosing_folders(shop):
    paths = [shop / "users", *(shop / f"dist/js/{number}" for number in range(60)), shop / "dist/index"]

    assert short_names(shop, paths) == "dist/index, dist/js/, users"


LISTS = {"files": ["./a/*"], "data": ["./b c"]}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("a: b # c", 'a: b # c\n\nx-swarmlet:\n  files:\n    - ./a/*\n  data:\n    - "./b c"\n'),
        (
            "x-swarmlet: # mine\n    data:\n    - ./x # why\n\n# of a\na: !reset\n",
            'x-swarmlet: # mine\n    data:\n    - ./x # why\n    - "./b c"\n    files:\n      - ./a/*\n\n'
            "# of a\na: !reset\n",
        ),
        (
            "x-swarmlet:\n  files: [./x,]\t# c\n  data:\n",
            'x-swarmlet:\n  files: [./x, "./a/*",]\t# c\n  data:\n    - "./b c"\n',
        ),
        ("x-swarmlet: {data: []}\n", 'x-swarmlet: {"files": ["./a/*"], data: ["./b c"]}\n'),
        ('{"a": "é"}', '{"x-swarmlet": {"data": ["./b c"], "files": ["./a/*"]}, "a": "é"}'),
        (
            "a: b\n---\nc: d\n",
            'a: b\n\nx-swarmlet:\n  files:\n    - ./a/*\n  data:\n    - "./b c"\n---\nc: d\n',
        ),
    ],
)
@pytest.mark.parametrize(
    ("mark", "encoding", "end"),
    [(b"", "utf-8", "\n"), (codecs.BOM_UTF8, "utf-8", "\r\n"), (codecs.BOM_UTF16_LE, "utf-16-le", "\r\n")],
)
def test_adding_ownership_lines_preserves_the_rest_of_the_compose_file(before, after, mark, encoding, end):
    def saved(text):
        return mark + f"# 🐝 top\n{text}".replace("\n", end).encode(encoding)

    assert amended(saved(before), LISTS) == saved(after)


@pytest.mark.parametrize("text", ["x-all: &all [./x]\nx-swarmlet: {files: *all}\n", "a: |\n  no line end"])
def test_ownership_lines_are_not_added_if_another_value_would_change(text):
    assert yaml.safe_load(text)
    assert amended(text.encode(), LISTS) is None


def test_tracked_code_is_sent_although_redis_was_once_started_in_its_folder(tmp_path):
    commit(tmp_path / "shop", {".gitignore": "*.rdb\n", "backend/main.py": "code"})

    translation = mounting(tmp_path / "shop", "./backend:/app", files={"backend/dump.rdb": "REDIS"})

    assert set(sent(translation)) == {"main.py"}


def test_files_and_folders_that_are_only_named_like_sqlite_journals_are_sent(tmp_path):
    names = {"restore", "restore-wal", "theme/style.css", "theme-journal/style.css"}
    commit(tmp_path / "shop", {f"d/{name}": "content" for name in names})

    assert set(sent(mounting(tmp_path / "shop", "./d:/d"))) == names


@pytest.mark.parametrize(
    "mount", ["./init:/init", "./init:/init:ro", "./init/a.sql:/a:ro", "./init/b.sh:/b:ro"]
)
def test_the_same_commit_with_another_umask_changes_nothing(tmp_path, umask, mount):
    shop = tmp_path / "shop"
    commit(shop, {"init/a.sql": "create table", "init/b.sh": "true"})
    (shop / "init/b.sh").chmod(0o755)
    first = mounting(shop, mount)
    umask(0o002)
    for path in (shop / "init", *(shop / "init").iterdir()):
        path.chmod(path.stat().st_mode ^ 0o020)

    again = mounting(shop, mount, deployed=deployed_by(first))

    assert (again.stack.services, packed(again)) == (first.stack.services, packed(first))


def test_a_volume_keeps_the_owner_that_a_colleague_has_deployed(tmp_path):
    first = mounting(tmp_path / "shop", "./init:/init", files={"init/a.sql": "create table"})
    (deployed,) = container_of(first).configs
    deployed.file.uid, deployed.file.gid = "501", "20"

    again = mounting(tmp_path / "shop", "./init:/init", deployed=deployed_by(first))

    assert again.stack.services == first.stack.services


@pytest.mark.parametrize(("mask", "before", "after"), [(0o022, 0o644, 0o664), (0o002, 0o664, 0o644)])
def test_a_permission_change_that_is_not_due_to_the_umask_is_deployed(shop, umask, mask, before, after):
    umask(mask)
    commit(shop, {"init/a.sql": "create table"})
    (shop / "init/a.sql").chmod(before)
    first = mounting(shop, "./init:/init")
    (shop / "init/a.sql").chmod(after)

    assert packed(mounting(shop, "./init:/init", deployed=deployed_by(first))) != packed(first)


@pytest.mark.parametrize("is_inherited", [False, True])
def test_a_volume_gets_the_group_of_its_source_folder(shop, monkeypatch, is_inherited):
    first = mounting(shop, "./init:/init", files={"init/a.sql": "create table"})
    container_of(first).configs[0].file.gid = "20"
    gid = (shop / "init").stat().st_gid
    monkeypatch.setattr(os, "getegid", lambda: gid + 1)
    if is_inherited:
        shop.chmod(0o2755)

    again = mounting(shop, "./init:/init", deployed=deployed_by(first))

    assert container_of(again).configs[0].file.gid == ("20" if is_inherited else str(gid))
