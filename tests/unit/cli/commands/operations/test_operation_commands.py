"""The commands exec, stats, events, df and prune, against a fake daemon."""

import json
import subprocess
import sys
from pathlib import Path

import grpc
import pytest

from swarmlet.api import pb
from swarmlet.cli.commands.service import stats
from tests.unit.cli.fakes import NODE_IDS, FakeDaemon, lines, network, node

STARTED = pb.ExecOutput(started=pb.ExecStarted(task_id="t"))


def test_exec_passes_streams_and_exit_code_through(daemon: FakeDaemon) -> None:
    output = [pb.ExecOutput(stdout=b"out\xff"), pb.ExecOutput(stderr=b"err"), pb.ExecOutput(exit_code=42)]
    daemon.outputs = [STARTED, *output]

    result = daemon.run(
        *("service", "exec", "-e", "A=b", "-e", "UNSET", "-u", "me", "-w", "/tmp", "web.2", "ls", "-l"),
        env={"UNSET": None},
    )

    assert (result.exit_code, result.stdout_bytes, result.stderr) == (42, b"out\xff", "err")
    (requested,) = daemon.asked(pb.ExecRequest)
    assert requested.reference == "web.2"
    assert requested.spec == pb.ExecSpec(command=["ls", "-l"], env=["A=b"], user="me", dir="/tmp")


def test_detached_exec_sends_its_flags_and_attaches_no_streams(daemon: FakeDaemon, tmp_path: Path) -> None:
    daemon.outputs = [STARTED, pb.ExecOutput(exit_code=0)]
    variables = tmp_path / "variables"
    variables.write_text("A=file\nB=file\n")

    flags = ("-d", "-i", "-t", "--privileged", "--env-file", str(variables), "--env", "A=flag")
    result = daemon.run("service", "exec", *flags, "web", "sleep", "9")

    assert (result.exit_code, result.output) == (0, "")
    (requested,) = daemon.asked(pb.ExecRequest)
    assert (requested.spec.detach, requested.spec.privileged, requested.spec.stdin) == (True, True, False)
    assert list(requested.spec.env) == ["B=file", "A=flag"]


def test_exec_is_retried_only_if_the_command_has_not_started(daemon: FakeDaemon) -> None:
    daemon.outputs, daemon.lost_streams = [STARTED], 1
    lost = daemon.run("service", "exec", "web", "true")

    daemon.outputs = [STARTED, pb.ExecOutput(exit_code=0)]
    daemon.fail("Exec", (grpc.StatusCode.UNAVAILABLE, "the swarm's leader has just changed"))
    refused_once = daemon.run("service", "exec", "web", "true")

    assert (lost.exit_code, lost.stderr) == (1, "Error response from daemon: the manager was lost\n")
    assert refused_once.exit_code == 0
    assert len(daemon.asked(pb.ExecRequest)) == 3


def test_interactive_exec_with_a_tty_fails_if_stdin_is_no_terminal(daemon: FakeDaemon) -> None:
    result = daemon.run("service", "exec", "-it", "web", "sh")

    assert (result.exit_code, result.stderr) == (1, "the input device is not a TTY\n")


@pytest.mark.integration
def test_detach_keys_that_arrive_in_one_read_still_detach(daemon: FakeDaemon) -> None:
    daemon.outputs = [STARTED]
    # A shell that starts the tests in the background has them ignore interrupts.
    interruptible = ["env", "--default-signal=INT", sys.executable, "-m", "swarmlet"]

    done = subprocess.run(
        [*interruptible, "-H", str(daemon.socket), "service", "attach", "web"],
        input=b"\x10\x11",
        capture_output=True,
        timeout=60,
        check=False,
    )

    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")


