"""A second service on a database's volume gets a warning, and its task waits and says why."""

import asyncio
import json
import re
import subprocess
from contextlib import asynccontextmanager
from unittest import mock

from swarmlet.api.taskstate import is_running
from swarmlet.cli.commands.service import change
from tests.sim.harness.operators.member_operator import MemberEngine, on_workers, operating
from tests.sim.harness.operators.terminal import Terminal
from tests.sim.harness.story import story
from tests.sim.stories.compose.releases import behave, compose, service, up
from tests.simulated import Behaviour

CREATE = "service create --no-resolve-image --pin-volumes --mount source=data,target=/var/lib/postgresql/data"
ON_ONE_NODE = "service create --no-resolve-image --constraint node.hostname==w0"
POSTGRES = "--mount source=data,target=/var/lib/postgresql/data"
REDIS = "--mount source=data,target=/data"
EXPORT = "volume-opt=type=nfs,volume-opt=o=addr=nas.invalid,volume-opt=device=:/exports/db"
SHARING = "--single-writer=false"
BOUND = "volume-opt=type=none,volume-opt=o=bind,volume-opt=device=/srv/db"


@asynccontextmanager
async def swarm(_name, directory, **case):
    async with operating(directory, workers=1) as operator:
        assert (await operator.run(f"{CREATE} --name db postgres:17")).status == 0
        operator.case = case
        yield operator


def running(operator):
    return [task.service_name for task in operator._view.tasks if is_running(task)]


@story(swarm)
async def test_a_second_database_on_a_volume_waits_through_a_move_until_the_first_stops(operator):
    created = await operator.run(f"{CREATE} --name copy postgres:17")
    assert created.status == 0 and "would both write to volume data" in created.stderr
    assert "Warning: still waiting for a node: copy.1: waits for service db" in created.stderr
    assert "converged" not in created.stdout + created.stderr
    (claim,) = operator._view.volume_claims
    (target,) = (node.id for node in operator._view.nodes if node.id != claim.spec.node_id)

    moved = await operator.run(f"volume move data {target}")
    await asyncio.sleep(120)

    assert moved.status == 0, moved.stderr
    assert running(operator) == ["db"]
    for command in ("status", "service ps --no-trunc copy"):
        said = " ".join((await operator.run(command)).stdout.split())
        assert "waits for service db to stop using volume data" in said
    assert (await operator.run(re.search(r"swarmlet (service scale \w+=0)", said)[1])).status == 0
    await asyncio.sleep(10)
    assert running(operator) == ["copy"]


@story(
    on_workers,
    {"first": f"source=a,{EXPORT}", "second": f"source=b,{EXPORT}", "running": ["db"]},
    {"first": f"source=a,{BOUND}", "second": f"source=b,{BOUND}/", "running": ["db"]},
    {"first": f"source=a,{BOUND}", "second": "type=bind,source=/srv/db", "running": ["db"]},
    {"first": f"source=a,{BOUND}", "second": "source=a", "running": ["db"]},
    {"first": f"source=a,{BOUND}", "second": f"source=b,{BOUND}2", "running": ["copy", "db"]},
    {
        "first": f"source=a,{EXPORT}",
        "second": f"source=b,{EXPORT.replace('nas', 'other')}",
        "running": ["copy", "db"],
    },
)
async def test_a_second_database_waits_for_a_directory_whatever_the_names_of_its_volumes(operator):
    for name, mount in (("db", operator.case["first"]), ("copy", operator.case["second"])):
        await operator.run(f"{ON_ONE_NODE} --name {name} --mount {mount},target=/var/lib/mysql mysql:8")

    assert sorted(running(operator)) == operator.case["running"]


@story(on_workers)
async def test_replicas_of_a_database_on_a_bound_path_need_a_path_each(operator):
    mount = f"source=data-{{{{.Task.Slot}}}},target=/var/lib/mysql,{BOUND}"
    create = f"{ON_ONE_NODE} --name db --single-writer --replicas 2 --mount {mount}"

    refused = await operator.run(f"{create} mysql:8")
    assert refused.status and "in both the volume's name and its device" in refused.stderr

    assert (await operator.run(f"{create}{{{{.Task.Slot}}}} mysql:8")).status == 0


