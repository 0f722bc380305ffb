"""The commands of `compose` beside `up`, while the project's files differ from what is deployed."""

import asyncio
import math
import os
import re
import shutil
from unittest import mock

import yaml

from swarmlet.api import pb
from swarmlet.cli.wait import published_ports
from swarmlet.compose.up.swarm import deployed
from tests.sim.harness.operators.web_operator import OneShotEngine, web_project
from tests.sim.harness.story import story
from tests.sim.harness.world.cluster_hosts import EPOCH
from tests.simulated import Behaviour
from tests.unit.compose.up.temporary_projects import commit, git

RUN = ("run", "--rm", "--interactive=false", "--pull=never")


def edit(shop, **changes):
    """Changes services in the file, and deploys nothing."""
    content = yaml.safe_load((shop._directory / "compose.yaml").read_text())
    for key, settings in changes.items():
        content["services"].setdefault(key, {}).update(settings)
    shop.write(**{"compose.yaml": yaml.safe_dump(content)})


def last_one_off(shop):
    known = (task for host in shop.world.hosts.values() for task in host.engine.known.values())
    return max((task for task in known if task.one_off), key=lambda task: task.created_at.ToNanoseconds())


@story(web_project)
async def test_restart_and_start_deploy_edited_files_and_rollback_undoes_that(shop):
    assert "compose up" not in await shop.compose("restart", "web")

    shop.write(password="two", **{"web.conf": "two"})
    assert "web: bringing password, web.conf." in await shop.compose("restart", "web")
    assert (shop.files_of_web(), shop.started) == ((b"two", b"two"), ["web", "web"])

    await shop.compose("stop")
    shop.write(**{"web.conf": "three"})
    await shop.compose("start")
    assert shop.files_of_web() == (b"two", b"three")
    assert "update service shop_web" not in await shop.up("--dry-run")

    await shop.compose("rollback")
    assert shop.files_of_web() == (b"two", b"two")


@story(web_project)
async def test_restart_start_and_exec_report_service_edits_without_deploying_them(shop):
    shop.write(**{"web.conf": "two"})
    edit(shop, web={"image": "ok:2", "environment": {"A": "b"}})
    line = '(web: image, mounted files, variables) in web.conf: "swarmlet compose up" brings them'

    assert line in await shop.compose("restart")
    assert (shop.images(), shop.files_of_web()) == ("ok:1 ok:1 ok:1", (b"one", b"one"))
    assert line in await shop.compose("start")
    assert line in await shop.compose("exec", "--detach", "web", "true")
    assert "differ" not in await shop.compose("exec", "--detach", "db", "true")


@story(web_project)
async def test_restart_run_and_down_work_without_variables_or_a_compose_file(shop):
    edit(shop, web={"image": "ok:${TAG:?}"})
    assert "Using what is deployed" in await shop.compose("restart", "web")
    assert "NOT as the files have it" in await shop.compose(*RUN[:3], "web", "1")

    (shop._directory / "compose.yaml").unlink()
    assert "deployed" not in await shop.compose("restart", "web")
    assert await shop.compose(*RUN[:3], "web", "1") == ""
    await shop.compose("down")
    assert not shop.images()


@story(web_project)
async def test_run_keeps_the_deployed_values_of_variables_that_are_not_set(shop):
    shop.services["web"]["environment"] = {"URL": "db://me:${SHOP_PASSWORD}@db"}
    shop.write(**{".env": "SHOP_PASSWORD=hush"})
    await shop.up()
    shop.write(**{".env": ""})

    assert "not set here: SHOP_PASSWORD" in await shop.compose(*RUN[:3], "web", "1")
    assert last_one_off(shop).spec.container_spec.env == ["URL=db://me:hush@db"]
    assert "brings them" not in await shop.compose("restart", "web")

    shop.services["web"]["environment"] = ["SHOP_PASSWORD"]
    shop.write(**{".env": "SHOP_PASSWORD=hush"})
    await shop.up()
    shop.write(**{".env": ""})
    await shop.compose(*RUN[:3], "web", "1")
    assert last_one_off(shop).spec.container_spec.env == ["SHOP_PASSWORD=hush"]