def test_stats_are_one_table_of_all_nodes(daemon: FakeDaemon) -> None:
    daemon.nodes = [node(1, "one"), node(2, "two")]
    first = pb.TaskStats(
        task_id="a" * 25,
        name="web.1",
        cpu_percent=12.345,
        memory_bytes=1 << 20,
        memory_limit_bytes=1 << 22,
        received_bytes=1450,
        pids=3,
    )
    second = pb.TaskStats(task_id="b" * 25, name="web.2", memory_limit_bytes=1 << 30)
    daemon.stats = [
        pb.ServiceStatsResponse(stats=pb.NodeStats(node_id=NODE_IDS[1], tasks=[second])),
        pb.ServiceStatsResponse(warnings=["no stats of node three: it is not available"]),
        pb.ServiceStatsResponse(stats=pb.NodeStats(node_id=NODE_IDS[0], tasks=[first])),
    ]

    result = daemon.run("service", "stats", "--no-stream", "web")

    rows = [line.split("  ") for line in result.stdout.splitlines()]
    assert [[cell.strip() for cell in row if cell] for row in rows] == [
        ["TASK ID", "NAME", "NODE", "CPU %", "MEM USAGE / LIMIT", "MEM %", "NET I/O", "BLOCK I/O", "PIDS"],
        ["a" * 12, "web.1", "one", "12.35%", "1MiB / 4MiB", "25.00%", "1.45kB / 0B", "0B / 0B", "3"],
        ["b" * 12, "web.2", "two", "0.00%", "0B / 1GiB", "0.00%", "0B / 0B", "0B / 0B", "0"],
    ]
    assert result.stderr == "no stats of node three: it is not available\n"
    assert daemon.asked(pb.ServiceStatsRequest) == [pb.ServiceStatsRequest(references=["web"])]