@story(swarm)
async def test_a_one_off_task_with_only_flags_starts_no_second_server(operator):
    refused = await operator.run("service run db -- -c shared_buffers=1G")
    assert refused.status and "would start a second server" in refused.stderr

    behave(operator, lambda task: Behaviour(run_seconds=1))
    assert (await operator.run("service run db -- --version")).status == 0


@story(on_workers, {"db": "redis:7 redis-server"}, {"db": "--single-writer redis:7"})
async def test_a_one_off_task_with_only_flags_starts_no_second_redis(operator):
    await operator.run(f"{ON_ONE_NODE} --name db --mount source=data,target=/data {operator.case['db']}")
    behave(operator, lambda task: Behaviour(run_seconds=1))

    refused = await operator.run("service run db -- --appendonly yes")

    assert refused.status and "would start a second server" in refused.stderr


@story(on_workers, {"options": BOUND}, {"options": EXPORT})
async def test_a_renamed_volume_admits_no_second_replica_to_its_directory(operator):
    mount = f"target=/var/lib/mysql,{operator.case['options']}"
    await operator.run(f"{ON_ONE_NODE} --name db --mount source=data,{mount} mysql:8")

    refused = await operator.run(
        f"service update --replicas 2 --mount-add source=data-{{{{.Task.Slot}}}},{mount} db"
    )

    assert refused.status and "in both the volume's name and its device" in refused.stderr


@story(swarm, {"env": "A=1", "status": 1}, {"env": "PGDATA=/var/lib/postgresql/data/other", "status": 0})
async def test_a_one_off_task_starts_no_server_on_the_database_of_another_service(operator):
    await operator.run(f"{CREATE} --name copy --replicas 0 --env {operator.case['env']} postgres:17")
    behave(operator, lambda task: Behaviour(run_seconds=1))

    assert min((await operator.run("service run copy")).status, 1) == operator.case["status"]


@story(swarm)
async def test_a_one_off_task_starts_no_server_beside_an_earlier_one(operator):
    await operator.run("service scale db=0")
    await asyncio.sleep(15)
    behave(operator, lambda task: Behaviour(run_seconds=60))
    first = asyncio.create_task(operator.run("service run db"))
    await asyncio.sleep(10)

    second = await operator.run("service run db")

    assert second.status and "the one-off task db." in second.stderr
    await first
    await asyncio.sleep(60)
    assert (await operator.run("service run db")).status == 0


@story(on_workers)
async def test_a_volume_can_be_moved_after_a_new_registry_login(operator):
    flags = "--no-resolve-image --with-registry-auth"
    for login, line in (
        (b"one", f"{CREATE} {flags} --name app ok:1"),
        (b"two", f"service update {flags} app"),
    ):
        with mock.patch.object(change, "_credentials", return_value=login):
            await operator.run(line)
    (claim,) = operator._view.volume_claims

    moved = await operator.run(f"volume move data {'w1' if claim.spec.node_id == 'w0' else 'w0'}")

    assert moved.status == 0, moved.stderr


@story(swarm, {"args": ""}, {"args": "-- --stanza=main backup"})
async def test_a_backup_tool_runs_beside_the_database(operator):
    await operator.run(f"{CREATE} --name tool --replicas 0 pgbackrest:2")
    behave(operator, lambda task: Behaviour(run_seconds=1))

    assert (await operator.run(f"service run tool {operator.case['args']}")).status == 0


def start_run(operator, line):
    """Starts `service run` in a terminal of its own, since a command's end closes its terminal's sockets."""
    terminal = Terminal(operator.world, operator._directory)
    return asyncio.create_task(terminal.run("m0", ["service", "run", *line.split()]))


def running_replicas(operator):
    return [task for task in operator._view.tasks if is_running(task) and not task.one_off]


