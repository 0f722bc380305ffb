"""What tasks write into a project's mounted folders survives, on hosts with engines.

The application takes uploads through HTTP, and each test counts those that are served after every step.
"""

import os
import re
import shutil
from contextlib import suppress

import pytest

from tests.network.compose.folder_lab import (
    QUICK,
    SHOP,
    check_that_uploads_survive,
    lab,
    old_lab,
    other,
    project,
    up_with_old_client,
    upgrade,
)
from tests.network.lab_projects import Project
from tests.unit.compose.up.temporary_projects import commit, git

__all__ = ["lab", "old_lab", "project"]


pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

WITHOUT_FOLDERS = "0de3fd11"
"""The last release in which each task had its own copy of a writable folder."""
WITHOUT_GIT = "216062fb"
"""The last release that did not ask git, and in which each task had its own copy of a writable file."""
WITHOUT_OWNERS = "260df056"
"""The last release that did not ask who owns a file, and recorded no times."""


class TestOnTwoHosts:
    def test_uploads_survive_code_changes_a_rollback_another_checkout_a_move_and_a_restore(
        self, lab, project, tmp_path
    ):
        check_that_uploads_survive(lab, project, tmp_path)

    def test_up_from_a_fresh_clone_removes_only_files_deleted_in_git(self, project, tmp_path):
        text = QUICK + 'services: {web: {<<: *quick, volumes: [".:/app"]}}'
        files = {
            ".gitignore": "pics\ndist\nuploads\n*.db",
            "old": "",
            "older": "",
            "pics/1": "",
            "dist/js": "",
        }
        local = {"uploads/test": "", "app.db": b"SQLite format 3\0"}
        blog = project("blog", {"compose.yaml": text, **files, **local})
        commit(blog.folder)
        listing = "cd /app; busybox find * -type f | busybox sort"
        assert "this computer's data: app.db, uploads/" in blog.up()
        clone = tmp_path / "clone/blog"
        git(tmp_path, "clone", blog.folder, clone)

        git(clone, "rm", "older")
        said = blog.up(folder=clone)
        assert "removing 1 deployed file that this checkout lacks: older" in said
        assert blog.inside("web", listing).split() == ["compose.yaml", "dist/js", "old", "pics/1"]
        assert blog.claims() == {}

        blog.down()
        git(clone, "rm", "old")
        assert "keeping 2 deployed files that this checkout lacks: dist/js, pics/1" in blog.up(folder=clone)
        assert blog.inside("web", listing).split() == ["compose.yaml", "dist/js", "pics/1"]

    def test_new_files_in_a_data_folder_are_reported_and_sent_only_once_listed(self, lab, project):
        text = (
            QUICK
            + 'services: {web: {<<: *quick, volumes: ["./dist:/site", "./conf:/conf", "./late:/late"]}}\n'
        )
        late = project("late", {"compose.yaml": text})
        late.up()
        late.inside("web", "echo task >/conf/saved; echo task >/late/saved")
        said = late.up({"dist/index": "built", "conf/a": "mine", "conf/saved": "mine"})
        assert "./dist: NOT sent, since the folder is a data volume: index" in said

        def is_refused():
            (late.folder / "compose.yaml").write_text(text + "x-swarmlet: {files: [./late]}")
            with suppress(AssertionError):
                return "--allow-data-loss" in late.up(flags=["--dry-run"], fails=True)

        lab.until(is_refused, "the report of the write")
        lists = "x-swarmlet: {files: [./dist, ./conf/*], data: [./late]}"
        assert "changes ./conf/saved, which a task" in late.up({"compose.yaml": text + lists}, fails=True)
        said = late.up({"conf/saved": "task\n"})

        assert late.inside("web", "cat /site/index /conf/a /conf/saved") == "builtminetask"
        assert "does not say who owns" not in said

    def test_an_older_checkout_replaces_no_newer_file_and_rollback_names_restored_ones(
        self, lab, project, tmp_path
    ):
        text = QUICK + 'services: {web: {<<: *quick, volumes: ["./config:/config"]}}'
        files = {".gitignore": "users", "config/users": "ann bob", "config/old": "", "config/a": "1"}
        team = project("team", {"compose.yaml": text, **files})
        commit(team.folder)
        team.up()
        team.inside("web", "busybox rm /config/old")
        other = tmp_path / "other/team"
        git(tmp_path, "clone", team.folder, other)
        git(other, "rm", "config/old")
        (other / "config/users").write_text("ann")
        os.utime(other / "config/users", (1, 1))
        held_back = "./config: NOT sent, since the deployed files are newer: users"

        assert held_back in team.up(folder=other)
        said = lab.swarmlet("compose", "-p", "team", "rollback", errors=True)
        assert "./config: the rollback brings back old, even if" in said
        team.down()
        assert held_back in team.up(folder=other)

        assert team.inside("web", "cat /config/users") == "ann bob"

    def test_a_task_written_file_is_kept_and_services_with_unwritten_files_spread_and_fail_over(
        self, lab, project
    ):
        text = """
services:
  app: {<<: *quick, user: "7:8", volumes: ["./config.json:/app/config.json", "./code:/code:ro"]}
  proxy: {<<: *quick, volumes: ["./nginx.conf:/nginx.conf"], deploy: {replicas: 2}}
"""
        files = {"compose.yaml": QUICK + text, "config.json": "5", "code": "1", "nginx.conf": "a"}
        saver = project("saver", files)
        assert "WARNING" not in saver.up()
        assert saver.nodes("proxy") == ["manager1", "worker1"]
        saver.up({"config.json": "6", "nginx.conf": "b"})
        assert saver.inside("proxy.2", "cat /nginx.conf") == "b"
        assert saver.inside("app", "cat /app/config.json; echo 7 >/app/config.json") == "6"

        saver.up({"code": "2"})
        lab.swarmlet("service", "restart", "saver_app")
        lab.swarmlet("service", "rollback", "saver_app")
        assert saver.inside("app", "cat /app/config.json") == "7"
        (home,) = saver.nodes("app")
        assert saver.claims() == {"saver_dir-config.json": home}
        if home == "manager1":
            lab.swarmlet("volume", "move", "saver_dir-config.json", "worker1", timeout=240)
            lab.swarmlet("volume", "rm", "--node", "manager1", "saver_dir-config.json")

        lab.lab("kill", "worker1")
        lab.until(lambda: saver.nodes("proxy") == ["manager1"] * 2, "both proxies", timeout=120)
        assert "manager1" not in saver.nodes("app")
        lab.recover_nodes()
        lab.until(lambda: saver.nodes("app") == ["worker1"], "the task is back", timeout=120)
        lab.swarmlet("volume", "move", "saver_dir-config.json", "manager1", timeout=240)

        assert "cp /dev/null /app/config.json" in saver.up({"config.json": "8"}, fails=True)
        assert saver.inside("app", "cat /app/config.json; busybox cp /dev/null /app/config.json") == "7"
        saver.up()
        assert saver.inside("app", "cat /app/config.json") == "8"

        lab.swarmlet("compose", "-p", "saver", "cp", str(saver.folder / "code"), "app:/app/config.json")
        assert saver.inside("app", "cat /app/config.json") == "2"

    def test_a_service_that_never_wrote_its_folder_fails_over_and_one_that_wrote_waits(self, lab, project):
        text = QUICK + 'services: {web: {<<: *quick, volumes: [".:/app"]}}'
        code = project("code", {"compose.yaml": text, "main.py": "1"})
        code.up()
        code.inside(
            "web", "cd /app; busybox mkdir __pycache__; echo >__pycache__/main.pyc; busybox chown -R 7 ."
        )

        for node in ("worker1", "manager1"):
            lab.swarmlet("node", "update", "--availability", "drain", node)
            lab.until(lambda node=node: code.nodes("web") == [other(node)], f"the task leaves {node}")
            lab.swarmlet("node", "update", "--availability", "active", node)
        lab.lab("kill", "worker1")
        lab.until(lambda: code.nodes("web") == ["manager1"], "the task on the other host", timeout=120)
        lab.recover_nodes()

        assert code.inside("web", "cat /app/main.py; echo row >/app/rows") == "1"
        lab.until(code.claims, "a claim")
        lab.swarmlet("node", "update", "--availability", "drain", "manager1")
        waiting = "waits for manager1, which has its volume"
        lab.until(
            lambda: waiting in lab.swarmlet("service", "ps", "--no-trunc", "code_web"), "a task that waits"
        )
        lab.swarmlet("node", "update", "--availability", "active", "manager1")
        lab.until(lambda: code.nodes("web") == ["manager1"], "the task is back")
        assert code.inside("web", "cat /app/rows") == "row"

    def test_replicas_stay_spread_for_logs_and_join_the_first_that_writes_data(self, lab, project):
        deploy = "deploy: {replicas: 3, update_config: {monitor: 500ms, order: start-first}}"
        text = QUICK + f'services: {{web: {{<<: *quick, volumes: [".:/app"], {deploy}}}}}'
        many = project("many", {"compose.yaml": text, "main.py": "1"})
        many.up()
        before = many.nodes("web")
        for slot in "123":
            many.inside(
                f"web.{slot}", "cd /app; busybox mkdir -p cache; echo >cache/a; echo >a.log; echo >a.pid"
            )

        many.up({"main.py": "2"})
        assert many.nodes("web") == before
        assert len(set(before)) == 2
        assert many.claims() == {}

        many.inside("web.1", "echo row >/app/rows")
        (home,) = lab.until(many.claims, "a claim").values()
        lab.until(lambda: many.nodes("web") == [home] * 3, "all replicas on one node")
        many.up()
        assert [many.inside(f"web.{slot}", "cat /app/rows") for slot in "123"] == ["row"] * 3

    def test_a_folder_that_two_have_written_fails_until_a_copy_is_chosen(self, lab, project):
        text = QUICK + 'services: {web: {<<: *quick, volumes: ["./media:/media"], deploy: {mode: global}}}'
        split = project("split", {"compose.yaml": text, "media/default.png": ""})
        split.up()
        for task in lab.tasks("split_web"):
            lab.swarmlet("service", "exec", task["ID"], "sh", "-c", f"echo >/media/{task['Node']}")

        assert "pin_volumes to false" in split.up(fails=True)
        both = "has data on each of manager1, worker1"
        lab.until(lambda: both in lab.swarmlet("status", fails=True), "the reports of both nodes")
        split.down()
        replicated = text.replace("mode: global", "replicas: 2")
        assert "volume claim split_dir-media manager1" in split.up({"compose.yaml": replicated}, fails=True)
        lab.swarmlet("volume", "claim", "split_dir-media", "manager1")
        split.up()

        assert split.nodes("web") == ["manager1"] * 2
        assert split.inside("web.2", "busybox ls /media").split() == ["default.png", "manager1"]
        listing = "docker run --rm --network none -v split_dir-media:/m --entrypoint busybox base:1 ls /m"
        kept = lab.lab("exec", "worker1", "--", *listing.split())
        assert "worker1" in kept

    @pytest.mark.parametrize("home", ["manager1", "worker1"])
    def test_tasks_go_where_an_absolute_path_has_files(self, lab, project, home):
        path = f"/srv/on-{home}"
        lab.lab(
            "exec",
            home,
            "--",
            "sh",
            "-c",
            f"mkdir -p {path}/www {path}/db; touch {path}/www/a {path}/db/a",
        )
        lab.lab("exec", other(home), "--", "mkdir", "-p", f"{path}/www")
        text = f"""
services:
  web: {{<<: *quick, volumes: ["{path}/www:/www:ro"], deploy: {{replicas: 2}}}}
  db: {{<<: *quick, volumes: ["{path}/db:/db", "spool:/spool"]}}
  mailer: {{<<: *quick, volumes: ["spool:/spool"]}}
  new: {{<<: *quick, volumes: ["{path}/new:/new:ro"], deploy: {{replicas: 2}}}}
volumes: {{spool: }}
"""
        site = project(f"paths{home}", {"compose.yaml": QUICK + text})

        site.up()

        assert site.nodes("web") + site.nodes("db") == [home] * 3
        assert site.nodes("new") == ["manager1", "worker1"]

    def test_a_rollback_fails_if_a_task_s_version_of_a_file_stays(self, lab, project):
        text = QUICK + 'services: {web: {<<: *quick, volumes: ["./etc:/conf"]}}'
        conf = project("conf", {"compose.yaml": text, "etc/app.conf": "1"})
        conf.up()
        conf.up({"etc/app.conf": "2"})
        conf.inside("web", "echo task >/conf/app.conf")

        said = lab.swarmlet("compose", "-p", "conf", "rollback", errors=True, fails=True)
        conf.inside("web", "busybox rm /conf/app.conf")
        lab.swarmlet("service", "restart", "conf_web")

        assert "a task has written there too: app.conf" in said
        assert conf.inside("web", "cat /conf/app.conf") == "1"

    def test_the_old_task_gets_its_files_back_when_a_start_first_update_fails(self, lab, project):
        update = "{order: start-first, failure_action: rollback, monitor: 2s}"
        web = f'command: sh /app/run, volumes: ["./app:/app"], deploy: {{update_config: {update}}}'
        good = "exec busybox sleep 3600"
        site = project(
            "gate", {"compose.yaml": QUICK + f"services: {{web: {{<<: *quick, {web}}}}}", "app/run": good}
        )
        site.up()
        (before,) = lab.tasks("gate_web")

        site.up({"app/run": "exit 1"}, fails=True)

        lab.until(
            lambda: [task["ID"] for task in lab.tasks("gate_web")] == [before["ID"]], "the old task alone"
        )
        lab.until(lambda: site.inside("web", "cat /app/run") == good, "the old files")

    def test_mounted_files_and_an_empty_data_folder_belong_to_the_user_of_the_service(self, project):
        text = """
services:
  app: {<<: *quick, user: "1000:1001", volumes: ["./key:/key:ro", "./data:/data", "./app.ini:/app.ini"]}
  named: {<<: *quick, user: web, volumes: ["./empty:/empty", "./media:/media"]}
"""
        files = {"key": "private", "app.ini": "a", "data/.gitkeep": "", "media/a": ""}
        owned = project("owned", {"compose.yaml": QUICK + text, **files})
        (owned.folder / "key").chmod(0o600)

        owned.up()

        script = "cat /key; echo b >>/app.ini && >/data/x && busybox stat -c ' %a %u:%g' /key /data"
        assert owned.inside("app", script).split() == ["private", "600", "1000:1001", "755", "1000:1001"]
        assert owned.inside("named", "busybox stat -c %u:%g /empty /media").split() == ["100:101"] * 2
        assert "owned_dir-data" in owned.claims()

    def test_a_new_image_s_libraries_are_not_hidden_but_an_empty_volume_is_passed_on(self, lab, project):
        volumes = [".:/app", "/app/node_modules", "/app/stored"]
        node = project("node", {"node_modules/library": "laptop"})
        for version in ("1", "2"):
            script = f"busybox mkdir -p /app/node_modules; echo {version} >/app/node_modules/library"
            build = f"docker run --network none --name b{version} --entrypoint sh base:1 -c '{script}'"
            for host in ("manager1", "worker1"):
                lab.lab("exec", host, "--", "sh", "-c", f"{build} && docker commit b{version} app:{version}")
            web = f"image: 'app:{version}', entrypoint: [busybox], command: sleep 3600, volumes: {volumes}"

            node.up(
                {"compose.yaml": QUICK + f"services: {{web: {{<<: *quick, {web}}}}}", "code": f"{version} "}
            )

            assert node.inside("web", "cat /app/code /app/node_modules/library") == f"{version} {version}"
            stored = node.inside("web", f"echo {version} >>/app/stored/rows; cat /app/stored/rows")
        assert stored.split() == ["1", "2"]

    def test_writes_over_an_image_s_files_are_passed_on_until_the_image_changes(self, lab, project):
        script = "busybox mkdir -p /app/media /app/vendor; >/app/media/default; >/app/vendor/library"
        for version in ("1", "2"):
            build = f"docker run --network none --name s{version} --entrypoint sh base:1 -c '{script}'"
            for host in ("manager1", "worker1"):
                lab.lab("exec", host, "--", "sh", "-c", f"{build} && docker commit s{version} seed:{version}")

        def files(version, code):
            volumes = [".:/app", "/app/media", "/app/vendor"]
            web = f"image: 'seed:{version}', entrypoint: [busybox], command: sleep 3600, volumes: {volumes}"
            return {"compose.yaml": QUICK + f"services: {{web: {{<<: *quick, {web}}}}}", "code": code}

        seeded = project("seeded", {})
        seeded.up(files(1, "a"))
        seeded.inside("web", ">/app/vendor/cache")
        seeded.up(files(2, "a"))
        seeded.inside("web", "echo upload >/app/media/new")
        lab.swarmlet("service", "restart", "seeded_web")
        seeded.up(files(2, "b"))
        assert seeded.inside("web", "cat /app/media/new") == "upload"

        assert "would get an empty volume at /app/media" in seeded.up(files(1, "b"), fails=True)
        seeded.up(flags=["--allow-data-loss"])
        assert seeded.inside("web", "busybox ls /app/media") == "default"


