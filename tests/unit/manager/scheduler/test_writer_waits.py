"""The servers of two services never open the same data, and the first one keeps it."""

import pytest

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.taskstate import is_occupying
from swarmlet.control.resources.revisions import new_revisions
from swarmlet.store.history import REVISIONS_KEPT
from tests.builders import a_node, a_service, a_task
from tests.unit.manager.harness import Cluster

DATA = "/var/lib/postgresql/data"
NFS = {"driver_config": {"name": "local", "options": {"type": "nfs", "device": ":/db", "o": "addr=nas"}}}
APP = {"line": "app serve", "target": "/app"}
REDIS = {"line": "redis redis-server", "target": "/data"}


def service(name, line="postgres:17", *, single=None, env=(), on="", own="", **mount):
    image, *args = line.split()
    mount = {"type": pb.MOUNT_TYPE_VOLUME, "source": "data", "target": DATA, **mount}
    container = {"image": image, "args": args, "env": env, "mounts": [mount]}
    if own:
        container["mounts"].append({"type": pb.MOUNT_TYPE_VOLUME, "source": name, "target": own})
    placement = {"single_writer": single, "constraints": [f"node.hostname=={on}"] if on else []}
    return a_service(name, task_template={"container_spec": container, "placement": placement})


def started(cluster):
    return sorted(task.service_name for task in cluster.view.tasks if is_occupying(task))


def start_in_turn(cluster, *services):
    for each in services:
        cluster.add(each)
        cluster.run(20)


@pytest.mark.parametrize(
    ("first", "second", "waits"),
    [
        ({}, {}, True),
        ({}, {"line": "postgis/postgis:17 -c fsync=on"}, True),
        ({}, {"line": "own gosu postgres postgres -D /db", "target": "/db"}, True),
        ({}, {"line": "own gosu postgres postgres", "target": "/primary"}, False),
        ({}, {"line": "own sh -c exec postgres -D $PGDATA"}, True),
        ({}, {"env": ["PGDATA=/db/"], "target": "/db"}, True),
        (*[{"target": "/var/lib/postgresql"}] * 2, True),
        (*[{"target": "/var/lib/postgresql/18/docker"}] * 2, True),
        (*[{"target": "/var/lib/postgresql", "own": DATA}] * 2, False),
        (*[{"target": "/var/lib/postgresql/archive", "own": DATA}] * 2, False),
        (*[{"env": [f"PGDATA={DATA}/{{{{.Service.Name}}}}"]}] * 2, False),
        (*[{"line": "mariadb", "target": "/var/lib/mysql"}] * 2, True),
        (*[{"line": "mariadb --datadir=/own", "target": "/var/lib/mysql"}] * 2, False),
        (*[{"line": "mongo mongod --dbpath /db", "target": "/db"}] * 2, True),
        (*[{"line": "etcd etcd --data-dir=/db", "target": "/db"}] * 2, True),
        (REDIS, {"line": "valkey valkey-server --dir /db", "target": "/db"}, True),
        (*[{**REDIS, "line": "redis redis-server /redis.conf"}] * 2, True),
        (*[{**REDIS, "line": f"redis redis-server /{name}.conf"} for name in "ab"], False),
        (*[{**REDIS, "line": "redis sh -c redis-server --dir /data/$HOSTNAME"}] * 2, False),
        (*[{**REDIS, "target": "/run/redis", "own": "/data"}] * 2, False),
        (*[{**REDIS, "type": pb.MOUNT_TYPE_BIND, "source": "/srv/conf", "target": "/conf"}] * 2, False),
        (REDIS, {**REDIS, "line": "redis redis-server --dir /data/b"}, False),
        (REDIS, {**REDIS, "line": "redis redis-server --dbfilename b.rdb"}, False),
        (REDIS, {**REDIS, "line": "redis redis-server --sentinel"}, False),
        ({"line": "own:1"}, {"line": "own:2"}, True),
        (*[{"type": pb.MOUNT_TYPE_BIND, "source": "/srv/db"}] * 2, True),
        ({**APP, "single": True}, APP, True),
        ({**APP, "single": True}, {**APP, "line": "other", "single": True}, True),
        ({**APP, "single": True}, {**APP, "line": "app backup"}, False),
        (APP, APP, False),
        (*[{"target": "/docker-entrypoint-initdb.d"}] * 2, False),
        ({}, {"line": "postgres:17 pg_dump -U postgres"}, False),
        ({}, {"line": "backup-agent"}, False),
        ({"line": "postgres:17 sh"}, {}, False),
        ({}, {"read_only": True}, False),
        ({}, {"single": False}, False),
        ({"single": False}, {}, False),
        ({"env": [f"PGDATA={DATA}/16"]}, {"env": [f"PGDATA={DATA}/17"]}, False),
        ({"volume_options": {"subpath": "a"}}, {"volume_options": {"subpath": "b"}}, False),
        (*[{"source": "{{.Service.Name}}"}] * 2, False),
    ],
)
def test_a_service_waits_only_if_it_is_a_second_server_on_the_same_data(first, second, waits):
    with Cluster(a_node()) as cluster:
        start_in_turn(cluster, service("db", **first), service("new", **second))

        assert started(cluster) == (["db"] if waits else ["db", "new"])