@story(
    on_workers,
    {"db": f"{POSTGRES} postgres:17", "run": "db", "waits": True},
    {"db": f"{POSTGRES} postgres:17", "run": "db -- postgres --single", "waits": True},
    {"db": f"{POSTGRES} own:1", "run": "db -- -c fsync=off", "waits": True},
    {"db": f"{POSTGRES} own:1 start.sh", "run": "db", "waits": True},
    {"db": f"{POSTGRES} postgres:17 start.sh", "run": "db postgres --single", "waits": True},
    {"db": f"{REDIS} redis:7 redis-server", "run": "db -- --appendonly yes", "waits": True},
    {"db": f"{REDIS} --single-writer redis:7", "run": "db -- --appendonly yes", "waits": True},
    {"db": f"{POSTGRES} postgres:17", "run": "tool postgres", "waits": True},
    {"db": f"{POSTGRES} postgres:17", "run": "tool", "waits": False},
    {"db": f"{POSTGRES} postgres:17", "run": "db -- --version", "waits": False},
    {"db": f"{POSTGRES} postgres:17", "run": "db -- postgres -D /tmp/other", "waits": False},
    {"db": f"{POSTGRES} postgres:17", "run": "--env PGDATA=/tmp/other db", "waits": False},
    {"db": f"{REDIS} redis:7 redis-server", "run": "db -- --dir /tmp", "waits": False},
    {"db": f"{POSTGRES} --single-writer postgres:17", "run": "db psql", "waits": False},
    {"db": f"{POSTGRES} --single-writer=false postgres:17", "run": "db", "waits": False},
    {"db": f"{REDIS} --single-writer app:1", "run": "db -- --migrate", "waits": False},
)
async def test_a_replica_waits_only_for_a_one_off_server_on_its_data(operator):
    await operator.run(f"{ON_ONE_NODE} --name db --replicas 0 {operator.case['db']}")
    await operator.run(f"{ON_ONE_NODE} --name tool --replicas 0 {POSTGRES} backup:1")
    behave(operator, lambda task: Behaviour(run_seconds=60) if task.one_off else Behaviour())
    run = start_run(operator, operator.case["run"])
    await asyncio.sleep(10)

    await operator.run("service scale --detach db=1")
    await asyncio.sleep(20)

    assert bool(running_replicas(operator)) != operator.case["waits"]
    listed = await operator.run("service ps --no-trunc db")
    assert ("waits for the one-off task" in listed.stdout) == operator.case["waits"]
    assert (await run).status == 0
    await asyncio.sleep(15)
    assert running_replicas(operator)


@story(on_workers)
async def test_a_replica_and_a_one_off_server_that_get_their_node_together_do_not_both_start(operator):
    await operator.run(f"{ON_ONE_NODE} -d --constraint node.labels.db==1 --name db {POSTGRES} postgres:17")
    behave(operator, lambda task: Behaviour(run_seconds=60) if task.one_off else Behaviour())
    run = start_run(operator, "db")
    await asyncio.sleep(1)

    await operator.run("node update --label-add db=1 w0")
    await asyncio.sleep(20)

    assert sum(map(is_running, operator._view.tasks)) == 1
    await run


@story(swarm, {"run": "db psql"}, {"run": "tool"})
async def test_clients_and_tools_run_beside_the_server_and_each_other(operator):
    await operator.run(f"{CREATE} --name tool --replicas 0 postgres:17 pg_basebackup")
    behave(operator, lambda task: Behaviour(run_seconds=60))
    first = start_run(operator, operator.case["run"])
    await asyncio.sleep(10)
    behave(operator, lambda task: Behaviour(run_seconds=1))

    second = await operator.run(f"service run {operator.case['run']}")

    assert (second.status, (await first).status) == (0, 0)


@story(on_workers, {"node": "w1", "status": 0}, {"node": "w0", "status": 1})
async def test_a_one_off_database_server_conflicts_only_with_servers_on_its_own_node(operator):
    rest = "--mount type=bind,source=/srv/db,target=/var/lib/postgresql/data postgres:17"
    await operator.run(f"{ON_ONE_NODE} --name db {rest}")
    create = ON_ONE_NODE.replace("w0", operator.case["node"])
    await operator.run(f"{create} --name standby --replicas 0 {rest}")
    behave(operator, lambda task: Behaviour(run_seconds=1))

    result = await operator.run("service run standby postgres --single")

    assert min(result.status, 1) == operator.case["status"], result.stderr


@story(swarm, {"pause": 0}, {"pause": 10})
async def test_one_off_database_servers_run_sequentially(operator):
    await operator.run("service scale db=0")
    await asyncio.sleep(15)
    behave(operator, lambda task: Behaviour(run_seconds=1))

    for _ in range(5):
        result = await operator.run("service run db postgres --single")
        assert result.status == 0, result.stderr
        await asyncio.sleep(operator.case["pause"])