@story(web_project)
async def test_run_uses_undeployed_edits_and_changes_no_service(shop):
    before = {service.id: service.spec_version.index for service in shop._view.services}
    shop.write(**{"web.conf": "two"})
    edit(shop, web={"image": "ok:2", "environment": {"A": "b"}})

    await shop.compose(*RUN, "web", "1")

    container = last_one_off(shop).spec.container_spec
    assert (container.image, container.env) == ("ok:2", ["A=b"])
    assert shop._view.configs.get(container.configs[0].config_id).spec.data == b"two"
    assert {service.id: service.spec_version.index for service in shop._view.services} == before
    assert shop.files_of_web() == (b"one", b"one")
    await shop.up()
    assert shop.files_of_web() == (b"one", b"two")


@story(web_project)
async def test_run_starts_the_dependencies_of_a_service_that_is_not_deployed(shop):
    edit(
        shop, tool={"image": "once:1", "profiles": ["tools"], "depends_on": ["db"], "volumes": ["data:/data"]}
    )
    await shop.compose("down")

    await shop.compose(*RUN, "--no-deps", "tool")
    assert shop.started == ["tool"]
    await shop.compose(*RUN, "tool")
    assert shop.started == ["db", "tool"]
    await shop.compose("stop")
    await shop.compose(*RUN, "tool")
    assert shop.started == ["db", "tool"]

    await shop.compose("down")
    assert "a second server beside shop_db" in await shop.compose(*RUN, "tool", "postgres")
    assert last_one_off(shop).spec.container_spec.mounts[0].read_only
    assert last_one_off(shop).node_id == shop.tasks("db")[0].node_id
    assert [service.spec.name for service in shop._view.services] == ["shop_db"]
    assert await shop.world.until(lambda: not any(task.one_off for task in shop._view.tasks), 30)


@story(web_project)
async def test_down_stops_a_service_before_its_dependencies(shop):
    await shop.up(web="stubborn:1")
    (db,) = shop.tasks("db")
    webs, left = shop.tasks("web"), []
    note = shop.world.invariants.task_stopping

    def task_stopping(host, task_id):
        if task_id == db.id:
            left.extend(t.id for t in webs if t.id in shop.world.hosts[t.node_id].engine.running_task_ids())
        note(host, task_id)

    shop.world.invariants.task_stopping = task_stopping
    await shop.compose("down")

    assert (shop.stopped, left) == (["web", "web", "db"], [])


@story(web_project)
async def test_down_of_a_service_also_removes_its_dependents(shop):
    await shop.up(cache="ok:1")

    assert "which kills shop_db after 10s" in await shop.compose("down", "-t", "60", "db", status=1)
    await shop.compose("down", "-t", "10", "migrate")

    assert sorted(service.spec.name for service in shop._view.services) == ["shop_cache", "shop_db"]


@story(web_project)
async def test_a_service_that_runs_to_completion_does_not_inherit_a_health_check(shop):
    await shop.up("migrate")

    checks = [shop.spec(key).task_template.container_spec.healthcheck.test for key in ("migrate", "web")]
    assert (checks, shop.started) == ([["NONE"], []], [])


@story(web_project)
async def test_rollback_refuses_to_go_back_to_a_removed_service(shop):
    shop.services["web"]["environment"] = {"QUEUE": "redis://redis:6379"}
    await shop.up(redis="ok:1")
    del shop.services["redis"]
    shop.services["web"]["environment"] = {"QUEUE": "redis://cache:6379"}
    await shop.up("--remove-orphans", cache="ok:1")

    refusal = await shop.compose("rollback", status=1)

    assert "shop_web would need shop_redis, which was removed" in refusal
    assert not shop.started
    await shop.run(*refusal.split('"')[-2].split()[1:])
    assert shop.spec("web").task_template.container_spec.env == ["QUEUE=redis://redis:6379"]


@story(web_project)
async def test_restart_does_not_deploy_the_files_of_a_release_that_was_rolled_back(shop):
    commit(shop._directory, {"web.conf": "broken"})
    await shop.up()
    os.utime(shop._directory / "web.conf", (EPOCH.timestamp(),) * 2)
    await shop.compose("rollback")

    assert "not edited since the last deployment or rollback" in await shop.compose("restart", "web")
    assert shop.files_of_web() == (b"one", b"one")

    shop.write(**{"web.conf": "mended"})
    await shop.compose("restart", "web")
    assert shop.files_of_web() == (b"one", b"mended")