@pytest.mark.parametrize("old_lab", [WITHOUT_OWNERS], indirect=True)
def test_a_non_interactive_up_keeps_tasks_and_data_of_projects_without_ownership_lists(old_lab, tmp_path):
    volumes = [
        "./site:/site",
        "./data:/data",
        "./dist:/dist:ro",
        "./key:/key:ro",
        "./ini:/ini",
        "./copy:/copy",
    ]
    text = QUICK + f"services: {{web: {{<<: *quick, volumes: {volumes}, x-swarmlet: {{files: [./copy]}}}}}}\n"
    names = ("site/code", "site/users", "site/uploads/local", "dist/js", "key", "ini", "copy/a")
    files = {"compose.yaml": text, ".gitignore": "users\nuploads\ndist\nkey", **dict.fromkeys(names, "1")}
    both = [Project(old_lab, tmp_path / name, files) for name in ("tracked", "plain")]
    commit(both[0].folder)
    stale = shutil.copytree(both[0].folder, tmp_path / "stale/tracked")
    (stale / "site/users").write_text("0")
    for each in both:
        up_with_old_client(each)
        each.inside("web", "echo 2 >/data/row; echo 3 >/site/saved; echo 4 >/ini")

    def tasks():
        return [task["ID"] for each in both for task in old_lab.tasks(f"{each.folder.name}_web")]

    before = tasks()
    upgrade(old_lab)
    assert "NOT sent, since the deployed files are newer: users" in both[0].up(folder=stale)
    for each in both:
        lines = re.search(r"^x-swarmlet:\n( .*\n)+", each.up(), re.MULTILINE)[0]
        assert "does not say who owns" not in each.up({"compose.yaml": text + lines})
        found = each.inside("web", "cat /site/users /data/row /site/saved /ini")
        assert found.split() == ["12", "3", "4"]
    assert tasks() == before


