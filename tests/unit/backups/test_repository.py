"""Where restic runs, how it gets its credentials, and what users learn of its failures."""

import asyncio
import json

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.backups import repository as restic
from swarmlet.backups.repository import INCOMPLETE, RETRYING_SECONDS_MAX, Restic, ResticError
from swarmlet.backups.restic.layout import DEFAULT_IMAGE
from tests.builders import NOW, a_node, make_store
from tests.sim.harness.world.clock import run_virtually
from tests.unit.control.backups import a_swarm_with_backups

RETRY = b"Load(<config/0>) returned error, retrying after 1s: x509: certificate signed by unknown authority\n"


def a_host(name, *, runtime="docker", **fields):
    node = a_node(name, id=name, **fields)
    node.description.engine.runtime = runtime
    return node


def about_file(reason):
    error = {"message_type": "error", "error": {"message": f"open /f: {reason}"}, "during": "archival"}
    return {"stderr": json.dumps(error, separators=(",", ":")).encode() + b"\n"}


class Program:
    """restic in a one-off task. Its steps are outputs, and pauses in seconds."""

    def __init__(self, *steps, nodes=None):
        self.steps = steps
        self.view = make_store(*a_swarm_with_backups(), *(nodes or [a_host("own")])).view
        self.restic = Restic(self.view, self, own_id=lambda: "own", now=lambda: NOW)

    async def run_task(self, make_task, inputs, spec):
        self.task = make_task(self.view, "task")
        self.input = [message.stdin async for message in inputs if spec.stdin]
        for step in self.steps:
            if isinstance(step, dict):
                yield pb.ExecOutput(**step)
            else:
                await asyncio.sleep(step)


async def test_the_password_is_in_the_first_line_of_the_input_and_not_in_the_stored_task():
    async def inputs():
        yield pb.ExecInput(stdin=b"data")

    program = Program(
        {"started": {}}, {"stdout": b"a"}, {"stderr": b"note\n"}, {"stdout": b"b"}, {"exit_code": 0}
    )
    mount = pb.Mount(source="data", target="/volumes/data")

    assert await program.restic.run(["backup"], node_id="other", mounts=[mount], inputs=inputs()) == b"ab"

    setup, data = program.input
    task, container = program.task, program.task.spec.container_spec
    assert (b"RESTIC_PASSWORD=one" in setup, data) == (True, b"data")
    assert b"RESTIC_PASSWORD" not in task.SerializeToString()
    assert (task.id, task.node_id, task.status.timestamp.seconds) == ("task", "other", NOW.timestamp())
    assert (container.image, container.args, container.mounts[0]) == (DEFAULT_IMAGE, ["backup"], mount)
    assert container.open_stdin and container.privileges.no_new_privileges


async def test_restic_runs_on_the_leader_or_another_manager_or_any_ready_node_with_an_engine():
    unfit = [a_host("a", runtime="process"), a_host("b", state=pb.NODE_STATE_DOWN)]
    fit = [a_host("own", manager_status={}), a_host("manager", manager_status={}), a_host("c")]

    for start, expected in enumerate(fit):
        program = Program({"exit_code": 0}, nodes=[*unfit, *fit[start:]])
        await program.restic.run(["check"])
        assert program.task.node_id == expected.id
    with pytest.raises(FailedPrecondition, match="no node with a Docker Engine is ready"):
        await Program(nodes=unfit).restic.run(["check"])


async def test_only_snapshots_of_swarms_are_listed_oldest_first():
    listed = [
        {"id": name, "time": f"2026-01-0{day}T00:00:00Z", "tags": tags}
        for name, day, tags in (("new", 3, ["state"]), ("foreign", 2, None), ("old", 1, ["dump"]))
    ]
    program = Program({"stdout": json.dumps(listed).encode()}, {"exit_code": 0})

    assert [each.id for each in await program.restic.snapshots("--host", "c1")] == ["old", "new"]
    assert program.task.spec.container_spec.args[-2:] == ["--host", "c1"]


@pytest.mark.parametrize(
    ("steps", "exit_code", "reason"),
    [
        ([], restic.NO_REPOSITORY, "there is no repository at s3:"),
        ([], restic.LOCKED, "is locked by another run"),
        ([], restic.WRONG_PASSWORD, "in the secret backup is not the password"),
        ([], 2, "status 2: it gave no reason$"),
        ([{"stderr": b"Fatal: no \x1b"}, {"stderr": b"way\n\nno way\n"}], 1, "status 1: no way$"),
        ([{"stderr": b"a\nb\nc\nd\n"}], 1, "status 1: b; c; d$"),
        ([{"stderr": b'{"message":"unfinished"}'}], 1, "status 1: unfinished$"),
        (
            [about_file("no such file or directory"), about_file("denied")],
            INCOMPLETE,
            "everything: open /f: denied$",
        ),
        ([about_file("no such file or directory")], 1, "status 1"),
        ([], INCOMPLETE, "could not read everything"),
    ],
)
async def test_a_failure_has_its_reason_its_status_and_the_output_so_far(steps, exit_code, reason):
    with pytest.raises(ResticError, match=reason) as failure:
        await Program({"stdout": b"summary"}, *steps, {"exit_code": exit_code}).restic.run(["backup"])

    assert (failure.value.exit_code, failure.value.output) == (exit_code, b"summary")


async def test_files_that_vanish_during_a_backup_are_no_failure():
    program = Program(
        about_file("no such file or directory"), {"stdout": b"saved"}, {"exit_code": INCOMPLETE}
    )

    assert await program.restic.run(["backup"]) == b"saved"


@pytest.mark.parametrize(
    ("steps", "reason"),
    [
        ([], "status 1"),
        ([{"stdout": b"12345"}, {"stdout": b"6"}, 3600], "restic ls printed more than"),
        ([{"stderr": b"Save(<data/1>) failed: quota\n"}, 3600], "bucket takes no more data: quota$"),
        (
            [{"stderr": RETRY}, RETRYING_SECONDS_MAX + 1, {"stderr": RETRY}, 3600],
            "keeps failing: x509: .* CA to the secret backup$",
        ),
        (
            [{"stderr": RETRY}, 60, {"stderr": b"x returned error, retrying after 2s: refused\n"}, 3600],
            "keeps failing: refused$",
        ),
    ],
)
def test_restic_is_aborted_on_excess_output_a_full_bucket_or_endless_retries(monkeypatch, steps, reason):
    monkeypatch.setattr(restic, "OUTPUT_BYTES_MAX", 5)

    with pytest.raises(ResticError, match=reason) as failure:
        run_virtually(lambda: Program(*steps).restic.run(["ls"]))

    assert failure.value.exit_code == 1


def test_a_successful_retry_resets_the_retry_timeout():
    trouble = [
        {"stderr": RETRY},
        RETRYING_SECONDS_MAX - 1,
        {"stderr": RETRY + b"operation successful after 2\n"},
    ]
    program = Program(100, *trouble, 100, *trouble, {"stdout": b"done"}, {"exit_code": 0})

    assert run_virtually(lambda: program.restic.run(["backup"])) == b"done"
