"""Every cell of the manual's table of what happens when a task is replaced, as the engines see it."""

import asyncio
from pathlib import Path

from swarmlet.api import pb
from tests.sim.harness.operators.member_operator import SHARE, on_workers
from tests.sim.harness.story import story
from tests.simulated import Behaviour

MANUAL = Path(__file__).parents[4] / "docs" / "reference" / "replacement.md"
CREATE = "service create -d --no-resolve-image"

FIRST = "--update-order start-first --rollback-order start-first"
SEVERAL = "--replicas 2"
NAMED = "--hostname db{{.Task.Slot}}"
VOLUME = "--mount source=data{{.Task.Slot}},target=/data"
PATH = "--mount type=bind,source=/srv/data,target=/data"
POSTGRES = "--mount type=bind,source=/srv/data,target=/var/lib/postgresql/data"
ON_SHARE = f"--mount type=bind,source={SHARE}/db,target=/var/lib/postgresql/data"
NFS = "--mount source=db,volume-opt=type=nfs,volume-opt=o=addr=nas,volume-opt=device=:/db"
KINDS = {
    "several replicas": [SEVERAL],
    "one replica": ["", "--update-order stop-first --constraint node.role==worker"],
    "`start-first`": [FIRST, f"{SEVERAL} {FIRST}"],
    "the slot in its hostname": [f"{SEVERAL} {NAMED}", NAMED],
    "the slot in its hostname, `start-first`": [f"{SEVERAL} {NAMED} {FIRST}"],
    "an unpinned volume or bind mount": [f"{SEVERAL} {VOLUME}", PATH],
    "a bind mount, `start-first`": [f"{PATH} {FIRST}", f"{ON_SHARE} {FIRST} --single-writer=false"],
    "a database or `--single-writer`, in either order": [
        f"{POSTGRES} {FIRST}",
        f"{PATH} {FIRST} --single-writer",
        f"{SEVERAL} {VOLUME} {FIRST} --single-writer --pin-volumes=false",
        f"{POSTGRES} {NFS},target=/backups",
    ],
    "a database or `--single-writer`, on a file server": [
        f"{ON_SHARE} {FIRST} --pin-volumes",
        f"{NFS},target=/var/lib/mysql --sticky-volumes --sticky-wait 10s",
        f"{NFS},target=/data {FIRST} --single-writer",
    ],
    "data with `--pin-volumes=false`": [f"{SEVERAL} {VOLUME} --pin-volumes=false"],
    "a pinned volume, in either order": [f"{VOLUME} --pin-volumes", f"{VOLUME} --pin-volumes {FIRST}"],
    "`--restart-condition none`": [f"{SEVERAL} --restart-condition none"],
}
"""The flags of services of each kind."""
PREVIEWS = {
    "overlaps": "moves to w1",
    "stops first": "stops, and then starts on w1",
    "stops, and waits for its node": "stops, and stays pending: waits for w0",
    "stops for good": "stops for good",
    "stays": "keeps running",
}
"""What the dry run of a drain says for each outcome."""


def table():
    """The cells by row and column."""
    section = MANUAL.read_text().partition("## When a task is replaced")[2].partition("\n## ")[0]
    head, _, *rows = (line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("|"))
    return {row[0]: dict(zip(head[1:], row[1:], strict=True)) for row in rows}


def cases(column):
    return [
        {"flags": flags, "expected": cells[column]}
        for kind, cells in table().items()
        for flags in KINDS[kind]
    ]


def test_every_row_and_column_of_the_manuals_table_is_tested():
    assert table().keys() == KINDS.keys()
    columns = ["update or rollback", "drain or shutdown", "rebalance", "its node is Down"]
    assert all(list(cells) == columns for cells in table().values())


async def create_on_w0(operator, *, others=0):
    """The service `app` runs on w0, beside others that cannot leave. Then w1 becomes active."""
    for name in ("w1", "w2"):
        await operator.run(f"node update --availability pause {name}")
    assert (await operator.run(f"{CREATE} --name app {operator.case['flags']} ok:1")).status == 0
    for number in range(others):
        await operator.run(f"{CREATE} --name other{number} --constraint node.hostname==w0 ok:1")
    await operator.until_at_rest()
    await asyncio.sleep(6)
    await operator.run("node update --availability active w1")


