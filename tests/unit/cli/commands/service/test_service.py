import json
import os
import signal
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import grpc
import pytest

from swarmlet.api import pb
from swarmlet.client.terminal import EscapingStream
from tests.unit.cli.fakes import (
    NODE_IDS,
    SERVICE_ID,
    FakeDaemon,
    in_rollout,
    lines,
    node,
    seen,
    service,
    task,
    tasks_in,
)

WEB = "svc000000000"


def listed(daemon: FakeDaemon) -> None:
    web = service()
    web.service_status.running_tasks = 2
    web.service_status.desired_tasks = 3
    web.endpoint.ports.add(target_port=80, published_port=8080)
    daemon.services[SERVICE_ID] = web


@pytest.mark.integration
def test_create_prints_the_id_and_the_progress_until_convergence(daemon: FakeDaemon) -> None:
    created = service()
    starting = tasks_in(pb.TASK_STATE_STARTING, (1, 2, 3))
    daemon.watch = [
        seen(in_rollout(created, pb.ROLLOUT_STATE_RUNNING), snapshot=True),
        seen(*starting),
        seen(task(1)),
        seen(task(2), task(3)),
        seen(in_rollout(created)),
    ]

    result = daemon.run("service", "create", "--name", "web", "--replicas", "3", "nginx:1")

    assert result.exit_code == 0, result.output
    assert result.stdout == lines(
        SERVICE_ID,
        "overall progress: 0 out of 3 tasks",
        "overall progress: 1 out of 3 tasks",
        "overall progress: 3 out of 3 tasks",
        "verify: Waiting 5 seconds to verify that tasks are stable...",
        "verify: Service converged",
    )


@pytest.mark.integration
def test_interrupting_the_wait_does_not_cancel_the_operation(daemon: FakeDaemon) -> None:
    daemon.watch = [seen(in_rollout(service(replicas=1), pb.ROLLOUT_STATE_RUNNING), snapshot=True)]
    # A shell that starts the tests in the background has them ignore interrupts.
    interruptible = ["env", "--default-signal=INT", sys.executable, "-m", "swarmlet"]
    command = [*interruptible, "-H", str(daemon.socket), "service", "create", "nginx"]

    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        shown = [process.stdout.readline() for _ in range(2)]
        process.send_signal(signal.SIGINT)
        rest, errors = process.communicate(timeout=30)

    assert "".join(shown) == lines(SERVICE_ID, "overall progress: 0 out of 1 tasks")
    assert rest == lines(
        "Operation continuing in background.",
        f"Use `swarmlet service ps {SERVICE_ID}` to check progress.",
    )
    assert (process.returncode, errors) == (130, "")


COMPLETING = {
    "_SWARMLET_COMPLETE": "bash_complete",
    "COMP_WORDS": "swarmlet service ps ",
    "COMP_CWORD": "3",
}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("module", "environment"),
    [("click", {}), ("swarmlet.client.client", {}), ("swarmlet.client.requests", COMPLETING)],
    ids=["while it starts", "while it works", "while the shell completes a word"],
)
def test_an_interrupted_command_exits_silently(module: str, environment: dict[str, str]) -> None:
    code = f"""
import os, signal, sys

class Interrupting:
    def find_spec(self, name, *_):
        if name == {module!r}:
            os.kill(os.getpid(), signal.SIGINT)

signal.signal(signal.SIGINT, signal.default_int_handler)
sys.meta_path.insert(0, Interrupting())
sys.argv = ["swarmlet", "service", "ls"]
from swarmlet.__main__ import main
main()
"""
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        env={**os.environ, "SWARMLET_HOST": "nobody.sock", **environment},
        timeout=60,
        check=False,
    )

    assert (done.returncode, done.stdout, done.stderr.strip()) == (130, "", "")


def test_losing_the_daemon_during_a_wait_reports_a_lost_connection(daemon: FakeDaemon) -> None:
    daemon.watch = [seen(in_rollout(service(replicas=1), pb.ROLLOUT_STATE_RUNNING), snapshot=True)]
    daemon.ends_in_stream = True

    result = daemon.run("--timeout", "300ms", "service", "create", "--name", "web", "nginx")

    assert result.exit_code == 1
    assert result.stderr == lines(
        f"connection lost: Cannot connect to the swarmlet daemon at unix://{daemon.socket}. "
        "Is the swarmlet daemon running?",
        "The change continues in the cluster: see `swarmlet service ps web`",
    )