@pytest.mark.parametrize("old_lab", [WITHOUT_GIT], indirect=True)
def test_an_upgraded_project_keeps_its_saved_file_and_its_untracked_uploads(old_lab, tmp_path):
    text = QUICK + 'services: {web: {<<: *quick, volumes: ["./site:/site", "./config:/config"]}}'
    files = {"site/a": "", "site/b": "", "site/c": "", "site/uploads/1": "", ".gitignore": "uploads"}
    notes = Project(old_lab, tmp_path / "notes", {"compose.yaml": text, "config": "5", **files})
    commit(notes.folder)
    up_with_old_client(notes)
    shutil.rmtree(notes.folder / "site/uploads")
    git(notes.folder, "rm", "site/c")
    notes.inside("web", "echo 7 >/config")

    upgrade(old_lab)
    git(notes.folder, "rm", "site/b")
    notes.up()

    found = notes.inside("web", "cat /config; busybox find /site/* -type f")
    assert found.split() == ["7", "/site/a", "/site/uploads/1"]


@pytest.mark.parametrize("old_lab", [WITHOUT_FOLDERS], indirect=True)
def test_an_upgraded_project_keeps_what_its_tasks_wrote_before_the_upgrade(old_lab, tmp_path):
    lab = old_lab
    shop = Project(lab, tmp_path / "shop", SHOP)
    assert "What a task writes there is lost" in up_with_old_client(shop)
    shop.upload()
    assert shop.get("/uploads/upload0") == "upload0"

    upgrade(lab)
    shop.upload()

    shop.up({"site/theme": "2"})
    shop.check("2")
    shop.up({"site/theme": "3"})
    shop.check("3")
    assert not list(lab.directory.glob("**/kept/**/upload*"))