def running_ids(operator):
    engines = [host.engine for host in operator.world.hosts.values()]
    return {i for each in engines for i in each.running_task_ids() if each.known[i].service_name == "app"}


async def outcome_of(operator, line):
    """Runs the command, and says in the table's words what became of the tasks."""
    before = running_ids(operator)
    operator.count_from_now()
    result = await operator.run(line)
    await asyncio.sleep(40)
    assert result.status == 0
    after = running_ids(operator)
    if after == before:
        return "stays"
    if len(after) == len(before):
        return "overlaps" if operator.most_of_one > 1 else "stops first"
    assert not after and operator.most_of_one == 1
    is_waiting = any(task.status.state == pb.TASK_STATE_PENDING for task in operator._view.tasks)
    return "stops, and waits for its node" if is_waiting else "stops for good"


@story(on_workers, *cases("update or rollback"))
async def test_an_update_and_a_rollback_replace_tasks_as_the_manual_says(operator):
    await create_on_w0(operator)

    for line in ("service update -d --no-resolve-image --image ok:2 app", "service rollback -d app"):
        assert await outcome_of(operator, line) == operator.case["expected"], line


@story(on_workers, *cases("drain or shutdown"))
async def test_a_drain_replaces_tasks_as_the_manual_says(operator):
    await create_on_w0(operator)
    expected = operator.case["expected"]

    preview = await operator.run("node update --dry-run --availability drain w0")

    assert preview.stdout.startswith(f"app.1 {PREVIEWS[expected]}")
    assert await outcome_of(operator, "node update --availability drain w0") == expected


@story(
    on_workers,
    {"flags": f"{FIRST} --max-unavailable 0", "expected": "overlaps"},
    {"flags": f"{VOLUME} --pin-volumes --max-unavailable 0", "expected": "stays"},
)
async def test_a_drain_and_its_dry_run_agree_on_what_a_budget_holds(operator):
    await create_on_w0(operator)
    expected = operator.case["expected"]
    before = running_ids(operator)

    preview = await operator.run("node update --dry-run --availability drain w0")
    await asyncio.sleep(40)

    assert running_ids(operator) == before
    assert preview.stdout.startswith(f"app.1 {PREVIEWS[expected]}")
    assert ("app keeps running" in preview.stderr) == (expected == "stays")
    assert "app stops" not in preview.stderr
    assert (await operator.run("node update --availability drain w0")).stderr == preview.stderr
    await asyncio.sleep(40)
    assert (running_ids(operator) == before) == (expected == "stays")


@story(on_workers, {"flags": "--mode global"})
async def test_a_dry_run_names_global_tasks_jobs_and_what_a_label_displaces(operator):
    await create_on_w0(operator)
    await operator.run("node update --label-add disk=ssd w0")
    await operator.run(f"{CREATE} --name job --mode replicated-job --constraint node.labels.disk==ssd long:1")
    await asyncio.sleep(5)

    async def subjects(flags):
        result = await operator.run(f"node update --dry-run {flags} w0")
        return [line.partition(":")[0] for line in result.stdout.splitlines()]

    assert await subjects("--availability drain") == ["app stops on this node", "job.1 is a job's task"]
    assert await subjects("--label-rm disk") == ["job.1 is a job's task"]
    assert await subjects("--availability pause") == ["no task has to leave the node"]


@story(on_workers, *cases("rebalance"))
async def test_a_rebalance_replaces_tasks_as_the_manual_says(operator):
    await create_on_w0(operator, others=2)

    assert await outcome_of(operator, "service rebalance app") == operator.case["expected"]

    is_interrupted = operator.case["expected"] == "stops first" and SEVERAL not in operator.case["flags"]
    said = [line for line in operator.story if "stops for a moment" in line or "has moved" in line]
    assert any("stops for a moment if it is moved: app." in line for line in said[:1]) == is_interrupted


