"""Commands that the client delegates to the daemon, and those that it runs itself."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

import swarmlet
from swarmlet.api import pb
from swarmlet.cli.daemon_commands import DaemonCommands
from swarmlet.cli.delegation import COMMANDS, ran
from swarmlet.cli.root import cli
from tests.unit.cli.fakes import (
    PAYLOAD_ID,
    SERVICE_ID,
    FakeDaemon,
    network,
    node,
    service,
    serving,
    task,
)

STACK = {"com.docker.stack.namespace": "shop"}


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[FakeDaemon]:
    fake = FakeDaemon(tmp_path / "s.sock")
    fake.commands = DaemonCommands(fake.socket)
    fake.services[SERVICE_ID] = service("shop_web")
    fake.services[SERVICE_ID].spec.labels.update(STACK)
    fake.nodes = [node(1, "one"), node(2, "zwei-ü")]
    fake.nodes[1].status.state = pb.NODE_STATE_DOWN
    fake.nodes[1].status.message = "its disk is full"
    fake.tasks = [task(1)]
    fake.networks = [network("front")]
    fake.secrets = [pb.Secret(id=PAYLOAD_ID, spec=pb.SecretSpec(name="key"))]
    fake.configs = [pb.Config(id=PAYLOAD_ID, spec=pb.ConfigSpec(name="conf"))]
    with serving(fake):
        yield fake


def environment(daemon: FakeDaemon, **more: str) -> dict[str, str]:
    return {"SWARMLET_HOST": f"unix://{daemon.socket}", **more}


NAMES = {
    "config": "conf",
    "network": "front",
    "node": "one",
    "secret": "key",
    "service": "shop_web",
    "stack": "shop",
}
LINES = [
    f"{noun} ls" if verb == "ls" else f"{noun} {verb} {NAMES[noun]}"
    for noun, verbs in COMMANDS.items()
    for verb in verbs
]


@pytest.mark.parametrize(
    "line",
    [
        *LINES,
        *(
            "service ls -q",
            "node ls --format json",
            "node inspect --pretty one",
            "service inspect --pretty shop_web",
        ),
        *("service ls --format {{.Name}}", "node ls --filter name=one", "stack services nothing"),
    ],
)
def test_a_delegated_command_prints_what_the_program_itself_prints(
    daemon: FakeDaemon, line: str, capfd: pytest.CaptureFixture[str]
) -> None:
    own = daemon.run(*line.split())
    assert own.exit_code == 0

    assert ran(line.split(), environment(daemon))

    assert capfd.readouterr() == (own.stdout, own.stderr)
    assert own.output


COMPLETED = (
    *(
        "swarmlet se",
        "swarmlet -",
        "swarmlet service rm ",
        "swarmlet node update --availability ",
        "swarmlet stack deploy -c ",
    ),
    *("swarmlet service ls --fi", "swarmlet service create --mode=g"),
)


@pytest.mark.parametrize("shell", ["bash", "zsh"])
@pytest.mark.parametrize("line", COMPLETED)
def test_a_delegated_completion_offers_what_the_program_itself_offers(
    daemon: FakeDaemon, shell: str, line: str, capfd: pytest.CaptureFixture[str]
) -> None:
    words = line.split(" ")
    requested = environment(
        daemon,
        _SWARMLET_COMPLETE=f"{shell}_complete",
        COMP_WORDS="\n".join(words),
        COMP_CWORD=str(len(words) - 1),
    )
    own = CliRunner().invoke(cli, [], prog_name="swarmlet", env=requested)

    assert ran([], requested)

    assert capfd.readouterr() == (own.stdout, "")
    assert own.stdout.strip()


@pytest.mark.parametrize(
    "line",
    [
        *(
            "service ls --bogus",
            "service ls --help",
            "service ls -qh",
            "service ls more",
            "service ps nothing",
        ),
        *(
            "service ls --filter bogus",
            "service ls --format {{.Bogus}}",
            "service rm shop_web",
            "--stale service ls",
        ),
        "service ls --format {{range .}}{{end}}",
    ],
)
def test_failing_or_slow_commands_are_not_delegated_to_the_daemon(
    daemon: FakeDaemon, line: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert not ran(line.split(" ", 4), environment(daemon))

    assert capfd.readouterr() == ("", "")


@pytest.mark.parametrize("line", ["swarmlet lab kill ", "swarmlet -H other service rm "])
def test_completions_that_only_the_client_knows_are_not_delegated(daemon: FakeDaemon, line: str) -> None:
    words = {"COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}

    assert not ran([], environment(daemon, _SWARMLET_COMPLETE="bash_complete", **words))


def test_output_with_escape_sequences_is_not_delegated(daemon: FakeDaemon) -> None:
    daemon.nodes[0].description.hostname = "\x1b[1mone"

    assert not ran(["node", "ls", "--format", "{{.Hostname}}"], environment(daemon))


def test_a_long_listing_is_not_delegated(daemon: FakeDaemon) -> None:
    daemon.tasks = [task(slot, err="e" * 1000) for slot in range(1000)]

    assert not ran(["service", "ps", "shop_web"], environment(daemon))


def test_a_very_large_completion_is_not_delegated(daemon: FakeDaemon) -> None:
    line = {"COMP_WORDS": "swarmlet node rm ", "COMP_CWORD": "3", "_SWARMLET_COMPLETE": "bash_complete"}
    daemon.nodes[0].description.hostname = "n" * 600_000

    assert not ran([], environment(daemon, **line))


def test_a_daemon_whose_installation_was_replaced_runs_no_delegated_command(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert ran(["service", "ls"], environment(daemon))

    monkeypatch.setattr(swarmlet, "__file__", __file__)

    assert not ran(["service", "ls"], environment(daemon))


def test_nothing_is_delegated_if_the_daemon_is_missing_or_older(daemon: FakeDaemon, tmp_path: Path) -> None:
    older = FakeDaemon(tmp_path / "older.sock")
    with serving(older):
        assert not ran(["service", "ls"], environment(older))

    assert not ran(["service", "ls"], environment(older))


IMPORTED = """
import io, os, sys
at_start = set(sys.modules)
def end(status):
    sys.stdout.write(" ".join(sorted(set(sys.modules) - at_start)))
    sys.stdout.flush()
    end_at_once(status)
end_at_once, os._exit = os._exit, end
from swarmlet.cli.main import main
main()
"""
MAY_BE_IMPORTED = (
    "_socket swarmlet swarmlet.cli swarmlet.cli.delegation swarmlet.cli.main "
    "swarmlet.client swarmlet.client.contexts"
)


@pytest.mark.parametrize("completed", ["", "swarmlet service rm "])
def test_delegated_commands_import_only_the_delegation_modules(daemon: FakeDaemon, completed: str) -> None:
    shell = {"_SWARMLET_COMPLETE": "bash_complete", "COMP_WORDS": completed, "COMP_CWORD": "3"}

    done = subprocess.run(
        [sys.executable, "-c", IMPORTED, *([] if completed else ["service", "ls"])],
        env={**os.environ, **environment(daemon, **(shell if completed else {}))},
        capture_output=True,
        text=True,
        check=False,
    )

    assert (done.returncode, done.stderr) == (0, "")
    assert "shop_web" in done.stdout
    assert done.stdout.splitlines()[-1] == MAY_BE_IMPORTED