@story(swarm, {"target": "/mnt"}, {"target": "/var/lib/postgresql/data"})
async def test_a_service_that_is_no_database_starts_no_second_server(operator):
    target = operator.case["target"]
    create = CREATE.replace("/var/lib/postgresql/data", target)
    await operator.run(f"{create} --name tool --replicas 0 postgres:17 sleep 1d")
    behave(operator, lambda task: Behaviour(run_seconds=1))

    refused = await operator.run(f"service run tool postgres -D {target}")

    assert refused.status and "second server" in refused.stderr


@story(swarm, {"args": "postgres --version"}, {"args": "-- --version"})
async def test_a_version_command_does_not_count_as_starting_a_database_server(operator):
    await operator.run(f"{CREATE} --name next --replicas 0 postgres:18")
    behave(operator, lambda task: Behaviour(run_seconds=1))

    assert (await operator.run(f"service run next {operator.case['args']}")).status == 0


@story(swarm, {"args": "-- --stanza=main backup"}, {"args": "backup --stanza=main"})
async def test_a_backup_tool_runs_beside_its_own_daemon(operator):
    await operator.run(f"{CREATE} --name tool pgbackrest:2 server")
    behave(operator, lambda task: Behaviour(run_seconds=1))
    result = await operator.run(f"service run tool {operator.case['args']}")
    assert result.status == 0, result.stderr


@story(
    on_workers,
    {"rival": "service", "run": "db", "status": 1},
    {"rival": "one-off", "run": "db", "status": 1},
    {"rival": "service", "run": "db psql", "status": 0},
    {"rival": "service", "run": "--allow-data-loss db", "status": 0},
    {"rival": "", "run": "db", "status": 0},
)
async def test_compose_run_starts_no_server_beside_one_that_is_no_replica_of_its_project(operator):
    await up(operator, "--pull=never", db=service("postgres:17", volumes=["data:/var/lib/postgresql/data"]))
    await compose(operator, "stop")
    behave(operator, lambda task: Behaviour(run_seconds=60) if task.one_off else Behaviour())
    runs = [start_run(operator, "shop_db postgres")] if operator.case["rival"] == "one-off" else []
    if operator.case["rival"] == "service":
        await operator.run(f"{CREATE.replace('=data', '=shop_data')} --name other postgres:17")
    await asyncio.sleep(10)
    assert len(running(operator)) == bool(operator.case["rival"])
    behave(operator, lambda task: Behaviour(run_seconds=1))

    project = f"compose -f {operator._directory}/compose.yaml -p shop"
    result = await operator.run(f"{project} run --interactive=false --pull=never {operator.case['run']}")

    await asyncio.gather(*runs)
    assert min(result.status, 1) == ("second server" in result.stderr) == operator.case["status"]


@story(on_workers, {"args": "-- --stanza=main info", "status": 0}, {"args": "", "status": 1})
async def test_two_runs_of_an_unknown_image_exclude_each_other_only_with_the_same_command(operator):
    await operator.run(f"{ON_ONE_NODE} --name tool --replicas 0 {POSTGRES} own:1")
    behave(operator, lambda task: Behaviour(run_seconds=60))
    first = start_run(operator, "tool")
    await asyncio.sleep(10)
    behave(operator, lambda task: Behaviour(run_seconds=1))

    second = await operator.run(f"service run tool {operator.case['args']}")

    await first
    assert min(second.status, 1) == operator.case["status"], second.stderr


@story(swarm, {"run": "db"}, {"run": "db postgres"})
async def test_a_refused_one_off_task_names_the_single_writer_flag_that_allows_it(operator):
    line = f"service run {operator.case['run']}"
    assert "--single-writer=false" in (await operator.run(line)).stderr

    await operator.run("service update --single-writer=false db")
    behave(operator, lambda task: Behaviour(run_seconds=1))

    assert (await operator.run(line)).status == 0


@asynccontextmanager
async def keeping_folders(name, directory, **case):
    describe = MemberEngine.describe

    async def describe_as_docker(engine):
        description = await describe(engine)
        description.engine.runtime, description.volumes.keeps_folders = "docker", True
        return description

    with mock.patch.object(MemberEngine, "describe", describe_as_docker):
        async with on_workers(name, directory, **case) as operator:
            yield operator