@pytest.mark.integration
def test_a_wait_fails_if_the_manager_has_no_leader(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmlet.cli.wait.services.SILENCE_SECONDS", 0.0)
    daemon.watch = [seen(in_rollout(service(replicas=1), pb.ROLLOUT_STATE_RUNNING), snapshot=True)]
    daemon.fail("ReadIndex", *[(grpc.StatusCode.UNAVAILABLE, "the swarm has no leader")] * 1000)

    result = daemon.run("--timeout", "300ms", "service", "create", "--name", "web", "nginx")

    assert result.exit_code == 1
    assert result.stderr.startswith(
        "Error response from daemon: the swarm has no leader\nThe change continues"
    )


@pytest.mark.integration
@pytest.mark.parametrize(("flag", "waits"), [("-d=false", 1), ("-d=true", 0), ("-qd=true", 0), ("-qd=0", 1)])
def test_short_boolean_flags_accept_a_value(daemon: FakeDaemon, flag: str, waits: int) -> None:
    daemon.watch = [seen(in_rollout(service(replicas=0)), snapshot=True)]

    assert daemon.run("service", "create", flag, "nginx").exit_code == 0

    assert len(daemon.asked(pb.WatchRequest)) == waits


def test_detached_create_only_prints_the_id(daemon: FakeDaemon) -> None:
    result = daemon.run("service", "create", "--detach", "nginx")

    assert result.stdout == f"{SERVICE_ID}\n"
    assert daemon.asked(pb.WatchRequest) == []


@pytest.mark.integration
def test_quiet_create_waits_without_printing_progress(daemon: FakeDaemon) -> None:
    daemon.watch = [seen(in_rollout(service(replicas=1)), task(1), snapshot=True)]

    result = daemon.run("service", "create", "-q", "nginx")

    assert result.stdout == f"{SERVICE_ID}\n"
    assert len(daemon.asked(pb.WatchRequest)) == 1


def test_write_is_repeated_with_its_operation_id_while_there_is_no_leader(daemon: FakeDaemon) -> None:
    daemon.fail(
        "CreateService",
        (grpc.StatusCode.UNAVAILABLE, "no leader"),
        (grpc.StatusCode.DEADLINE_EXCEEDED, "outcome unknown"),
    )

    result = daemon.run("service", "create", "-d", "nginx")

    assert result.exit_code == 0, result.output
    ids = [request.operation_id for request in daemon.asked(pb.CreateServiceRequest)]
    assert len(ids) == 3
    assert len(set(ids)) == 1
    assert ids[0]


def test_two_writes_have_two_operation_ids(daemon: FakeDaemon) -> None:
    daemon.run("service", "create", "-d", "nginx")
    daemon.run("service", "create", "-d", "nginx")

    first, second = daemon.asked(pb.CreateServiceRequest)
    assert first.operation_id != second.operation_id


def test_a_command_gives_up_after_the_timeout_if_there_is_no_leader(daemon: FakeDaemon) -> None:
    daemon.fail("ListServices", *[(grpc.StatusCode.UNAVAILABLE, "the swarm has no leader")] * 1000)

    result = daemon.run("--timeout", "300ms", "service", "ls")

    assert result.exit_code == 1
    assert result.stderr == "Error response from daemon: the swarm has no leader\n"


def test_an_update_is_retried_after_a_version_conflict(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.fail("UpdateService", (grpc.StatusCode.ABORTED, "update out of sequence"))

    result = daemon.run("service", "scale", "-d", "web=5")

    assert result.stdout == "web scaled to 5\n"
    assert len(daemon.asked(pb.GetServiceRequest)) == 2


@pytest.mark.integration
def test_scale_ignores_watch_events_from_before_its_own_change(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service(replicas=1, version=5)
    scaled = service(replicas=2, version=6)
    stale = seen(in_rollout(service(replicas=1, version=5)), task(1), snapshot=True)
    daemon.watch = [
        stale,
        seen(in_rollout(scaled, pb.ROLLOUT_STATE_RUNNING)),
        seen(task(2)),
        seen(in_rollout(scaled)),
    ]

    result = daemon.run("service", "scale", "web=2")

    assert result.stdout == lines(
        "web scaled to 2",
        "overall progress: 1 out of 2 tasks",
        "overall progress: 2 out of 2 tasks",
        "verify: Waiting 5 seconds to verify that tasks are stable...",
        "verify: Service converged",
    )


def test_scale_reports_each_bad_argument_and_applies_the_valid_ones(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()

    result = daemon.run("service", "scale", "-d", "web=x", "nope=1", "web=2")

    assert result.exit_code == 1
    assert result.stdout == "web scaled to 2\n"
    assert result.stderr == lines(
        'web: replicas must be a whole number, 0 or more, not "x": write web=3',
        "nope: Error response from daemon: service nope not found",
    )


def test_scale_needs_a_number_of_replicas(daemon: FakeDaemon) -> None:
    result = daemon.run("service", "scale", "web")

    assert result.exit_code == 1
    assert result.stderr == lines(
        "invalid scale specifier 'web'.",
        "It takes SERVICE=REPLICAS: write web=3",
        "See 'swarmlet service scale --help'.",
        "",
        "Usage:  swarmlet service scale SERVICE=REPLICAS [SERVICE=REPLICAS...]",
        "",
        "Scale one or multiple replicated services",
    )


@pytest.mark.parametrize(("is_terminal", "names"), [(False, "web\n"), (True, "")])
def test_rebalance_lists_the_names_only_for_scripts(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch, is_terminal: bool, names: str
) -> None:
    daemon.services[SERVICE_ID] = service()
    monkeypatch.setattr(EscapingStream, "isatty", lambda _: is_terminal, raising=False)
    monkeypatch.setattr("swarmlet.cli.commands.service.rebalance._wait", lambda *_: [])

    assert daemon.run("service", "rebalance").stdout == names


def test_rebalance_without_a_name_covers_every_replicated_service(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    agent = service()
    agent.id, agent.spec.name = "agent", "agent"
    getattr(agent.spec.mode, "global").SetInParent()
    daemon.services[agent.id] = agent

    result = daemon.run("service", "rebalance", "--detach")

    assert result.stdout == "web\n"
    (request,) = [each for each in daemon.requests if isinstance(each, pb.UpdateServiceRequest)]
    assert (request.service_id, request.rebalance) == (SERVICE_ID, True)


def test_a_paused_update_ends_the_command_with_its_reason(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    paused = service(version=6)
    paused.update_status.state = pb.UPDATE_STATE_PAUSED
    paused.update_status.message = "update paused due to failure or early termination of task abc"
    daemon.watch = [seen(in_rollout(paused, pb.ROLLOUT_STATE_PAUSED), snapshot=True)]

    result = daemon.run("service", "update", "--image", "nginx:2", "web")

    assert result.exit_code == 1
    assert result.stdout == "web\n"
    assert result.stderr == (
        "service web: update paused due to failure or early termination of task abc. "
        "The update is paused: see `swarmlet service ps web`\n"
    )


def test_ls_prints_dockers_table(daemon: FakeDaemon) -> None:
    listed(daemon)

    result = daemon.run("service", "ls")

    assert result.stdout == lines(
        "ID             NAME      MODE         REPLICAS   IMAGE     PORTS",
        f"{WEB}   web       replicated   2/3        nginx:1   *:8080->80/tcp",
    )


def test_ls_merges_consecutive_ports_and_shows_the_address_of_a_bound_port(daemon: FakeDaemon) -> None:
    listed(daemon)
    ports = daemon.services[SERVICE_ID].endpoint.ports
    ports.add(target_port=81, published_port=8081)
    ports.add(target_port=5, published_port=7000)
    ports.add(target_port=5, published_port=7001)
    ports.add(target_port=82, published_port=8082, host_ip="127.0.0.1")

    shown = daemon.run("service", "ls", "--format", "{{.Ports}}").stdout

    assert shown == "*:7000-7001->5/tcp, *:8080-8081->80-81/tcp, 127.0.0.1:8082->82/tcp\n"


def test_ls_in_other_formats(daemon: FakeDaemon) -> None:
    listed(daemon)

    assert daemon.run("service", "ls", "-q").stdout == f"{WEB}\n"
    assert daemon.run("service", "ls", "--format", "{{.Name}}: {{.Replicas}}").stdout == "web: 2/3\n"
    assert daemon.run("service", "ls", "--format", "table {{.Name}}\\t{{upper .Mode}}").stdout == lines(
        "NAME      MODE", "web       REPLICATED"
    )
    assert json.loads(daemon.run("service", "ls", "--format", "json").stdout) == {
        "ID": WEB,
        "Image": "nginx:1",
        "Mode": "replicated",
        "Name": "web",
        "Ports": "*:8080->80/tcp",
        "Replicas": "2/3",
    }
    wrong = daemon.run("service", "ls", "--format", "{{.Foo}}")
    assert wrong.exit_code == 1
    assert """template: :1:2: executing "" at <.Foo>: can't evaluate field Foo""" in wrong.stderr


def test_ls_without_services_prints_only_the_header(daemon: FakeDaemon) -> None:
    assert daemon.run("service", "ls").stdout == lines(
        "ID        NAME      MODE      REPLICAS   IMAGE     PORTS"
    )


def test_filters_are_sent_by_key(daemon: FakeDaemon) -> None:
    daemon.run("service", "ls", "-f", "name=a", "--filter", "name=b", "-f", "label=x=y")

    filters = daemon.asked(pb.ListServicesRequest)[0].filters
    assert [(f.key, list(f.values)) for f in filters] == [("name", ["a", "b"]), ("label", ["x=y"])]


def test_ps_shows_history_below_the_newest_task_of_a_slot(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.nodes = [node(1, "one"), node(2, "two")]
    failed = task(
        1,
        pb.TASK_STATE_FAILED,
        identifier="old",
        desired=pb.TASK_STATE_SHUTDOWN,
        err="task: non-zero exit (137): killed by signal",
        age_seconds=180,
    )
    daemon.tasks = [
        failed,
        task(10, node=NODE_IDS[1], age_seconds=5.5),
        task(1, age_seconds=5.5),
        task(2, age_seconds=90),
    ]

    result = daemon.run("service", "ps", "web")

    assert result.stdout == lines(
        "ID             NAME        IMAGE     NODE      DESIRED STATE   CURRENT STATE                "
        "ERROR                              PORTS",
        "task1x000000   web.1       nginx:1   one       Running         Running 5 seconds ago        "
        "                                   ",
        "old000000000    \\_ web.1   nginx:1   one       Shutdown        Failed 3 minutes ago         "
        '"task: non-zero exit (137): ki…"   ',
        "task2x000000   web.2       nginx:1   one       Running         Running about a minute ago   "
        "                                   ",
        "task10x00000   web.10      nginx:1   two       Running         Running 5 seconds ago        "
        "                                   ",
    )


def test_ps_shows_the_wait_of_a_restart_whose_delay_has_grown(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    waiting = task(1, pb.TASK_STATE_READY, desired=pb.TASK_STATE_READY)
    waiting.restarts = 4
    waiting.start_after.FromDatetime(datetime.now(UTC) + timedelta(minutes=3))
    daemon.tasks = [waiting]

    result = daemon.run("service", "ps", "--format", "{{.Error}}", "web")

    assert result.stdout in ('"ended 4 times, waits 3m0s"\n', '"ended 4 times, waits 2m59s"\n')


def test_ps_shows_ids_if_name_resolution_is_off(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.nodes = [node(1, "one")]
    daemon.tasks = [task(1)]

    for words in (("service", "ps", "web"), ("node", "ps", "one")):
        result = daemon.run(*words, "--no-resolve", "--format", "{{.Name}}@{{.Node}}")

        assert result.stdout == f"{SERVICE_ID}.1@{NODE_IDS[0]}\n"


def test_ps_filters_by_user_facing_node_references(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.nodes = [node(1, "one"), node(2, "two")]

    daemon.run("service", "ps", "--filter", "node=two", "-f", "desired-state=running", "web")

    (request,) = daemon.asked(pb.ListTasksRequest)
    assert list(request.filters) == [
        pb.Filter(key="node", values=[NODE_IDS[1]]),
        pb.Filter(key="desired-state", values=["running"]),
        pb.Filter(key="service", values=[SERVICE_ID]),
    ]


@pytest.mark.parametrize("words", [("service", "ps", "web"), ("node", "ps", "one")])
def test_ps_truncates_long_values_by_default(daemon: FakeDaemon, words: tuple[str, ...]) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.nodes = [node(1, "one")]
    reason = "no suitable node (insufficient resources on 3 nodes)"
    pinned = f"nginx:1@sha256:{'a' * 64}"
    daemon.tasks = [task(1, image=pinned, err=reason)]

    short = daemon.run(*words, "--format", "{{.ID}} {{.Image}} {{.Error}}")
    whole = daemon.run(*words, "--format", "{{.ID}} {{.Image}} {{.Error}}", "--no-trunc")

    assert short.stdout == 'task1x000000 nginx:1 "no suitable node (insufficien…"\n'
    assert whole.stdout == f'{task(1).id} {pinned} "{reason}"\n'


def test_ps_reports_services_that_do_not_exist(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.tasks = [task(1)]

    result = daemon.run("service", "ps", "-q", "web", "nope")

    assert result.exit_code == 1
    assert result.stdout == f"{task(1).id}\n"
    assert result.stderr == "no such service: nope\n"


def test_inspect_prints_dockers_json(daemon: FakeDaemon) -> None:
    listed(daemon)

    shown = json.loads(daemon.run("service", "inspect", "web").stdout)

    assert shown[0]["Spec"]["Mode"] == {"Replicated": {"Replicas": 3}}
    assert daemon.run("service", "inspect", "-f", "{{.Spec.Name}}", "web").stdout == "web\n"


def test_inspect_shows_defaults_that_the_service_does_not_have_stored(daemon: FakeDaemon) -> None:
    listed(daemon)

    shown = json.loads(daemon.run("service", "inspect", "web").stdout)[0]["Spec"]

    default = {"Parallelism": 1, "FailureAction": "pause", "MaxFailureRatio": 0, "Order": "stop-first"}
    assert shown["UpdateConfig"] == shown["RollbackConfig"] == {**default, "Monitor": 5_000_000_000}
    restart = shown["TaskTemplate"]["RestartPolicy"]
    assert restart == {"Condition": "any", "Delay": 5_000_000_000, "MaxAttempts": 0}
    assert shown["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"] == 10_000_000_000
    assert not daemon.services[SERVICE_ID].spec.HasField("update_config")


def test_inspect_of_a_missing_service_prints_an_empty_list(daemon: FakeDaemon) -> None:
    result = daemon.run("service", "inspect", "nope")

    assert (result.exit_code, result.stdout, result.stderr) == (1, "[]\n", "no such service: nope\n")


def test_pretty_inspect_is_laid_out_as_dockers(daemon: FakeDaemon) -> None:
    listed(daemon)
    daemon.services[SERVICE_ID].spec.update_config.parallelism = 2
    daemon.services[SERVICE_ID].spec.task_template.resources.limits.memory_bytes = 512 * 1024**2

    result = daemon.run("service", "inspect", "--pretty", "web")

    assert result.stdout == lines(
        "",
        f"ID:\t\t{SERVICE_ID}",
        "Name:\t\tweb",
        "Service Mode:\tReplicated",
        " Replicas:\t3",
        "Placement:",
        "UpdateConfig:",
        " Parallelism:\t2",
        " On failure:\tpause",
        " Monitoring Period: 5s",
        " Max failure ratio: 0",
        " Update order:      stop-first",
        "RollbackConfig:",
        " Parallelism:\t1",
        " On failure:\tpause",
        " Monitoring Period: 5s",
        " Max failure ratio: 0",
        " Rollback order:    stop-first",
        "ContainerSpec:",
        " Image:\t\tnginx:1",
        "Resources:",
        " Limits:",
        "  Memory:\t512MiB",
        "Endpoint Mode:\tvip",
        "Ports:",
        " PublishedPort = 8080",
        "  Protocol = tcp",
        "  TargetPort = 80",
        "  PublishMode = ingress",
    )


@pytest.mark.integration
@pytest.mark.parametrize("words", [("service", "rollback"), ("service", "update", "--rollback")])
def test_rollback_honours_detach_and_quiet(daemon: FakeDaemon, words: tuple[str, ...]) -> None:
    daemon.services[SERVICE_ID] = service(replicas=1)
    daemon.watch = [seen(in_rollout(service(replicas=1, version=9)), task(1), snapshot=True)]

    detached = daemon.run(*words, "--detach", "web")
    waits_before = len(daemon.asked(pb.WatchRequest))
    quiet = daemon.run(*words, "--quiet", "web")
    waits = len(daemon.asked(pb.WatchRequest))
    talking = daemon.run(*words, "web")

    assert (detached.stdout, quiet.stdout) == ("web\n", "web\n")
    assert (waits_before, waits) == (0, 1)
    assert talking.stdout.endswith("verify: Service converged\n")
    assert {request.rollback for request in daemon.asked(pb.UpdateServiceRequest)} == {"previous"}


def test_rm_prints_each_name_and_every_failure(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()

    result = daemon.run("service", "rm", "nope", "web")

    assert result.exit_code == 1
    assert result.stdout == "web\n"
    assert result.stderr == "Error response from daemon: service nope not found\n"
    assert daemon.services == {}
