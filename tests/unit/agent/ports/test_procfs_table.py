"""A socket table from /proc, against the real kernel. `test_check` runs the checks on it too."""

import os
import socket
import subprocess
from contextlib import ExitStack

import pytest

from swarmlet.agent.ports import procfs_table
from swarmlet.agent.ports.procfs_table import ProcfsTable, tables_of
from swarmlet.api.errors import FailedPrecondition, NotFound
from swarmlet.network.netlink import namespaces
from swarmlet.network.netlink.listeners import SocketTable
from swarmlet.util.listeners import OWN_TABLES


@pytest.mark.parametrize("host", ["127.0.0.77", "127.0.0.1", "::ffff:127.0.0.77", "::1"])
def test_procfs_reports_the_same_listener_and_queue_as_sock_diag(host):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with ExitStack() as files:
        server = files.enter_context(socket.socket(family))
        server.bind((host, 0))
        server.listen()
        port = server.getsockname()[1]
        for _ in range(3):
            files.enter_context(socket.create_connection((host, port)))
        files.enter_context(server.accept()[0])
        table, kernel = ProcfsTable(OWN_TABLES, files), SocketTable()
        files.callback(kernel.close)

        table.read()

        (listener,) = (entry for entry in table.listeners() if entry.port == port)
        assert listener in [entry._replace(cookie=0) for entry in kernel.listeners()]
        assert listener.queue_length == len(table.queued(listener)) == 2
        assert bool(table.lookup(("127.0.0.77", port))) == bool(kernel.lookup(("127.0.0.77", port)))


@pytest.mark.root
def test_a_snapshot_is_outdated_only_by_a_change_a_queue_or_its_age(monkeypatch):
    def in_a_quiet_namespace():
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        with ExitStack() as files:
            table = ProcfsTable(OWN_TABLES, files)

            def outdated_before_and_after_a_read():
                was_outdated = table.is_outdated()
                table.read()
                return was_outdated, table.is_outdated()

            table.read()
            server = files.enter_context(socket.create_server(("127.0.0.1", 0)))
            assert outdated_before_and_after_a_read() == (True, False)
            files.enter_context(socket.create_connection(server.getsockname()))
            assert outdated_before_and_after_a_read() == (True, True)
            files.enter_context(server.accept()[0])
            assert outdated_before_and_after_a_read() == (True, False)
            server.close()
            assert outdated_before_and_after_a_read() == (True, False) and not table.listeners()
            monkeypatch.setattr(procfs_table, "SNAPSHOT_SECONDS_MAX", -1)
            assert table.is_outdated()

    namespaces.scratch(in_a_quiet_namespace)


@pytest.mark.root
def test_a_snapshot_is_outdated_if_a_listener_takes_the_place_of_a_connection():
    def in_a_quiet_namespace():
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        with ExitStack() as files, socket.socket() as migration:
            # Connected to itself, since a database's end would be in another namespace.
            migration.bind(("127.0.0.1", 5432))
            migration.connect(("127.0.0.1", 5432))
            table = ProcfsTable(OWN_TABLES, files)
            table.read()

            migration.close()
            files.enter_context(socket.create_server(("127.0.0.1", 8000)))

            assert table.is_outdated()

    namespaces.scratch(in_a_quiet_namespace)


def test_a_process_that_does_not_belong_to_the_container_is_not_read():
    with pytest.raises(FailedPrecondition, match="cannot see the processes"):
        tables_of("c0ffee" * 10, os.getpid())


@pytest.mark.integration
def test_an_ended_container_is_detected_whether_or_not_its_process_was_reaped():
    with subprocess.Popen(["true"]) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        with pytest.raises(NotFound):
            tables_of("c0ffee", process.pid)

    with pytest.raises(NotFound):
        tables_of("c0ffee", process.pid)
