"""Which services count as databases, as the warning about start-first shows."""

import pytest

from swarmlet.api import pb
from swarmlet.control.resources.service_warnings import order_warnings
from swarmlet.store.tables import Tables


def starting_first(target, *, read_only=False, backup=None, **container):
    mount = pb.Mount(type=pb.MOUNT_TYPE_BIND, source="/srv/db", target=target, read_only=read_only)
    return pb.ServiceSpec(
        name="db",
        task_template={"container_spec": {"mounts": [mount], **container}},
        update_config={"order": pb.UPDATE_ORDER_START_FIRST},
        backup=backup,
    )


@pytest.mark.parametrize(
    ("target", "settings", "is_database"),
    [
        ("/var/lib/postgresql", {}, True),
        ("/var/lib/postgresql/18/docker/", {}, True),
        ("/var/lib/mysql", {}, True),
        ("/data/db", {}, True),
        ("/pg", {"env": ["PGDATA=/pg/data"]}, True),
        ("/data", {"args": ["sh", "-c", "exec redis-server --appendonly yes"]}, True),
        ("/bitnami", {"backup": {"database": "postgres"}}, True),
        ("/var/lib/mysql", {"read_only": True}, False),
        ("/var/lib/mysql-files", {}, False),
        ("/uploads", {"env": ["PGDATA=/pg/data"]}, False),
        ("/data", {"args": ["redis-cli"]}, False),
    ],
)
def test_start_first_gets_a_warning_only_when_it_is_newly_set_on_a_database(target, settings, is_database):
    spec = starting_first(target, **settings)

    assert bool(order_warnings(Tables(), spec, None)) is is_database
    assert order_warnings(Tables(), spec, spec) == []