@pytest.mark.parametrize("old_lab", ["ccddd9da"], ids=["0.11"], indirect=True)
def test_an_upgrade_moves_no_replica_and_names_the_folders_that_are_split(old_lab, tmp_path):
    names = ("one", "both", "logs")
    services = (
        f'  {name}: {{<<: *quick, volumes: ["./{name}x:/app"], deploy: {{replicas: 2}}}}\n' for name in names
    )
    files = {
        "compose.yaml": QUICK + "services:\n" + "".join(services),
        **{f"{name}x/a": "" for name in names},
    }
    shop = Project(old_lab, tmp_path / "shop", files)
    up_with_old_client(shop)
    for replica, file in (
        ("one.1", "row"),
        ("both.1", "1"),
        ("both.2", "2"),
        ("logs.1", "a.log"),
        ("logs.2", "a.log"),
    ):
        shop.inside(replica, f"echo >/app/{file}")

    def tasks():
        return {task["ID"] for name in names for task in old_lab.tasks(f"shop_{name}")}

    before = tasks()
    upgrade(old_lab)
    said = shop.up(fails=True)

    assert tasks() == before
    assert re.findall(r"\./(\w+)x is split", said) == ["both", "one"]
    status = old_lab.swarmlet("status", fails=True)
    assert [name for name in names if f"volume claim shop_dir-{name}x" in status] == ["one", "both"]
    for command in re.findall(r'"swarmlet (volume claim [^"]+)', said):
        old_lab.swarmlet(*command.split())
    shop.up()
    old_lab.until(lambda: [len(set(shop.nodes(name))) for name in names] == [1, 1, 2], "the replicas join")