@story(on_workers, *cases("its node is Down"))
async def test_tasks_of_a_down_node_are_replaced_as_the_manual_says(operator):
    await create_on_w0(operator)
    world, before = operator.world, running_ids(operator)

    world.cut_off("w0", ["m0"])
    assert await world.until(lambda: operator._view.nodes.get("w0").status.state == pb.NODE_STATE_DOWN, 30)
    down_at = world.time()
    has_stand_in = await world.until(lambda: running_ids(operator) > before, 100, poll_seconds=0.5)

    waited = world.time() - down_at
    assert before <= running_ids(operator) and not (has_stand_in and (5 < waited < 30 or waited > 35))
    outcome = "stays" if not has_stand_in else "overlaps" if waited <= 5 else "overlaps after 30 s"
    assert outcome == operator.case["expected"]


async def lose_w0(operator, *lines):
    """Cuts w0 off, whose tasks go on, and runs the commands before the managers have noticed."""
    operator.count_from_now()
    operator.world.cut_off("w0", ["m0"])
    for line in lines:
        await operator.run("node update --availability pause w0")
        assert (await operator.run(line)).status == 0
    await asyncio.sleep(200)


@story(
    on_workers,
    {"flags": ON_SHARE, "lines": []},
    {"flags": ON_SHARE, "lines": ["service update -d --no-resolve-image --image ok:2 app"]},
    {"flags": ON_SHARE, "lines": ["service scale -d app=0", "service scale -d app=1"]},
    {"flags": ON_SHARE, "lines": ["service rm app", f"{CREATE} --name app {ON_SHARE} ok:1"]},
)
async def test_a_database_on_a_file_server_waits_until_its_lost_node_is_removed(operator):
    await create_on_w0(operator)

    await lose_w0(operator, *operator.case["lines"])

    assert operator.most_of_one == 1
    shown = (await operator.run("service ps --no-trunc app")).stdout
    assert 'on a file server. Once that host is off, "swarmlet node rm w0" lets it start' in shown
    operator.world.hosts["w0"].engine.task(*running_ids(operator)).end(1)
    assert (await operator.run("node rm w0")).status == 0
    assert await operator.world.until(lambda: operator.running(), 30)


@story(on_workers, {"flags": f"{NFS},target=/uploads"})
async def test_a_client_with_a_database_name_in_its_options_is_replaced_when_its_node_is_lost(operator):
    await create_on_w0(operator)
    assert (await operator.run("service update --args '--db-host postgres' app")).status == 0
    before = running_ids(operator)

    await lose_w0(operator)

    assert running_ids(operator) > before


@story(on_workers, {"flags": ON_SHARE})
async def test_a_database_waiting_for_its_node_starts_once_two_writers_are_allowed(operator):
    await create_on_w0(operator)
    await lose_w0(operator)

    assert (await operator.run("service update --single-writer=false app")).status == 0

    assert len(running_ids(operator)) == 2


@story(on_workers, {"flags": f"{POSTGRES} {FIRST} --secret key"})
async def test_a_database_uses_stop_first_for_a_restart_and_a_new_secret_and_the_user_is_told(operator):
    await operator.run("secret create key FILE")
    await create_on_w0(operator)

    assert "despite start-first, a task of service app stops before" in "".join(operator.story)
    for line in ("service restart app", "secret update key FILE"):
        assert await outcome_of(operator, line) == "stops first"
    assert "can destroy a database" not in "".join(operator.story)


@story(on_workers, {"flags": ""})
async def test_a_single_replica_that_fails_after_its_move_fails_the_command_and_is_restarted(operator):
    await create_on_w0(operator, others=2)
    engine = operator.world.hosts["w1"].engine
    behaviours = iter([Behaviour(fail_start="cannot start")])
    engine._behaviour_of_image = lambda _: next(behaviours, Behaviour())

    result = await operator.run("service rebalance app")

    assert result.status == 1 and "app.1 could not be moved to w1: cannot start" in result.stderr
    await operator.until_at_rest()


@story(on_workers, {"flags": "--max-unavailable 0"})
async def test_a_replica_that_may_neither_overlap_nor_be_missing_is_not_moved(operator):
    await create_on_w0(operator, others=2)

    assert await outcome_of(operator, "service rebalance app") == "stays"
    assert "it would have to stop first, and no replica may be missing" in "".join(operator.story)
