"""Waiting commands handle timeouts, interruptions and lost connections alike."""

from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.cli.output.screen import Display
from tests.unit.cli.cluster import Cluster
from tests.unit.cli.fakes import SERVICE_ID, FakeDaemon, lines, service


@pytest.mark.integration
def test_every_command_honours_the_wait_timeout(cluster: Cluster) -> None:
    cluster.stuck.add("web")
    given_up = (
        "web.1: no suitable node",
        "Gave up waiting for service web after 200ms without progress (--wait-timeout). "
        "The cluster keeps trying: see `swarmlet service ps web`",
    )

    created = cluster.run("service", "create", "--wait-timeout", "200ms", "--name", "web", "x")
    scaled = cluster.run("service", "scale", "--wait-timeout", "200ms", "web=1")
    updated = cluster.run("service", "update", "--wait-timeout", "200ms", "--force", "web")
    rolled_back = cluster.run("service", "rollback", "--wait-timeout", "200ms", "web")

    assert (created.exit_code, created.stderr) == (1, lines(*given_up))
    assert (scaled.exit_code, scaled.stderr) == (1, lines(*given_up))
    for result in (updated, rolled_back):
        assert result.exit_code == 1
        assert result.stderr == ("\n".join(given_up) + ", or go back with `swarmlet service rollback web`\n")


def test_a_service_that_is_named_twice_is_waited_for_once(cluster: Cluster) -> None:
    cluster.run("service", "create", "--detach", "--name", "web", "x")

    scaled = cluster.run("service", "scale", "web=2", "web=3")

    assert (scaled.exit_code, scaled.output) == (
        0,
        lines("web scaled to 2", "web scaled to 3", "web: converged"),
    )


@pytest.mark.integration
def test_stack_rm_names_the_tasks_that_do_not_end_in_time(cluster: Cluster) -> None:
    stack = "services: {web: {image: 'x:1', stop_grace_period: 0s}}"
    cluster.run("stack", "deploy", "-c", "-", "shop", input=stack)
    cluster.ends_slowly = True

    result = cluster.run("stack", "rm", "--wait-timeout", "200ms", "shop")

    assert result.exit_code == 1
    assert "Waiting for 1 task to end\n" in result.stdout
    assert result.stderr == "shop_web.1 did not end in time: run the command again later\n"


def test_an_interrupted_ca_rotation_exits_with_130_and_says_that_it_continues(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Interrupting(Display):
        def prepare(self, name: str) -> None:
            """It draws nothing yet."""

        def show(self, name: str, text: str, **options: Any) -> None:
            raise KeyboardInterrupt

    monkeypatch.setattr("swarmlet.cli.commands.swarm.ca.display_for", lambda quiet: Interrupting())

    result = daemon.run("swarm", "ca", "--rotate")

    assert (result.exit_code, result.stdout) == (
        130,
        lines("Operation continuing in background.", "Use `swarmlet swarm ca` to check progress."),
    )


@pytest.mark.parametrize("command", ["system events", "service logs --follow web", "service stats"])
def test_losing_the_daemon_during_a_stream_reports_a_lost_connection(
    daemon: FakeDaemon, command: str
) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.events, daemon.logs = [pb.EventsResponse()], [pb.ServiceLogsResponse()]
    daemon.stats = [pb.ServiceStatsResponse()]
    daemon.ends_in_stream = True

    result = daemon.run("--timeout", "300ms", *command.split())

    assert (result.exit_code, result.stderr) == (
        1,
        f"connection lost: Cannot connect to the swarmlet daemon at unix://{daemon.socket}. "
        "Is the swarmlet daemon running?\n",
    )
