"""`service logs`."""

import time
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from swarmlet.api import pb
from swarmlet.cli.commands.service import logs
from swarmlet.cli.commands.service.logs import by_time
from swarmlet.client import client
from tests.unit.cli.fakes import NODE_IDS, SERVICE_ID, FakeDaemon, node, service, task


def test_log_lines_are_prefixed_with_task_and_node(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service(replicas=10)
    daemon.nodes = [node(1, "one")]
    daemon.tasks = [task(1)]
    line = pb.LogLine(
        task_id=task(1).id,
        node_id=NODE_IDS[0],
        service_id=SERVICE_ID,
        stream=pb.LOG_STREAM_STDOUT,
        data=b"hello",
    )
    line.timestamp.FromJsonString("2026-01-02T03:04:05.000000006Z")
    problem = pb.LogLine()
    problem.CopyFrom(line)
    problem.stream = pb.LOG_STREAM_STDERR
    problem.data = b"\xff!"
    daemon.logs = [pb.ServiceLogsResponse(lines=[line, problem], warnings=["two is down"])]

    plain = daemon.run("service", "logs", "--tail", "7", "web")
    stamped = daemon.run("service", "logs", "-t", "--no-task-ids", "web")
    raw = daemon.run("service", "logs", "--raw", "web")
    bare = daemon.run(
        "service", "logs", "--no-resolve", "--details", "--since", "2026-01-02T03:04:05Z", "web"
    )

    # As with Docker: what reads them must know that lines are missing.
    assert plain.exit_code == 1
    assert plain.stdout == "web.1.task1x000000@one     | hello\n"
    assert plain.stderr_bytes == b"two is down\nweb.1.task1x000000@one     | \xff!\n"
    assert stamped.stdout == "2026-01-02T03:04:05.000000006Z web.1@one     | hello\n"
    assert raw.stdout == "hello\n"
    assert bare.stdout == f"{SERVICE_ID}.1.task1x000000@{NODE_IDS[0]}     |  hello\n"
    assert daemon.asked(pb.ServiceLogsRequest)[3].options.since.ToJsonString() == "2026-01-02T03:04:05Z"
    assert daemon.asked(pb.ServiceLogsRequest)[0].options.tail == 7
    assert daemon.asked(pb.ServiceLogsRequest)[1].options.tail == -1


def test_followed_logs_show_untruncated_ids_on_request(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.tasks = [task(1)]
    daemon.logs = [
        pb.ServiceLogsResponse(lines=[pb.LogLine(task_id=task(1).id, service_id=SERVICE_ID, data=b"hello")])
    ]

    result = daemon.run("service", "logs", "--follow", "--no-trunc", "web")

    assert result.stdout.startswith(f"web.1.{task(1).id}@")
    assert daemon.asked(pb.ServiceLogsRequest)[0].options.follow


@pytest.mark.parametrize(
    ("flags", "said"), [((), "0 1 2 2b 3 4 5"), (("--follow",), "0 1 2 2b 3 5 4")], ids=["all", "follow"]
)
def test_existing_lines_of_different_tasks_are_sorted_by_time(
    daemon: FakeDaemon, flags: tuple[str, ...], said: str
) -> None:
    daemon.services[SERVICE_ID] = service()

    def lines(number: int, *texts: str) -> pb.ServiceLogsResponse:
        found = [
            pb.LogLine(task_id=task(number).id, stream=pb.LOG_STREAM_STDOUT, data=text.encode())
            for text in texts
        ]
        for line, text in zip(found, texts, strict=True):
            line.timestamp.FromSeconds(int(text[0]))
        return pb.ServiceLogsResponse(lines=found)

    history = [lines(1, "1", "3"), lines(2, "0", "2", "2b")]
    for response in history:
        response.is_history = bool(flags)
    daemon.logs = [*history, pb.ServiceLogsResponse(), lines(1, "5"), lines(2, "4")]

    result = daemon.run("service", "logs", "--raw", *flags, "web")

    assert result.stdout.split() == said.split()


@pytest.mark.parametrize(("is_incomplete", "status"), [(False, 0), (True, 1)])
def test_following_logs_fails_only_if_missing_lines_never_arrive(
    daemon: FakeDaemon, is_incomplete: bool, status: int
) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.logs = [
        pb.ServiceLogsResponse(warnings=["two is down"]),
        pb.ServiceLogsResponse(is_incomplete=is_incomplete),
    ]

    result = daemon.run("service", "logs", "--follow", "web")

    assert (result.exit_code, result.stderr) == (status, "two is down\n")


def test_lines_beyond_the_sort_limit_are_still_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "SORTED_BYTES_MAX", 2_000)
    times = [5, 4, 3, 9, 8, 7, 6]

    shown = [line.timestamp.seconds for line in by_time(pb.LogLine(timestamp={"seconds": t}) for t in times)]

    assert shown == [3, 4, 5, 6, 7, 8, 9]


def test_lines_that_came_before_an_error_are_shown() -> None:
    def lines() -> Iterator[pb.LogLine]:
        yield pb.LogLine(data=b"hello")
        raise EOFError

    shown = by_time(lines())

    assert next(shown).data == b"hello"
    with pytest.raises(EOFError):
        next(shown)


def test_a_slot_reference_is_sent_to_the_daemon_unchanged(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()

    result = daemon.run("service", "logs", "web.2")

    assert result.exit_code == 0, result.output
    assert daemon.asked(pb.ServiceLogsRequest)[0].reference == "web.2"


def test_logs_of_an_unknown_service_fail(daemon: FakeDaemon) -> None:
    result = daemon.run("service", "logs", "nope")

    assert (result.exit_code, result.stderr) == (1, "no such task or service: nope\n")


def test_logs_resume_on_another_manager_at_the_point_of_interruption(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.tasks = [task(1)]
    line = pb.LogLine(task_id=task(1).id, stream=pb.LOG_STREAM_STDOUT, data=b"hello")
    line.timestamp.FromJsonString("2026-01-02T03:04:05Z")
    daemon.logs = [pb.ServiceLogsResponse(lines=[line])]
    daemon.lost_streams = 1

    result = daemon.run("service", "logs", "--raw", "web")

    assert (result.exit_code, result.stdout) == (0, "hello\n")
    first, again = daemon.asked(pb.ServiceLogsRequest)
    assert not first.options.since_of_task
    assert again.options.since_of_task[line.task_id].ToJsonString() == "2026-01-02T03:04:03Z"


def test_followed_logs_of_a_quiet_service_go_on_with_another_manager(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.lost_streams = 1
    # The manager was lost after minutes without a line.
    clock = {"monotonic": lambda: 0.0 if daemon.lost_streams else 300.0}
    monkeypatch.setattr(client, "time", SimpleNamespace(**{**vars(time), **clock}))

    result = daemon.run("service", "logs", "--follow", "web")

    assert (result.exit_code, result.stderr) == (0, "")
    assert len(daemon.asked(pb.ServiceLogsRequest)) == 2


def test_details_of_the_logging_driver_are_shown_before_the_line(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    line = pb.LogLine(stream=pb.LOG_STREAM_STDOUT, data=b"hello", details={"tier": "web", "env": "x"})
    daemon.logs = [pb.ServiceLogsResponse(lines=[line])]

    result = daemon.run("service", "logs", "--details", "--raw", "web")

    assert result.stdout == "env=x,tier=web hello\n"
    assert daemon.asked(pb.ServiceLogsRequest)[0].options.details


def test_the_logs_of_a_service_with_a_terminal_carry_task_and_node_too(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.services[SERVICE_ID].spec.task_template.container_spec.tty = True
    daemon.nodes, daemon.tasks = [node(1, "one")], [task(1)]
    line = pb.LogLine(task_id=task(1).id, node_id=NODE_IDS[0], service_id=SERVICE_ID, data=b"doors open")
    daemon.logs = [pb.ServiceLogsResponse(lines=[line])]

    result = daemon.run("service", "logs", "--no-task-ids", "web")

    assert (result.exit_code, result.stdout) == (0, "web.1@one    | doors open\n")


def test_raw_logs_keep_carriage_returns(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    lines = [pb.LogLine(service_id=SERVICE_ID, data=b"id,name", has_carriage_return=True)]
    daemon.logs = [pb.ServiceLogsResponse(lines=lines)]

    assert daemon.run("service", "logs", "--raw", "web").stdout_bytes == b"id,name\r\n"


def test_followed_logs_name_a_node_and_a_service_that_came_later(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()

    def responses():
        daemon.nodes = [node(1, "late")]
        daemon.services["later"] = pb.Service(id="later", spec=pb.ServiceSpec(name="api"))
        line = pb.LogLine(service_id="later", node_id=NODE_IDS[0], data=b"hello")
        yield pb.ServiceLogsResponse(lines=[line])

    daemon.logs = responses()

    assert daemon.run("service", "logs", "-f", "--no-task-ids", "web").stdout == "api.0@late    | hello\n"