@pytest.mark.parametrize(("options", "expected"), [(None, ["db", "new"]), (NFS, ["db"])])
def test_a_second_server_on_another_node_waits_only_for_data_on_a_file_server(options, expected):
    with Cluster(a_node("db"), a_node("new")) as cluster:
        start_in_turn(cluster, *(service(name, on=name, volume_options=options) for name in ("db", "new")))

        assert started(cluster) == expected


@pytest.mark.parametrize(("program", "count"), [(APP, 2), ({}, 1)])
def test_of_a_projects_services_which_start_together_only_databases_wait(program, count):
    services = [service(name, single=True, **program) for name in "ab"]
    with Cluster(a_node()) as cluster:
        for each in services:
            each.spec.labels[STACK_LABEL] = "shop"
            cluster.add(each)
            revision = pb.ServiceRevision(
                service_id=each.id, number=1, spec=each.spec, deployment={"is_project": True}
            )
            cluster.view.history.add_revision(revision)
        cluster.run(20)

        assert len(started(cluster)) == count


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("options", [None, NFS])
@pytest.mark.parametrize("history", [0, 5])
def test_the_first_server_keeps_its_volume_through_a_crash_an_update_and_a_drain(seed, options, history):
    def limit_history(tx):
        with tx.edit(tx.view.cluster()) as swarm:
            swarm.spec.orchestration.task_history_retention_limit = history

    node = a_node()
    # The scheduler looks at the service with the lower id first.
    second, first = (service(name, volume_options=options) for name in ("new", "db"))
    with Cluster(node, seed=seed) as cluster:
        cluster.commit(limit_history)
        # The waiting service is the older one, too.
        second.spec.mode.replicated.replicas = 0
        start_in_turn(cluster, second, first)
        cluster.update_service("new", replicas=1)
        cluster.run(20)
        for disturb in (
            lambda: cluster.report(cluster.running("db")[0], pb.TASK_STATE_FAILED),
            lambda: cluster.update_service("db", image="postgres:18"),
            lambda: cluster.set_node(node, availability=pb.NODE_AVAILABILITY_DRAIN),
            lambda: cluster.set_node(node, availability=pb.NODE_AVAILABILITY_ACTIVE),
        ):
            disturb()
            cluster.change_leader()
            cluster.run(30)
            assert "new" not in started(cluster)

        assert cluster.images("db") == ["postgres:18"]


def test_a_second_server_starts_only_when_the_removed_first_one_has_ended():
    with Cluster(a_node()) as cluster:
        start_in_turn(cluster, service("db", "stubborn"), service("new", "stubborn"))

        cluster.remove_service("db")
        cluster.run(1)
        assert started(cluster) == ["db"]
        cluster.run(20)
        assert started(cluster) == ["new"]


def test_allowing_several_writers_starts_the_waiting_task():
    with Cluster(a_node()) as cluster:
        start_in_turn(cluster, service("db"), service("new"))
        assert "--single-writer=false" in cluster.tasks("new")[0].status.err

        cluster.update_service("new", task_template={"placement": {"single_writer": False}})
        cluster.run(20)

        assert started(cluster) == ["db", "new"]


