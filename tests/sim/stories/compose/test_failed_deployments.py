"""What a script gets of a deployment: its rollback on failure, its result, the waits and the history."""

import asyncio
import json

import yaml

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import on_workers
from tests.sim.harness.story import story
from tests.sim.harness.world.cluster_world import run_in
from tests.sim.stories.compose.releases import behave, images, run, stored
from tests.simulated import Behaviour

UNDO = "--rollback-on-failure"
CRASH = Behaviour(start_seconds=1.0, run_seconds=1.0, exit_code=1)
ACTIONS = ({"action": "pause"}, {"action": "rollback"})
ON_W0 = {"deploy": {"placement": {"constraints": ["node.hostname==w0"]}}}
TOOLS = ({"tool": "stack"}, {"tool": "compose"})


def release(operator, version, *, bad="", action="pause", replicas=2, db="redis:1", **more):
    """Writes the file of a release, in which the service `bad` crashes. Returns the deploying command."""
    image = f"ok:{version}"
    services = {
        "web": {
            "image": image,
            "deploy": {"replicas": replicas, "update_config": {"failure_action": action}},
        },
        "worker": {"image": image},
        "cron": {"image": image, "deploy": {"mode": "replicated-job"}, "x-swarmlet": {"cron": "0 3 * * *"}},
        "db": {"image": db, **ON_W0, "volumes": ["data:/data"]},
        **more,
    }
    content = {"services": services, "volumes": {"data": {}, "other": {}}}
    (path := operator._directory / "compose.yaml").write_text(yaml.safe_dump(content))

    def choose(task):
        if (task.service_name, task.spec.container_spec.image) == (f"shop_{bad}", image):
            return CRASH
        return None

    behave(operator, choose)
    if operator.case.get("tool") == "compose":
        return f"compose -f {path} -p shop up --pull never"
    return f"stack deploy --resolve-image never -c {path} shop"


def specified(operator):
    keys = ("web", "worker", "cron", "db")
    return [stored(operator, f"shop_{key}").spec.task_template.container_spec.image for key in keys]


async def report(operator, line, status):
    """Returns the command's JSON, with its services by key."""
    result = await operator.run(f"{line} --format json")
    assert result.status == status, result.stderr
    document = json.loads(result.stdout)
    return document | {row["Name"].removeprefix("shop_"): row for row in document["Services"]}


async def history(operator):
    rows = map(json.loads, (await run(operator, "stack history --format json shop")).splitlines())
    return [(row["Steps"], row["Outcome"], row["Images"]) for row in rows]


@story(
    on_workers,
    {"tool": "stack", "bad": "web", "action": "pause"},
    {"tool": "stack", "bad": "worker", "action": "rollback"},
    {"tool": "compose", "bad": "web", "action": "pause"},
)
async def test_a_failed_deployment_is_undone_except_for_its_updated_database(operator):
    bad, action = operator.case["bad"], operator.case["action"]
    await run(operator, release(operator, 1, action=action))

    line = release(operator, 2, bad=bad, action=action, db="redis:2", replicas=3)
    result = await report(operator, f"{line} {UNDO}", 1)

    assert specified(operator) == ["ok:1", "ok:1", "ok:1", "redis:2"]
    assert images(operator, "shop_web") + images(operator, "shop_worker") == ["ok:1"] * 4
    assert [row["Outcome"] for row in result["Services"]] == [
        "rolled_back",
        "converged",
        *["rolled_back"] * 2,
    ]
    assert [row["Name"] for row in result["Services"] if row["Reason"]] == [f"shop_{bad}"]
    assert (result["Outcome"], result[bad]["Image"], result[bad]["Revision"]) == ("rolled_back", "ok:1", 3)
    assert "service rollback" not in result["Error"]
    assert [text.split()[:3] for text in result["NotUndone"]] == [
        ["database", "shop_db", "keeps"],
        ["service", "shop_web", "keeps"],
    ]
    await run(operator, "status")
    assert (await history(operator))[-1][:2] == (1, "failed, partly rolled back")
    await run(operator, result["NotUndone"][0].split('"')[1].removeprefix("swarmlet "))
    assert images(operator, "shop_db") == ["redis:1"]