def test_stats_of_a_node_that_stops_reporting_are_dropped(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its tasks run elsewhere by then."""
    monkeypatch.setattr(stats, "SILENT_TIMEOUT_SECONDS", 0)
    daemon.stats = [
        pb.ServiceStatsResponse(stats=pb.NodeStats(node_id=node_id, tasks=[pb.TaskStats(name="web.1")]))
        for node_id in NODE_IDS
    ]

    result = daemon.run("service", "stats", "--format", "{{.Node}}")

    assert result.stdout == lines(*NODE_IDS)


def an_event(index: int, name: str) -> pb.Event:
    event = pb.Event(type="service", action="create", actor_id="s", index=index, attributes={"name": name})
    event.time.FromJsonString("2026-01-02T03:04:05.000000006Z")
    return event


def test_events_use_dockers_format_and_resume_after_a_lost_stream(daemon: FakeDaemon) -> None:
    daemon.events = [pb.EventsResponse(events=[an_event(7, "web")])]
    daemon.lost_streams = 1

    result = daemon.run("system", "events", "--filter", "type=service", "--since", "1", env={"TZ": "UTC"})

    assert result.stdout == lines(*["2026-01-02T03:04:05.000000006Z service create s (name=web)"] * 2)
    first, again = daemon.asked(pb.EventsRequest)
    assert (first.after_index, again.after_index) == (0, 7)
    assert first.filters == [pb.Filter(key="type", values=["service"])]


def test_events_can_be_printed_in_dockers_json_format(daemon: FakeDaemon) -> None:
    daemon.events = [pb.EventsResponse(events=[an_event(7, "web")])]

    whole = daemon.run("system", "events", "--format", "json")
    part = daemon.run("system", "events", "--format", "{{.Action}} {{.Actor.Attributes.name}}")

    assert json.loads(whole.stdout) == {
        "Type": "service",
        "Action": "create",
        "Actor": {"ID": "s", "Attributes": {"name": "web"}},
        "scope": "swarm",
        "time": 1767323045,
        "timeNano": 1767323045000000006,
    }
    assert part.stdout == "create web\n"


def test_disk_usage_is_shown_per_node_and_a_missing_node_is_an_error(daemon: FakeDaemon) -> None:
    daemon.nodes = [node(1, "one"), node(2, "two")]
    kind = pb.DiskUsageKind(
        type="Images", total=5, active=2, size_bytes=16_430_000, reclaimable_bytes=11_630_000
    )
    daemon.disk_usage = [
        pb.NodeDiskUsage(node_id=NODE_IDS[1], error="it is not available"),
        pb.NodeDiskUsage(node_id=NODE_IDS[0], kinds=[kind]),
    ]

    result = daemon.run("system", "df")

    assert result.stdout == lines(
        "NODE      TYPE      TOTAL     ACTIVE    SIZE      RECLAIMABLE",
        "one       Images    5         2         16.43MB   11.63MB (70%)",
    )
    assert (result.exit_code, result.stderr) == (1, "no disk usage of node two: it is not available\n")


def test_df_and_prune_report_each_node_once_after_a_retry(daemon: FakeDaemon) -> None:
    images = pb.DiskUsageKind(type="Images")
    daemon.disk_usage = [
        pb.NodeDiskUsage(node_id="a", error="away"),
        pb.NodeDiskUsage(node_id="b", kinds=[images]),
    ]
    daemon.pruned = [pb.NodePruned(node_id="a", error="away")]

    daemon.lost_streams = 1
    used = daemon.run("system", "df", "--format", "{{.Node}}")
    daemon.lost_streams = 1
    pruned = daemon.run("system", "prune", "--force")

    assert (used.stdout, used.stderr) == ("b\n", "no disk usage of node a: away\n")
    assert pruned.stderr == "node a was not pruned: away\n"


def test_disk_usage_is_shown_item_by_item(daemon: FakeDaemon) -> None:
    daemon.nodes = [node(1, "one")]
    image = pb.DiskUsageItem(
        id="sha256:" + "a" * 64, name="host:5000/web:1", size_bytes=3000, shared_bytes=1000
    )
    volume = pb.DiskUsageItem(name="data", size_bytes=5, uses=2)
    kinds = [
        pb.DiskUsageKind(type="Images", items=[image]),
        pb.DiskUsageKind(type="Local Volumes", items=[volume]),
        pb.DiskUsageKind(type="Build Cache", size_bytes=7),
    ]
    daemon.disk_usage = [pb.NodeDiskUsage(node_id=NODE_IDS[0], kinds=kinds)]

    output = daemon.run("system", "df", "--verbose").stdout

    rows = [line.split() for line in output.splitlines()]
    assert ["one", "host:5000/web", "1", "a" * 12, "3kB", "1kB", "2kB", "0"] in rows
    assert ["one", "data", "2", "5B"] in rows
    assert "Containers space usage:\n" in output and "Build cache usage: 7B\n" in output
    assert daemon.asked(pb.DiskUsageRequest) == [pb.DiskUsageRequest(verbose=True)]


def test_pruning_is_narrowed_by_filters(daemon: FakeDaemon) -> None:
    filters = ("until=2026-01-01T00:00:00Z", "label=tier=web", "label!=keep")
    flags = [word for each in filters for word in ("--filter", each)]

    unasked = daemon.run("system", "prune", *flags)
    daemon.run("system", "prune", "--force", *flags)

    assert "  Items to be pruned will be filtered with:\n  - until=2026-01-01T00:00:00Z\n" in unasked.stdout
    (request,) = daemon.asked(pb.PruneRequest)
    assert request.options.until.ToJsonString() == "2026-01-01T00:00:00Z"
    assert (list(request.options.labels), request.options.without_label) == (["tier=web"], "keep")


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        (("--volumes", "--filter", "until=1h"), 'The "until" filter is not supported with "--volumes"'),
        (("--filter", "label!=a", "--filter", "label!=b"), "more than one label! filter specified"),
        (("--filter", "name=a"), "invalid filter 'name'"),
    ],
)
def test_prune_with_unsupported_options_fails_and_sends_no_request(
    daemon: FakeDaemon, flags: tuple[str, ...], reason: str
) -> None:
    result = daemon.run("system", "prune", "--force", *flags)

    assert result.exit_code == 1 and reason in result.stderr
    assert daemon.asked(pb.PruneRequest) == []


def test_prune_asks_for_confirmation(daemon: FakeDaemon) -> None:
    daemon.nodes = [node(1, "one")]
    daemon.networks = [network("front")]
    daemon.pruned = [pb.NodePruned(node_id=NODE_IDS[0], images=["untagged: a:1"], reclaimed_bytes=1500)]

    unasked = daemon.run("system", "prune")
    forced = daemon.run("system", "prune", "--force", "--all")

    assert unasked.exit_code == 1
    assert "  - all networks not used by at least one container\n" in unasked.stdout
    assert "WARNING! This will remove" in unasked.stdout and "use --force" in unasked.stderr
    assert forced.stdout == lines(
        *("Deleted Images on one:", "untagged: a:1", ""),
        *("Deleted Networks:", "front", "", "Total reclaimed space: 1.5kB"),
    )
    assert [each.network_id for each in daemon.asked(pb.RemoveNetworkRequest)] == [daemon.networks[0].id]
    assert daemon.asked(pb.PruneRequest) == [pb.PruneRequest(options=pb.PruneOptions(all_images=True))]