@story(
    keeping_folders,
    {"mount": "data:/data", "read_only": True},
    {"mount": "./redis:/data", "read_only": True},
    {"mount": "./redis:/etc/redis", "read_only": False},
)
async def test_compose_run_protects_a_data_directory_that_also_has_files_of_the_project(operator):
    directory = operator._directory
    (directory / "redis").mkdir()
    (directory / "redis/redis.conf").write_text("appendonly yes")
    for line in ("init", "add redis", "-c user.name=a -c user.email=a@example.org commit -m redis"):
        subprocess.run(["git", *line.split()], cwd=directory, check=True)  # noqa: ASYNC221
    db = {"image": "redis:7", "command": "redis-server redis.conf", "volumes": [operator.case["mount"]]}
    (directory / "compose.yaml").write_text(json.dumps({"services": {"db": db}, "volumes": {"data": {}}}))
    project = f"compose -f {directory}/compose.yaml -p shop"
    await operator.run(f"{project} up --detach --pull=never")
    await asyncio.sleep(20)
    assert running(operator) == ["shop_db"]
    behave(operator, lambda task: Behaviour(run_seconds=1))

    result = await operator.run(f"{project} run --interactive=false --pull=never db")

    assert (result.status, "Read-only" in result.stderr) == (0, operator.case["read_only"]), result.stderr


def replica_hosts(operator):
    view = operator._view
    return sorted(view.hostname(task.node_id) for task in view.tasks if is_running(task))


@story(
    on_workers,
    {"mount": "source=data"},
    {"mount": "source=data", "remedy": "--mount-add 'source=data-{{.Task.Slot}},target=/var/lib/mysql'"},
    {"mount": f"source=data,{EXPORT}", "nodes": "node.role==worker"},
    {"mount": f"'source=data-{{{{.Task.Slot}}}},{BOUND}'"},
    {"mount": "type=bind,source=/srv/db"},
)
async def test_a_replica_of_a_database_waits_while_another_has_its_files_open(operator):
    nodes = operator.case.get("nodes", "node.hostname==w0")
    flags = f"--replicas 2 --constraint {nodes} --mount {operator.case['mount']},target=/var/lib/mysql"

    created = await operator.run(f"service create --no-resolve-image --name db {flags} mysql:8")
    assert running(operator) == ["db"]
    assert created.status == 0 and "--single-writer=false" in created.stderr, created.stderr
    assert "can destroy a database" not in created.stderr

    await operator.run("service restart db")
    assert running(operator) == ["db"]

    assert (await operator.run(f"service update {operator.case.get('remedy', SHARING)} db")).status == 0
    assert running(operator) == ["db", "db"]


@story(
    on_workers,
    {"flags": "--mount 'source=data-{{.Task.Slot}},target=/var/lib/mysql'"},
    {"flags": "--mount 'type=bind,source=/srv/{{.Task.ID}},target=/var/lib/mysql'"},
    {"flags": "--mount source=data,target=/db --env 'PGDATA=/db/{{.Task.Slot}}'"},
    {"flags": "--mount source=data,target=/var/lib/mysql,readonly"},
    {"flags": "--mount source=data,target=/uploads"},
)
async def test_replicas_without_a_common_database_share_a_node(operator):
    await operator.run(f"{ON_ONE_NODE} --name db --replicas 2 {operator.case['flags']} ok:1")

    assert running(operator) == ["db", "db"]


@story(on_workers)
async def test_replicas_of_a_database_take_free_nodes_against_their_preference(operator):
    await operator.run("node update --availability active m0")
    for name, zone in (("w0", "a"), ("w1", "b"), ("w2", "b"), ("m0", "b")):
        await operator.run(f"node update --label-add zone={zone} {name}")
    flags = f"--replicas 4 --placement-pref spread=node.labels.zone {POSTGRES}"

    await operator.run(f"service create --no-resolve-image --name db {flags} postgres:17")
    assert replica_hosts(operator) == ["m0", "w0", "w1", "w2"]
    assert (await operator.run("service restart db")).status == 0
    assert replica_hosts(operator) == ["m0", "w0", "w1", "w2"]

    await operator.run("node update --availability drain w1")
    await asyncio.sleep(60)
    assert replica_hosts(operator) == ["m0", "w0", "w2"]
    await operator.run("node update --availability active w1")
    await asyncio.sleep(10)
    assert replica_hosts(operator) == ["m0", "w0", "w1", "w2"]
