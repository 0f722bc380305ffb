"""Secrets through the command line: delivery, updates, and no traces on disk."""

import hashlib

from tests.e2e import canary
from tests.e2e.labs import SLEEPER, Commands, Daemons

READER = (
    *("none", "sh", "-c"),
    "echo $(sha256sum < $SWARMLET_SECRETS_DIR/password) $(cat $SWARMLET_CONFIGS_DIR/where); exec sleep 3600",
)
"""Says which secret it has without telling it, and what its config says."""


def test_a_secret_follows_updates_and_exists_only_in_memory_on_nodes_that_use_it(
    healthy_lab: Commands,
) -> None:
    old, new = canary.fresh(), canary.fresh()
    healthy_lab.swarmlet("secret", "create", "key", "-", stdin=old)
    healthy_lab.swarmlet(
        *("config", "create", "--template-driver", "golang", "where", "-"),
        stdin="{{.Node.Hostname}} {{.Task.Slot}}",
    )
    given = ("--secret", "source=key,target=password", "--config", "where")
    healthy_lab.create("reader", "--constraint", "node.hostname==manager2", *given, *READER)

    output = [f"{_digest(old)} - manager2 1"]
    healthy_lab.until(lambda: _said(healthy_lab) == output, "the secret and the config in the task")
    (held,) = canary.files_with(old, healthy_lab.directory, canary.MEMORY)
    assert held.is_relative_to(canary.MEMORY) and healthy_lab.tasks("reader")[0]["ID"] in held.parts
    assert canary.processes_with(old) == []

    shown = healthy_lab.swarmlet("secret", "update", "key", "-", stdin=new)
    assert shown.startswith("key\nupdating service reader\n") and "converged" in shown
    output.append(f"{_digest(new)} - manager2 1")
    healthy_lab.until(lambda: _said(healthy_lab) == output, "the new secret")
    assert canary.files_with(old, healthy_lab.directory, canary.MEMORY) == []

    healthy_lab.swarmlet("service", "rollback", "reader")
    output.append(output[0])
    healthy_lab.until(lambda: _said(healthy_lab) == output, "the old secret again")
    refused = healthy_lab.swarmlet("secret", "rm", "key", fails=True)
    assert "secret 'key' is in use by the following service: reader" in refused

    healthy_lab.swarmlet("service", "rm", "reader")
    healthy_lab.until(lambda: not canary.files_with(old, canary.MEMORY), "the file gone with its task")
    healthy_lab.swarmlet("secret", "rm", "key")
    healthy_lab.swarmlet("config", "rm", "where")
    assert canary.files_with(old, healthy_lab.directory) + canary.files_with(new, healthy_lab.directory) == []


def test_a_secret_as_a_variable_follows_its_updates_and_reaches_no_disk(healthy_lab: Commands) -> None:
    old, new = canary.fresh(), canary.fresh()
    healthy_lab.swarmlet("secret", "create", "key", "-", stdin=f"{old}\n")
    script = 'echo $(printf %s "$KEY" | sha256sum); exec sleep 3600'
    healthy_lab.create("reader", "--secret", "source=key,env=KEY", "none", "sh", "-c", script)
    healthy_lab.until(lambda: _said(healthy_lab) == [f"{_digest(old)} -"], "the variable in the task")

    healthy_lab.swarmlet("secret", "update", "key", "-", stdin=new)

    healthy_lab.until(lambda: _said(healthy_lab)[-1] == f"{_digest(new)} -", "the new value")
    assert canary.files_with(new, healthy_lab.directory) == []
    healthy_lab.swarmlet("service", "rm", "reader")
    healthy_lab.swarmlet("secret", "rm", "key")


def test_a_node_that_leaves_keeps_no_secret(daemons: Daemons) -> None:
    secret = canary.fresh()
    node = daemons.ready("manager1")
    node.swarmlet("swarm", "init")
    node.swarmlet("secret", "create", "key", "-", stdin=secret)
    node.create("reader", "--secret", "key", *SLEEPER)
    assert canary.files_with(secret, canary.MEMORY)

    node.swarmlet("swarm", "leave", "--force")

    assert canary.files_with(secret, daemons.directory, canary.MEMORY) == []


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _said(commands: Commands) -> list[str]:
    """What the reader's tasks have said, the eldest first."""
    lines = commands.swarmlet("service", "logs", "--raw", "--timestamps", "reader").splitlines()
    return [line.split(" ", 1)[1] for line in sorted(lines)]