@story(web_project)
async def test_restart_does_not_deploy_edited_files_if_another_file_is_outdated(shop):
    (shop._directory / "site").mkdir()
    commit(shop._directory, {"site/a": "colleague's", "site/b": "one"})
    shop.services["web"]["volumes"].append("./site:/site:ro")
    await shop.up()
    shop.write(**{"site/a": "not pulled", "site/b": "two"})
    os.utime(shop._directory / "site/a", (EPOCH.timestamp(),) * 2)

    assert "not edited since" in await shop.compose("restart", "web")

    shop.write(**{"site/a": "colleague's"})
    os.utime(shop._directory / "site/a", (EPOCH.timestamp(),) * 2)
    assert "web: bringing site/b." in await shop.compose("restart", "web")


@story(web_project)
async def test_up_does_not_blank_deployed_values_for_variables_that_are_not_set(shop):
    shop.services["web"]["environment"] = {"A": "db://${PASS_A}@db", "B": "${NEVER_SET}", "C": "10"}
    shop.services["db"]["command"] = "--password ${PASS_B}"
    shop.write(**{".env": "PASS_A=hush\nPASS_B=hush"})
    await shop.up()
    shop.services["web"]["environment"]["C"] = "1"
    await shop.up()
    (shop._directory / ".env").unlink()

    refusal = await shop.up(status=1)

    assert "the deployed services have values for PASS_A, PASS_B," in refusal
    assert ("hush" in refusal, shop.started) == (False, [])
    shop.write(**{".env": "PASS_A=\nPASS_B=hush"})
    await shop.up()
    assert "A=db://@db" in shop.spec("web").task_template.container_spec.env


@story(web_project)
async def test_an_unset_variable_is_noticed_wherever_it_is_used(shop):
    web = {
        "image": "ok:1",
        "user": "${A}",
        "labels": {"key": "${B:+yes}${C}"},
        "configs": ["settings"],
        "env_file": "web.env",
        "hostname": "${E:-web}",
    }
    db = {"image": "ok:1", "volumes": ["data:/data"], "environment": ["F", "NEVER_SET"]}
    content = {
        "services": {"web": web, "db": db},
        "configs": {"settings": {"content": "password=${D}"}},
        "volumes": {"data": {}},
        "x-unused": "${G}",
    }
    values = "".join(f"{name}=1\n" for name in "ABCDEFGH")
    shop.write(**{"compose.yaml": yaml.safe_dump(content), ".env": values, "web.env": "KEY=${H}"})
    up = ("up", "--pull=never", "--remove-orphans")
    await shop.compose(*up)
    await shop.compose("restart")

    shop.write(**{".env": ""})
    assert "have values for A, C, D, F, H, which would be emptied" in await shop.compose(*up, status=1)
    assert "have values for F, which" in await shop.compose(*up, "db", status=1)

    shop.write(**{".env": "A=1\nC=1\nD=\nF=1\nH=1"})
    before, _, after = (await shop.compose(*up)).partition("Needs attention:")
    assert all("values for B, E, which the files' defaults replace" in text for text in (before, after))
    shop.write(**{".env": "A=1\nC=1\nF=1\nH=1"})
    assert "have values" not in await shop.compose(*up)

    await shop.compose("rollback")
    assert "have values for D, which would be emptied" in await shop.compose(*up, status=1)


@story(web_project)
async def test_up_does_not_blank_variable_values_deployed_by_an_earlier_swarmlet_version(shop):
    shop.services["web"]["environment"] = {"A": "db://${USER_A}:${PASS_A}@db", "B": "${NEVER_SET}"}
    shop.write(**{".env": "USER_A=me\nPASS_A=hush"})
    await shop.compose("down")
    with mock.patch("swarmlet.cli.commands.compose.up.set_variables", lambda _: None):
        await shop.up()
    shop.write(**{".env": ""})

    assert "have values for PASS_A, USER_A, which" in await shop.up(status=1)