@pytest.mark.parametrize("labelled", ["db", "new"])
def test_a_label_that_the_docker_cli_can_set_unblocks_the_waiting_task(labelled):
    with Cluster(a_node()) as cluster:
        start_in_turn(cluster, service("db"), service("new"))
        assert "swarmlet.single-writer=false" in cluster.tasks("new")[0].status.err

        cluster.update_service(labelled, labels={"swarmlet.single-writer": "false"})
        cluster.run(20)

        assert started(cluster) == ["db", "new"]


def test_servers_that_an_earlier_release_has_started_keep_running():
    node, services = a_node(), [service("db"), service("new")]
    tasks = [a_task(each, node_id=node.id) for each in services]
    with Cluster(node, *services, *tasks) as cluster:
        cluster.run(20)

        assert [cluster.running(name)[0].id for name in ("db", "new")] == [task.id for task in tasks]


def at(target, line, **more):
    return {"line": line, "target": target, **more}


SERVERS = {
    "redis": at("/data", "redis redis-server"),
    "timescale": at("/home/postgres/pgdata", "timescale/timescaledb-ha:pg17 postgres -c max_connections=200"),
    "influx1": at("/var/lib/influxdb", "influxdb:1.8 influxd"),
    "rabbitmq": at("/var/lib/rabbitmq", "rabbitmq rabbitmq-server", env=["RABBITMQ_NODENAME=r@localhost"]),
    "bitnami": at("/bitnami/redis/data", "bitnami/redis redis-server /opt/bitnami/redis/etc/redis.conf"),
    "mongo-config": at("/var/lib/mongodb", "mongo mongod --config /etc/mongod.conf"),
    "relative": at("/data", "redis redis-server --dir ./"),
}
AOF = "redis redis-server --appendonly yes"
PAIRS = {
    **{name: (server, server) for name, server in SERVERS.items()},
    "default-command": (at("/data", AOF), at("/data", "redis")),
    "declared": (at("/data", AOF, single=True), at("/data", "redis redis-server /r.conf", single=True)),
    "postgis": (
        at("/var/lib/postgresql", "postgres:18"),
        at("/var/lib/postgresql", "postgis/postgis:18-3.6"),
    ),
    "postgres18": (
        at("/var/lib/postgresql", "postgres:18"),
        at("/var/lib/postgresql", "postgres:18", env=["PGDATA=/var/lib/postgresql/18/docker"]),
    ),
}


@pytest.mark.parametrize("pair", PAIRS)
def test_a_second_server_on_the_only_volume_waits(pair):
    first, second = PAIRS[pair]
    with Cluster(a_node()) as cluster:
        start_in_turn(cluster, service("db", **first), service("new", **second))

        assert started(cluster) == ["db"]


@pytest.mark.parametrize("both", [True, False])
def test_a_copy_of_a_declared_database_waits(both):
    first, second = (
        service(name, **at("/bitnami/postgresql", "bitnami/postgresql")) for name in ("db", "new")
    )
    for declared in (first, second) if both else (first,):
        declared.spec.backup.database = "postgres"
    with Cluster(a_node()) as cluster:
        start_in_turn(cluster, first, second)

        assert started(cluster) == ["db"]


@pytest.mark.parametrize("password", ["plain", "$(cat /run/secrets/pw)"])
def test_servers_with_their_own_directories_run_wherever_the_password_comes_from(password):
    line = f'redis sh -c redis-server --requirepass "{password}" --dir /data/'
    with Cluster(a_node()) as cluster:
        start_in_turn(cluster, *(service(name, **at("/data", line + name)) for name in "ab"))

        assert started(cluster) == ["a", "b"]


@pytest.mark.parametrize(("kinds", "count"), [(["project"], 2), (["project", "stack"], 1)])
def test_a_projects_services_share_a_volume_after_their_deployment_has_left_the_history(kinds, count):
    deployments = [{"id": kind, "key": "app", "is_project": kind == "project"} for kind in kinds]
    with Cluster(a_node()) as cluster:
        for name in "ab":
            app = service(name, single=True, **APP)
            app.spec.labels[STACK_LABEL] = "shop"
            for deployment in deployments + [None] * 2 * REVISIONS_KEPT:
                request = pb.UpdateServiceRequest(deployment=deployment)
                cluster.view.history.add_revision(*new_revisions(cluster.view, app, pb.Author(), request))
            cluster.add(app)
        cluster.run(20)

        assert len(started(cluster)) == count