@story(
    on_workers,
    {"image": "redis:1", "volumes": [], "stays": False},
    {"image": "redis:2", "volumes": [], "stays": False},
    {"image": "redis:1", "volumes": ["other:/data"], "stays": False},
    {"image": "redis:2", "volumes": ["other:/data"], "stays": True},
)
async def test_a_database_goes_back_with_its_callers_unless_a_new_image_has_opened_its_files(operator):
    def cache(image, password):
        return {"image": image, "environment": [password], "volumes": operator.case["volumes"], **ON_W0}

    await run(operator, release(operator, 1, cache=cache("redis:1", "PASSWORD=old")))
    line = release(operator, 2, bad="worker", cache=cache(operator.case["image"], "PASSWORD=new"))

    result = await report(operator, f"{line} {UNDO}", 1)

    environment = stored(operator, "shop_cache").spec.task_template.container_spec.env
    assert environment == ["PASSWORD=new" if operator.case["stays"] else "PASSWORD=old"]
    assert len(result["NotUndone"]) == operator.case["stays"]


@story(on_workers)
async def test_a_database_that_has_got_a_volume_keeps_it_and_the_others_go_back(operator):
    await run(operator, release(operator, 1, cache={"image": "redis:1"}))
    line = release(operator, 2, bad="worker", cache={"image": "redis:1", "volumes": ["other:/data"]})

    await run(operator, f"{line} {UNDO}", 1)

    assert specified(operator) == ["ok:1", "ok:1", "ok:1", "redis:1"]
    assert stored(operator, "shop_cache").spec.task_template.container_spec.mounts


@story(on_workers)
async def test_a_database_whose_own_update_fails_is_rolled_back(operator):
    await run(operator, release(operator, 1))
    line = release(operator, 2, db="redis:2")
    crash = Behaviour(run_seconds=1.0, exit_code=1)
    behave(operator, lambda task: crash if task.spec.container_spec.image == "redis:2" else None)

    output = await run(operator, f"{line} {UNDO}", 1)

    assert specified(operator) == ["ok:1", "ok:1", "ok:1", "redis:1"]
    assert output.endswith("The deployment of shop has failed in shop_db, and was undone\n")


@story(on_workers)
async def test_a_database_that_is_still_starting_is_not_rolled_back(operator):
    await run(operator, release(operator, 1))
    line = release(operator, 2, db="redis:2")
    behaviours = {"redis:2": Behaviour(start_seconds=45.0), "ok:2": CRASH}
    behave(operator, lambda task: behaviours.get(task.spec.container_spec.image))

    output = await run(operator, f"{line} {UNDO} --wait-timeout 30s", 1)

    assert specified(operator) == ["ok:1", "ok:1", "ok:1", "redis:2"]
    assert "database shop_db keeps its new version" in output


@story(on_workers)
async def test_a_database_whose_update_continues_through_crashes_is_rolled_back(operator):
    deploy = {"update_config": {"failure_action": "continue"}}
    await run(operator, release(operator, 1, cache={"image": "redis:1", "deploy": deploy}))
    line = release(operator, 1, cache={"image": "redis:2", "deploy": deploy})
    behave(operator, lambda task: CRASH if task.spec.container_spec.image == "redis:2" else None)

    await run(operator, f"{line} {UNDO} --wait-timeout 30s", 1)

    assert images(operator, "shop_cache") == ["redis:1"]


@story(on_workers)
async def test_a_service_that_is_created_again_does_not_undo_its_release(operator):
    await run(operator, release(operator, 1))
    await run(operator, release(operator, 2))
    await run(operator, "service rm shop_worker")

    output = await run(operator, f"{release(operator, 2, bad='worker')} {UNDO} --wait-timeout 20s", 1)

    assert specified(operator) == ["ok:2", "ok:2", "ok:2", "redis:1"]
    await run(operator, output.split('"')[-2].removeprefix("swarmlet "))
    await run(operator, "status")


@story(on_workers)
async def test_status_is_well_if_all_changes_of_a_failed_deployment_have_to_stay(operator):
    await run(operator, release(operator, 1))
    line = release(operator, 1, bad="api", db="redis:2", api={"image": "ok:1"})

    result = await report(operator, f"{line} {UNDO} --wait-timeout 20s", 1)

    assert (result["Outcome"], len(result["NotUndone"])) == ("failed", 2)
    await run(operator, "service rm shop_api")
    await run(operator, "status")


