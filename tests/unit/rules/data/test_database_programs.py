"""Which one-off commands count as a second server on a service's data."""

import shlex

import pytest

from swarmlet.api import pb
from swarmlet.rules.data.database_programs import starts_server
from swarmlet.rules.data.writers import starts_second_writer


def a_spec(name, image, args=""):
    container = pb.ContainerSpec(image=image, args=shlex.split(args))
    return pb.ServiceSpec(name=name, task_template=pb.TaskSpec(container_spec=container))


def a_request(line):
    return pb.RunTaskRequest(spec=pb.ExecSpec(command=shlex.split(line)))


@pytest.mark.parametrize(
    ("line", "is_server"),
    [
        ("", True),
        ("-c fsync=off", True),
        ("app web --port 81", True),
        ("postgres --single", True),
        ("docker-entrypoint.sh /usr/sbin/mariadbd --skip-grant-tables", True),
        ("gosu postgres pg_ctl start", True),
        ("su postgres -c 'pg_ctl start'", True),
        ("sh -c 'cd /data && A=/b exec redis-server'", True),
        ("app admin user create", False),
        ("chown -R postgres /data", False),
        ("gosu postgres psql -U postgres", False),
        ("sh", False),
    ],
)
def test_the_command_line_decides_whether_a_one_off_task_is_a_second_server(line, is_server):
    spec = a_spec("app", "app:1", "app web")

    assert starts_second_writer(a_request(line), spec, spec) == is_server


@pytest.mark.parametrize(
    ("image", "args", "is_server"),
    [("db:2@sha256:1", "", True), ("db:1", "dump", False), ("backup:1", "", False), ("x", "mongod", True)],
)
def test_image_and_arguments_decide_whether_another_service_is_a_second_server(image, args, is_server):
    assert starts_second_writer(a_request(""), a_spec("tool", image, args), a_spec("db", "db:1")) == is_server


@pytest.mark.parametrize(
    ("line", "is_server"),
    [
        ("--db-host postgres", False),
        ("-v --url postgres://db/postgres", False),
        ("--config /etc/elasticsearch", False),
        ("-c 'exec redis-server'", True),
        ("--login -c redis-server", True),
        ("-- mysqld", True),
        ("dumb-init --single-child mysqld", True),
    ],
)
def test_an_option_value_for_the_images_entrypoint_is_not_mistaken_for_a_server(line, is_server):
    assert starts_server(shlex.split(line)) == is_server