@story(web_project)
async def test_up_does_not_blank_a_config_deployed_by_an_earlier_swarmlet_version(shop):
    content = {
        "services": {"web": {"image": "ok:1", "configs": ["settings"]}},
        "configs": {"settings": {"content": "password=${PASS}"}},
    }
    shop.write(**{"compose.yaml": yaml.safe_dump(content), ".env": "PASS=hush"})
    up = ("up", "--pull=never", "--remove-orphans", "--allow-data-loss")
    await shop.compose("down")
    with mock.patch("swarmlet.cli.commands.compose.up.set_variables", lambda _: None):
        await shop.compose(*up)
    shop.write(**{".env": ""})

    assert "have values for PASS, which" in await shop.compose(*up, status=1)


@story(web_project)
async def test_up_in_a_differently_named_checkout_suggests_the_name_of_the_deployed_project(shop):
    checkout = shop._directory / "shop-main"
    shutil.copytree(shop._directory, checkout, ignore=lambda *_: ["shop-main"])
    words, up = ("compose", "--project-directory", str(checkout)), ("up", "--dry-run", "--pull=never")

    assert 'To deploy over shop with these files, write "name: shop"' in await shop.run(*words, *up)
    assert "To deploy over" not in await shop.run(*words, "-p", "shop-main", *up)

    file = checkout / "compose.yaml"
    for text in ("{web: {image: 'ok:1'}}", "{web: {image: a}, db: {image: b}, migrate: {image: c}}"):
        file.write_text(f"services: {text}")
        assert "name: shop" not in await shop.run(*words, *up)


@story(web_project)
async def test_the_advice_for_allowing_several_writers_works_in_a_compose_project(shop):
    shop.services["db"]["command"] = "redis-server"
    refusal = await shop.up("--scale", "db=3", status=1)
    assert "--single-writer" not in refusal

    shop.services["db"] |= yaml.safe_load(re.search('"(x-swarmlet: .*?)"', refusal)[1])
    await shop.up("--scale", "db=3")


@story(web_project)
async def test_commands_say_when_they_include_a_service_of_another_profile(shop):
    shop.services["tool"] = {"image": "ok:1", "profiles": ["tools"]}
    await shop.up("tool")

    assert "not enabled" not in await shop.compose("--profile", "tools", "restart")
    for verb in ("stop", "down"):
        assert "whose profile is not enabled: tool" in await shop.compose(verb)


@story(web_project)
async def test_up_and_restart_hold_back_an_older_untracked_file_until_it_is_touched(shop):
    await shop.up()
    shop.write(**{"web.conf": "of last week"})
    os.utime(shop._directory / "web.conf", (EPOCH.timestamp(),) * 2)

    for output in (await shop.up(), await shop.compose("restart", "web")):
        assert "./web.conf: NOT sent, since the deployed files are newer: web.conf" in output
    assert shop.files_of_web() == (b"one", b"one")

    (shop._directory / "web.conf").touch()
    await shop.up()
    assert shop.files_of_web() == (b"one", b"of last week")


@story(web_project)
async def test_a_rollback_names_the_files_that_it_restores_in_a_writable_folder(shop):
    commit(shop._directory, {"site/index": "", "site/install": ""})
    shop.services["web"]["volumes"].append("./site:/site")
    # Simulated nodes keep no folders.
    shop.services["web"]["deploy"] = {"replicas": 0}
    with mock.patch.object(deployed, "_obstacle", return_value=""):
        await shop.up()
        git(shop._directory, "rm", "site/install")
        await shop.up()

    assert "./site: the rollback brings back install, even if a task" in await shop.compose("rollback")


@story(web_project)
async def test_down_keeps_untracked_files_for_a_checkout_that_lacks_them(shop):
    shop.write(**{"web.conf": "tracked"})
    commit(shop._directory, {".gitignore": "*.key\n", "conf/site": "", "conf/big.key": os.urandom(1_100_000)})
    shop.services["web"]["volumes"].append("./conf:/conf:ro")
    await shop.up()
    (shop._directory / "conf/big.key").unlink()
    shop.write(**{"conf/tls.key": "only here"})
    await shop.up("--remove-untracked")
    (shop._directory / "conf/tls.key").unlink()

    assert "Keeping the files of conf," in await shop.compose("down")
    await shop.compose("down")

    assert "keeping 1 deployed file that this checkout lacks" in await shop.up()
    await shop.up("--remove-untracked")
    await shop.compose("down")
    assert not shop._view.configs