@story(on_workers)
async def test_a_retry_that_only_has_to_add_a_service_undoes_the_first_attempt(operator):
    await run(operator, release(operator, 1))
    line = release(
        operator, 2, api={"image": "ok:3", "depends_on": {"web": {"condition": "service_healthy"}}}
    )
    behaviours = {"ok:2": Behaviour(prepare_seconds=60.0), "ok:3": CRASH}
    behave(operator, lambda task: behaviours.get(task.spec.container_spec.image))
    await run(operator, f"{line} --wait-timeout 10s", 1)
    await asyncio.sleep(180)

    await run(operator, f"{line} {UNDO} --wait-timeout 20s", 1)

    assert specified(operator) == ["ok:1", "ok:1", "ok:1", "redis:1"]


@story(on_workers, {"flag": ""}, {"flag": UNDO})
async def test_an_update_that_an_earlier_release_left_paused_undoes_no_later_one(operator):
    await run(operator, release(operator, 1))
    await run(operator, release(operator, 2, bad="web"), 1)
    line = release(operator, 2, bad="web", worker={"image": "ok:3"})

    output = await run(operator, f"{line} {operator.case['flag']}", 1)

    assert specified(operator) == ["ok:2", "ok:3", "ok:2", "redis:1"]
    assert "stack rollback" not in output


@story(on_workers, {"is_undone": False}, {"is_undone": True})
async def test_a_wait_beside_a_running_deployment_has_its_verdict(operator):
    await run(operator, release(operator, 1))
    await run(operator, release(operator, 2))
    leader = operator.world.leader()
    request = pb.BeginWorkRequest(spec=pb.WorkSpec(name="stack shop", kind="stack deploy"))
    request.seen_id = operator._view.work.by_name("stack shop").id
    begun = await run_in(leader.listener.process, lambda: leader.control.begin_work(request))
    if operator.case["is_undone"]:
        await run(operator, "service rollback shop_web")
    waiting = asyncio.ensure_future(operator.run("stack wait shop"))
    await asyncio.sleep(20)

    finish = pb.UpdateWorkRequest(id=begun.id, state=pb.WORK_STATE_FINISHED)
    await run_in(leader.listener.process, lambda: leader.control.update_work(finish))

    assert (await waiting).status == operator.case["is_undone"]


@story(on_workers, *ACTIONS)
async def test_a_retry_also_undoes_what_the_first_attempt_has_changed(operator):
    await run(operator, release(operator, 1, **operator.case))
    line = release(operator, 2, bad="web", **operator.case)
    assert "`swarmlet stack rollback shop`" in await run(operator, line, 1)

    await run(operator, f"{line} {UNDO}", 1)

    assert specified(operator) == ["ok:1", "ok:1", "ok:1", "redis:1"]


@story(on_workers, {"flag": ""}, {"flag": UNDO})
async def test_no_rollback_is_made_or_offered_for_an_unchanged_service(operator):
    await run(operator, release(operator, 1))
    await run(operator, "node update --availability drain w0")

    output = await run(operator, f"{release(operator, 2)} --wait-timeout 20s {operator.case['flag']}", 1)

    assert specified(operator) == ["ok:2", "ok:2", "ok:2", "redis:1"]
    assert "rollback" not in output


@story(on_workers, tool="compose")
async def test_a_failed_restart_does_not_undo_the_release_before_it(operator):
    await run(operator, release(operator, 1))
    await run(operator, release(operator, 2))

    for flags in ("--force-recreate", ""):
        output = await run(operator, f"{release(operator, 2, bad='web')} {flags} {UNDO}", 1)

        assert specified(operator) == ["ok:2", "ok:2", "ok:2", "redis:1"]
        assert "only added, scaled or restarted" in output


@story(on_workers, {"has_record": True}, {"has_record": False})
async def test_a_later_change_by_a_colleague_is_not_undone(operator):
    await run(operator, release(operator, 1))
    deploying = asyncio.ensure_future(operator.run(f"{release(operator, 2, bad='web')} {UNDO}"))
    await operator.world.until(lambda: specified(operator)[:3] == ["ok:2"] * 3, 30)
    leader, worker = operator.world.leader(), stored(operator, "shop_worker")

    async def change():
        if operator.case["has_record"]:
            request = pb.BeginWorkRequest(spec=pb.WorkSpec(name="stack shop", kind="stack deploy"))
            request.seen_id = operator._view.work.by_name("stack shop").id
            await leader.control.begin_work(request)
            return
        update = pb.UpdateServiceRequest(service_id=worker.id, version=worker.version.index, spec=worker.spec)
        update.spec.task_template.container_spec.env.append("HOTFIX=1")
        await leader.control.update_service(update)

    await run_in(leader.listener.process, change)
    result = await deploying

    assert specified(operator) == ["ok:2", "ok:2", "ok:2", "redis:1"]
    assert result.status == 1
    assert result.stderr.endswith("and was not undone\n")
    assert ("has overtaken" if operator.case["has_record"] else "was changed since") in result.stderr
    await run(operator, "stack rollback --force shop")


