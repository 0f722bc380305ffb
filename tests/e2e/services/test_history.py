"""Revisions and authors on three real managers: through a follower, a new leader, restarts and a backup."""

import getpass
import json
import shutil
import time

import pytest

from swarmlet.api import pb
from swarmlet.api.v1.control_pb2_grpc import ControlStub
from swarmlet.api.wire import AUTHOR_METADATA
from tests.e2e.labs import running_lab

pytestmark = pytest.mark.timeout(400)

MANAGERS = ("manager1", "manager2", "manager3")
USER = f"user:{getpass.getuser()}"


def audit_log(lab, node, author):
    words = ("system", "events", "--since", "1h", "--until", str(time.time()), "--filter", f"author={author}")
    return lab.rows(*words, node=node)


def revisions(lab, node):
    lines = lab.swarmlet(
        "service", "history", "--format", "{{.Revision}} {{.Author}} {{.Changes}}", "web", node=node
    )
    return lines.splitlines()


@pytest.mark.slow
def test_revision_authors_survive_failover_restarts_and_the_loss_of_all_managers(tmp_path):
    with running_lab("--managers", "3", "--workers", "0") as lab:
        leader = lab.leader()
        follower = next(name for name in MANAGERS if name != leader)
        lab.host = f"unix://{lab.directory / follower / 'swarmlet.sock'}"
        lab.create("web", "--rollback-monitor", "500ms", "web:1", "sleep", "3600")
        lab.swarmlet(
            "service", "update", "--no-resolve-image", "--image", "web:2", "--env-add", "KEY=hunter2", "web"
        )
        lab.swarmlet(
            *("service", "update", "--update-failure-action", "rollback", "--args", "false", "web"),
            fails=True,
        )
        lab.swarmlet("service", "scale", "web=2")
        lab.swarmlet("service", "rollback", "--to", "1", "web")
        lab.swarmlet("service", "exec", "web.1", "echo", "hunter2")
        claimed = [(AUTHOR_METADATA, pb.Author(kind="user", name="somebody").SerializeToString().decode())]
        secret = pb.CreateSecretRequest(spec=pb.SecretSpec(name="key", data=b"hunter2"))
        ControlStub(lab.channel(follower)).CreateSecret(secret, metadata=claimed)

        history, log = revisions(lab, follower), audit_log(lab, follower, "user")
        assert history == [
            f"1 {USER} created",
            f"2 {USER} image web:1 -> web:2, env KEY added",
            f"3 {USER} args, update config",
            "4 controller:auto-rollback rollback to 2: args, update config",
            f"5 {USER} rollback to 1: image web:2 -> web:1, env KEY removed",
        ]
        assert lab.replicas("web") == "2/2"
        assert 'Image: "web:1" -> "web:2"' in lab.swarmlet("service", "history", "--revision", "2", "web")
        attributes = [event["Actor"]["Attributes"] for event in log]
        assert [each["operation"] for each in attributes][-7:] == [
            "CreateService",
            *["UpdateService"] * 4,
            "Exec",
            "CreateSecret",
        ]
        assert {(each["author"], each["author.node"]) for each in attributes[-7:]} == {(USER, follower)}
        assert "hunter2" not in json.dumps(log)
        assert len(audit_log(lab, leader, "auto-rollback")) == 1

        lab.lab("kill", leader)
        assert lab.until(lambda: revisions(lab, follower), "a new leader") == history
        lab.lab("kill", *(name for name in MANAGERS if name != leader))
        for name in MANAGERS:
            lab.lab("start", name)
        for name in MANAGERS:
            assert lab.until(lambda name=name: revisions(lab, name), "a leader") == history
            assert audit_log(lab, name, "user") == log

        backup = str(tmp_path / "backup")
        lab.swarmlet("system", "backup", "--insecure", backup)
        lab.lab("kill", *MANAGERS)
        shutil.rmtree(lab.directory / "manager1" / "state")
        lab.lab("start", "manager1")
        lab.swarmlet("system", "restore", backup, node="manager1")
        *earlier, last = audit_log(lab, "manager1", "user")
        assert (revisions(lab, "manager1"), earlier) == (history, log)
        assert (last["Type"], last["Action"]) == ("cluster", "backup")