@story(web_project)
async def test_down_does_not_let_older_files_replace_newer_ones_without_git(shop):
    shop.services["web"]["volumes"] += ["./conf:/conf:ro", "./htpasswd:/htpasswd:ro"]
    (shop._directory / "conf").mkdir()
    shop.write(**{"conf/users": "newer", "htpasswd": "newer"})
    await shop.up()
    await shop.compose("down")
    shop.write(**{"conf/users": "older", "htpasswd": "older"})
    for name in ("conf/users", "htpasswd"):
        os.utime(shop._directory / name, (1, 1))

    output = await shop.up()

    assert "./conf: NOT sent, since the deployed files are newer: users" in output
    assert "./htpasswd: NOT sent, since the deployed files are newer: htpasswd" in output


@story(web_project)
async def test_up_says_first_that_a_checkout_lacks_the_deployed_commit(shop):
    folder = shop._directory
    for version in ("two", "three"):
        commit(folder, {"web.conf": version})
        assert "lacks commit" not in await shop.up()

    git(folder, "checkout", "HEAD~1")
    assert "lacks commit" in await shop.up("--dry-run")
    await shop.compose("rollback")
    assert "lacks commit" not in await shop.up("--dry-run")

    git(folder, "checkout", "-")
    await shop.up()
    shutil.rmtree(folder / ".git")
    commit(folder, {"web.conf": "a colleague's"})
    assert "lacks commit" in await shop.up()
    assert shop.files_of_web()[1] == b"a colleague's"


@story(web_project)
async def test_the_missing_commit_is_still_named_after_a_restart_or_a_partial_deployment(shop):
    folder = shop._directory
    commit(folder, {"web.conf": "two"})
    await shop.up()
    commit(folder, {"web.conf": "three"})
    assert "bringing web.conf" in await shop.compose("restart")
    git(folder, "checkout", "HEAD~1")
    assert "lacks commit" in await shop.up("--dry-run")

    shop.write(**{"web.conf": "edited"})
    assert "lacks commit" in await shop.compose("restart")
    await shop.up("--no-deps", "db", db="ok:2")

    before, _, after = (await shop.up(web="ok:2")).partition("Needs attention:")
    assert "WARNING: this checkout lacks commit" in before
    assert "- this checkout lacks commit" in after
    assert "lacks commit" not in await shop.up()


@story(web_project)
async def test_up_still_reports_a_manual_change_after_compose_restart_has_deployed_files(shop):
    await shop.run("service", "update", "--label-add", "team=a", "shop_web")
    shop.write(**{"web.conf": "two"})
    assert "bringing web.conf" in await shop.compose("restart", "web")

    assert "changed outside the files: deploy.labels.team. " in await shop.up("--dry-run")


@story(web_project)
async def test_up_waits_for_a_slow_port_and_warns_if_it_never_opens(shop):
    async def up(version, *, listens_after, status=0):
        ready_at = loop.time() + listens_after

        def probe(*_):
            is_listening = loop.time() >= ready_at
            return [], {} if is_listening else {"nothing listens": pb.NetworkFinding(kind="unserved-port")}

        shop.services["api"] = {"ports": ["8000:80"], "restart": "always"}
        with mock.patch.object(published_ports, "_probe_ports", probe):
            return await shop.up("api", api=version, status=status)

    loop = asyncio.get_running_loop()
    assert "Needs attention" not in await up("ok:1", listens_after=25)

    output = await up("ok:2", listens_after=math.inf)
    assert "- 30 s after its start, nothing listens. With a healthcheck" in output
    assert "Ports of" not in output

    with mock.patch.object(
        OneShotEngine, "_behaviour_of_image", lambda *_: Behaviour(run_seconds=15, exit_code=3)
    ):
        assert "Service shop_api has not listened yet" in await up("ok:3", listens_after=math.inf, status=1)