@story(on_workers, {"flag": ""}, {"flag": UNDO})
async def test_status_is_well_after_an_automatic_rollback_and_that_of_the_stack(operator):
    await run(operator, release(operator, 1, action="rollback"))
    await run(operator, f"{release(operator, 2, bad='web', action='rollback')} {operator.case['flag']}", 1)

    if not operator.case["flag"]:
        await run(operator, "status", 1)
        await run(operator, "stack rollback shop")

    assert specified(operator) == ["ok:1", "ok:1", "ok:1", "redis:1"]
    await run(operator, "status")


@story(on_workers, *TOOLS)
async def test_a_script_reads_what_has_changed_and_what_runs(operator):
    await run(operator, release(operator, 1))

    failed = await report(operator, release(operator, 2, bad="web"), 1)
    updated = await report(operator, "service update --no-resolve-image --image ok:3 shop_web", 0)
    unchanged = await report(operator, "service update shop_web", 0)
    refused = await report(operator, release(operator, 3, api={"image": "ok:1", "secrets": ["missing"]}), 1)

    keys = ("Changed", "Outcome", "Revision", "Image")
    assert [[row[key] for key in keys] for row in (failed["web"], failed["worker"], failed["db"])] == [
        [True, "paused", 1, "ok:1"],
        [True, "converged", 2, "ok:2"],
        [False, "converged", 1, "redis:1"],
    ]
    assert failed["web"]["Reason"].startswith("shop_web.")
    assert [updated["web"][key] for key in keys] == [True, "converged", 3, "ok:3"]
    assert (unchanged["Outcome"], unchanged["Changed"]) == ("succeeded", False)
    assert (refused["Outcome"], refused["Services"]) == ("failed", [])
    assert "missing" in refused["Error"]


@story(on_workers, *({**case, "delay": delay} for case in ACTIONS for delay in (0, 60)))
async def test_a_wait_has_the_verdict_of_the_detached_command(operator):
    action = operator.case["action"]
    for version, bad in ((1, ""), (2, "web"), (3, "")):
        begun = await report(operator, f"{release(operator, version, bad=bad, action=action)} --detach", 0)
        await asyncio.sleep(operator.case["delay"])

        result = await report(operator, "stack wait shop", int(bool(bad)))
        output = await run(operator, "service wait shop_web", int(bool(bad)))

        failure = "paused" if action == "pause" else "rolled_back"
        assert (begun["Outcome"], result["web"]["Outcome"]) == ("pending", failure if bad else "converged")
        assert ("non-zero exit (1)" in output) == bool(bad)
        assert images(operator, "shop_worker") == [f"ok:{version}"]


@story(on_workers, *TOOLS)
async def test_a_wait_also_judges_a_service_that_the_last_files_lack(operator):
    await run(operator, f"{release(operator, 1, bad='other', other={'image': 'ok:1'})} --detach")
    await run(operator, f"{release(operator, 1, bad='other')} --detach")

    assert "other" in await report(operator, "stack wait --wait-timeout 20s shop", 1)


@story(on_workers, tool="compose")
async def test_a_wait_covers_several_deployments_of_single_services(operator):
    await run(operator, release(operator, 1))
    line = release(operator, 2, bad="web")

    await run(operator, f"{line} --detach web")
    await run(operator, f"{line} --detach worker")

    await run(operator, "stack wait shop", 1)


