"""Consistent and --stale reads, and how long a command waits for a majority."""

from typing import Any

import grpc
import pytest

from swarmlet.api import pb
from swarmlet.api.wire import STALE_METADATA
from tests.unit.cli.fakes import SERVICE_ID, FakeDaemon

GONE = (grpc.StatusCode.UNAVAILABLE, "2 of 3 managers are unreachable")
UNKNOWN = (grpc.StatusCode.DEADLINE_EXCEEDED, "whether the change was made is not known")


def test_reads_request_the_newest_state_by_default(daemon: FakeDaemon) -> None:
    daemon.run("service", "ls")

    assert daemon.asked(pb.ListServicesRequest)
    assert not any(STALE_METADATA in metadata for metadata in daemon.metadata)


@pytest.mark.parametrize(
    "command", [("service", "ls"), ("node", "ls"), ("node", "ps", "self"), ("system", "events")]
)
def test_stale_reads_are_marked_as_stale(daemon: FakeDaemon, command: tuple[str, ...]) -> None:
    daemon.run("--stale", *command)

    assert daemon.metadata
    assert all(STALE_METADATA in metadata for metadata in daemon.metadata)


def test_stale_is_refused_for_commands_that_write(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = pb.Service(id=SERVICE_ID, spec=pb.ServiceSpec(name="web"))

    result = daemon.run("--stale", "service", "rm", "web")

    assert result.exit_code == 1
    assert "--stale is only for commands that read" in result.stderr
    assert not daemon.asked(pb.RemoveServiceRequest)


@pytest.mark.parametrize(
    "command", [("init",), ("join", "--token", "t", "10.0.0.1"), ("leave", "--force")], ids=lambda c: c[0]
)
def test_join_and_leave_refuse_the_stale_flag(daemon: FakeDaemon, command: tuple[str, ...]) -> None:
    result = daemon.run("--stale", "swarm", *command)

    assert result.exit_code == 1
    assert "--stale is only for commands that read" in result.stderr
    assert not daemon.requests


@pytest.mark.parametrize(
    ("command", "kind"),
    [
        (("service", "exec", "web", "true"), pb.ExecRequest),
        (("service", "stats", "--no-stream"), pb.ServiceStatsRequest),
        (("system", "df"), pb.DiskUsageRequest),
        (("system", "prune", "--force"), pb.PruneRequest),
        (("network", "diagnose"), pb.DiagnoseNetworksRequest),
    ],
    ids=lambda value: value[1] if isinstance(value, tuple) else "",
)
def test_stale_is_refused_for_commands_that_need_the_leader_to_query_nodes(
    daemon: FakeDaemon, command: tuple[str, ...], kind: type[Any]
) -> None:
    daemon.services[SERVICE_ID] = pb.Service(id=SERVICE_ID, spec=pb.ServiceSpec(name="web"))

    result = daemon.run("--stale", *command)

    assert result.exit_code == 1
    assert "only the leader can ask the nodes" in result.stderr
    assert not daemon.asked(kind)


def test_a_lost_quorum_fails_the_command_without_waiting(daemon: FakeDaemon) -> None:
    daemon.majority_is_lost = True
    daemon.fail("ListServices", GONE, GONE)

    result = daemon.run("service", "ls")

    assert result.exit_code == 1
    assert result.stderr == "Error response from daemon: 2 of 3 managers are unreachable\n"
    assert len(daemon.asked(pb.ListServicesRequest)) == 1


def test_a_lost_majority_is_waited_for_if_a_timeout_is_given(daemon: FakeDaemon) -> None:
    daemon.majority_is_lost = True
    daemon.fail("ListServices", GONE, GONE)

    result = daemon.run("--timeout", "1m", "service", "ls")

    assert result.exit_code == 0
    assert len(daemon.asked(pb.ListServicesRequest)) == 3


@pytest.mark.parametrize(
    ("method", "command", "may_be_done"),
    [("ListServices", ("ls",), False), ("CreateService", ("create", "-d", "nginx"), True)],
)
def test_only_a_timed_out_write_is_reported_as_possibly_applied(daemon, method, command, may_be_done):
    daemon.fail(method, *[(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")] * 1000)

    result = daemon.run("--timeout", "300ms", "service", *command)

    assert "no answer in time" in result.stderr
    assert ("the change may or may not have been made" in result.stderr) == may_be_done


def test_a_write_with_an_unknown_outcome_is_reported_as_unknown(daemon: FakeDaemon) -> None:
    daemon.fail("CreateService", UNKNOWN, *[GONE] * 1000)

    result = daemon.run("--timeout", "300ms", "service", "create", "-d", "nginx")

    assert result.exit_code == 1
    assert "whether the change was made is not known" in result.stderr