@story(on_workers, *ACTIONS)
async def test_a_later_wait_fails_for_a_deployment_that_has_undone_itself(operator):
    await run(operator, release(operator, 1, **operator.case))
    await run(operator, f"{release(operator, 2, bad='web', **operator.case)} {UNDO}", 1)
    await asyncio.sleep(60)

    result = await report(operator, "stack wait shop", 1)

    assert "were undone" in result["Error"]
    assert [result[key]["Outcome"] for key in ("web", "cron", "db")] == [*["rolled_back"] * 2, "converged"]
    assert result["web"]["Image"] == "ok:1"
    for key, status in (("web", 1), ("worker", 1), ("cron", 1), ("db", 0)):
        await run(operator, f"service wait shop_{key}", status)
    for change in ("scale -d shop_web=3", "update -d shop_worker"):
        await run(operator, f"service {change}")
    await run(operator, "service wait shop_web shop_worker")
    await run(operator, f"{release(operator, 1, **operator.case)} --detach")
    await run(operator, "stack wait shop")


@story(on_workers, {"is_scaled": False}, {"is_scaled": True})
async def test_a_later_wait_fails_for_a_detached_deployment_that_was_rolled_back(operator):
    await run(operator, release(operator, 1, action="rollback"))
    await run(operator, f"{release(operator, 2, bad='web', action='rollback')} --detach")
    await asyncio.sleep(60)
    if operator.case["is_scaled"]:
        await run(operator, "service scale shop_web=3")

    result = await report(operator, "stack wait shop", 1)

    assert (result["web"]["Outcome"], result["worker"]["Outcome"]) == ("rolled_back", "converged")
    await run(operator, "service wait shop_web", int(not operator.case["is_scaled"]))
    await run(operator, "stack rollback --detach shop")
    await run(operator, "stack wait shop")


@story(on_workers, {"command": "service rollback -d shop_web"}, {"command": "stack rollback -d shop"})
async def test_a_wait_succeeds_after_a_rollback_that_the_user_has_asked_for(operator):
    await run(operator, release(operator, 1))
    await run(operator, release(operator, 2))

    await run(operator, operator.case["command"])

    await run(operator, "stack wait shop")
    await run(operator, "service wait shop_web")


@story(on_workers)
async def test_a_wait_fails_for_a_deployment_that_has_not_reached_all_services(operator):
    later = {"image": "ok:1", "depends_on": {"web": {"condition": "service_healthy"}}}
    await run(operator, release(operator, 1))
    result = await report(operator, release(operator, 2, bad="web", later=later), 1)
    await run(operator, "service rollback shop_web")

    assert '"stack deploy"' in await run(operator, "stack wait shop", 1)
    assert (result["later"]["Outcome"], result["later"]["Revision"]) == ("skipped", None)


@story(on_workers)
async def test_the_history_has_outcomes_images_and_the_steps_of_a_rollback(operator):
    await run(operator, release(operator, 1))
    await run(operator, release(operator, 2))
    await run(operator, release(operator, 3, bad="web"), 1)
    await run(operator, release(operator, 4, db="redis:2"))
    rows = await history(operator)

    await run(operator, "stack rollback --steps 3 shop")

    assert rows == [
        (4, "deployed", "ok:1 (cron, web, worker), redis:1 (db)"),
        (3, "deployed", "ok:2 (cron, web, worker)"),
        (2, "failed", "ok:3 (cron, web, worker)"),
        (1, "deployed", "ok:4 (cron, web, worker), redis:2 (db)"),
    ]
    assert specified(operator) == ["ok:1", "ok:1", "ok:1", "redis:1"]
    outcomes = [outcome for _, outcome, _ in await history(operator)]
    assert outcomes == ["deployed", "rolled back", "failed, rolled back", "rolled back"]


@story(on_workers, *TOOLS)
async def test_a_log_has_a_line_for_each_replaced_replica_and_ends_with_the_result(operator):
    created = await run(operator, release(operator, 1))
    updated = (await operator.run(release(operator, 2))).stdout.splitlines()
    repeated = (await operator.run(release(operator, 2))).stdout

    assert "replaced" not in created
    replaced = sorted(line.partition(":")[0] for line in updated if ": replaced" in line)
    assert replaced == ["shop_web.1", "shop_web.2", "shop_worker.1"]
    assert updated[-1] == "Deployed shop: 3 of 4 services changed"
    assert repeated == "Nothing has changed in shop\n"


@story(on_workers, *TOOLS)
async def test_a_detached_deployment_cannot_roll_itself_back(operator):
    assert "leave out --detach" in await run(operator, f"{release(operator, 1)} -d {UNDO}", 1)
    assert not operator.services()


@story(on_workers)
async def test_a_rollback_that_fails_too_is_not_reported_as_done(operator):
    await run(operator, release(operator, 1))
    line, crash = release(operator, 2), Behaviour(run_seconds=1.0, exit_code=1)
    behave(operator, lambda task: crash if task.service_name == "shop_worker" else None)

    result = await operator.run(f"{line} {UNDO} --format json")

    assert (result.status, json.loads(result.stdout)["Outcome"]) == (1, "failed")
    assert result.stderr.endswith("has failed in shop_worker, and so has its rollback\n")
    await run(operator, "status", 1)


async def without_manager(operator, line, *, after_seconds, seconds):
    """Runs a command whose manager loses its power for a while. Returns its output and its duration."""
    began_at = operator.world.time()

    async def cut_power():
        await asyncio.sleep(after_seconds)
        operator.world.crash("m0")
        await asyncio.sleep(seconds)
        operator.world.start("m0")

    outage = asyncio.ensure_future(cut_power())
    output = await run(operator, line, 1)
    duration = operator.world.time() - began_at
    await outage
    await asyncio.sleep(120)
    return output, duration


def with_dependent(operator, version, **changes):
    dependent = {"image": f"ok:{version}", "depends_on": {"web": {"condition": "service_healthy"}}}
    return release(operator, version, replicas=6, front=dependent, **changes)


@story(on_workers, {"flag": ""}, {"flag": UNDO})
async def test_a_command_waits_for_a_lost_daemon_only_once(operator):
    await run(operator, release(operator, 1))

    line = f"{release(operator, 2)} {operator.case['flag']}"
    output, duration = await without_manager(operator, line, after_seconds=1, seconds=100)

    assert "The change continues in the cluster" in output and duration < 50
    assert output.endswith("was not undone\n") == bool(operator.case["flag"])


@story(on_workers, {"flag": ""}, {"flag": UNDO}, {"flag": UNDO, "is_broken": True})
async def test_a_deployment_that_loses_its_daemon_halfway_stays_unfinished(operator):
    # Its failure is no cause to undo a deployment that leaves it unchanged.
    more = {"broken": {"image": "crash:1"}} if operator.case.get("is_broken") else {}
    await run(operator, f"{with_dependent(operator, 1, **more)} --wait-timeout 5s", len(more))

    line = f"{with_dependent(operator, 2, **more)} --wait-timeout 5s {operator.case['flag']}"
    await without_manager(operator, line, after_seconds=8, seconds=45)

    assert images(operator, "shop_front") == ["ok:1"]
    assert "has not finished" in await run(operator, "stack wait --wait-timeout 5s shop", 1)
    assert "has not finished" in await run(operator, "status", 1)


@story(on_workers)
async def test_a_failure_from_before_the_loss_of_the_daemon_is_undone_when_it_returns(operator):
    await run(operator, with_dependent(operator, 1))

    line = f"{with_dependent(operator, 2, bad='worker')} {UNDO}"
    await without_manager(operator, line, after_seconds=8, seconds=45)

    assert images(operator, "shop_worker") + images(operator, "shop_web") == ["ok:1"] * 7


@story(on_workers)
async def test_a_deployment_is_undone_if_the_daemon_is_lost_while_a_service_rolls_back(operator):
    await run(operator, release(operator, 1, action="rollback"))

    line = f"{release(operator, 2, bad='web', action='rollback')} {UNDO}"
    await without_manager(operator, line, after_seconds=4, seconds=45)

    assert images(operator, "shop_worker") + images(operator, "shop_web") == ["ok:1"] * 3


@story(on_workers)
async def test_a_refused_deployment_is_undone_if_the_daemon_is_lost_afterwards(operator):
    await run(operator, release(operator, 1, replicas=6))
    late = {"image": "ok:1", "ports": ["8123:80"], "depends_on": {"worker": {"condition": "service_healthy"}}}

    async def take_port():
        await asyncio.sleep(0.2)
        await run(operator, "service create -d --no-resolve-image --name rival -p 8123:80 ok:1")

    line = f"{release(operator, 2, replicas=6, late=late)} {UNDO}"
    (output, _), _ = await asyncio.gather(
        without_manager(operator, line, after_seconds=8, seconds=45), take_port()
    )

    assert "8123" in output and images(operator, "shop_worker") == ["ok:1"]
