"""Contexts, the choice of a daemon, and what may be given as a host."""

import os

import pytest
from click.testing import CliRunner

from swarmlet.cli.commands.node_install import join_request
from swarmlet.cli.root import cli
from swarmlet.client import contexts
from swarmlet.client.errors import CliError
from swarmlet.client.remote.ssh import Destination


@pytest.fixture(autouse=True)
def own_settings(tmp_path, monkeypatch):
    monkeypatch.setenv("SWARMLET_CONFIG", str(tmp_path / "config"))
    monkeypatch.delenv("SWARMLET_HOST", raising=False)
    # No ssh to be found: nothing here is to connect.
    monkeypatch.setenv("PATH", str(tmp_path))


def run(line, status=0):
    result = CliRunner().invoke(cli, line.split(), prog_name="swarmlet")
    assert result.exit_code == status, result.output
    return result.output


def test_a_context_is_created_used_listed_and_removed(daemon):
    run(f"context create here {daemon.socket}")
    run("context create prod ann@one ssh://two:2222 ann@one")

    run("context use here")

    assert "Swarm:" in run("info")
    assert [line.split() for line in run("context ls").splitlines()[2:]] == [
        ["here", "*", f"unix://{daemon.socket}"],
        ["prod", "ssh://ann@one,ssh://two:2222"],
    ]
    assert "is in use" in run("context rm here", 1)
    run("context rm --force here prod nothing")
    assert run("context ls --format {{.Name}}:{{.Current}}") == "default:true\n"


def test_flags_override_variables_which_override_the_current_context():
    for name in ("flag", "variable", "current"):
        contexts.save(name, [f"ssh://{name}"])
    contexts.select("current")
    both = {"SWARMLET_HOST": "/socket", "SWARMLET_CONTEXT": "variable"}

    assert contexts.choose("/given", "", both) == ("/given", "")
    assert contexts.choose("", "flag", both) == ("ssh://flag", "flag")
    assert contexts.choose("", "", both) == ("/socket", "")
    assert contexts.choose("", "", {"SWARMLET_CONTEXT": "variable"}) == ("ssh://variable", "variable")
    assert contexts.choose("", "", {}) == ("ssh://current", "current")


def test_a_missing_current_context_is_a_recoverable_error():
    contexts.select("gone")

    assert 'context "gone" does not exist' in run("service ls", 1)
    run("context use default")


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("context create default ssh://one", "already exists"),
        ("context create ../up ssh://one", "invalid context name"),
        ("context create prod tcp://one:2376", "unable to parse host"),
        ("context use nothing", "does not exist"),
        ("context rm default", "cannot be removed"),
        ("context rm ../up", "invalid context name"),
        ("--host= info", "unable to parse host"),
        ("-H /socket --context default info", "conflicting options"),
        ("-H ssh://ann:secret@one info", '"ann:***@one": a password cannot be a part'),
        ("-H ssh://one,ssh://two system uninstall", "acts on a single node"),
        ("-H ssh://one,ssh://two network create --config-only lan", "acts on a single node"),
        ("swarm init --context prod", "give USER@HOST"),
        ("swarm init --force-new-cluster one", "-H ssh://one swarm init"),
        ("node add one/path", "without a path"),
        ("node add --advertise-addr 192.0.2.1 one two", "must name an interface"),
    ],
)
def test_bad_input_is_refused(line, reason):
    assert reason in run(line, 1)


def test_several_hosts_cannot_share_an_ipv6_address_that_begins_with_a_letter():
    with pytest.raises(CliError, match="must name an interface"):
        join_request(["one", "two"], "fd00::2", "")


@pytest.mark.parametrize(
    "text", ["one", "ann@one.example:22", "ann@corp@[2001:db8::1]:2222", "one/run/user/1000/swarmlet.sock"]
)
def test_a_destination_is_shown_as_it_was_given(text):
    assert Destination(text).url == Destination(f"ssh://{text}").url == f"ssh://{text}"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "-v",
        "-v@one",
        "@one",
        "one:",
        "one:0",
        "one:65536",
        "one:ssh",
        "one two",
        "one/a;b",
        "[::1]x",
        "::1",
    ],
)
def test_a_destination_may_contain_only_names_and_numbers(text):
    with pytest.raises(ValueError, match="want ssh://"):
        Destination(text)


def test_ssh_connections_are_not_shared_in_a_directory_that_other_users_can_access(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_RUNTIME_DIR", ".")
    assert "Install OpenSSH's client" in run("-H ssh://one info", 1)

    (tmp_path / f"swarmlet-ssh-{os.geteuid()}").chmod(0o755)

    assert "is not private" in run("-H ssh://one info", 1)


def test_the_error_for_an_unreachable_daemon_mentions_the_contexts(monkeypatch, tmp_path):
    monkeypatch.setattr(contexts, "default_host", lambda: f"unix://{tmp_path}/none.sock")
    assert '"swarmlet context create NAME ssh://USER@HOST"' in run("service ls", 1)

    assert '"swarmlet context use prod"' in run("context create prod one")
    assert '"swarmlet context use prod"' in run("service ls", 1)
    assert 'That is the context "prod"' in run("--context prod service ls", 1)
    assert "context" not in run("-H ssh://one service ls", 1).replace(str(tmp_path), "")


def test_a_context_that_was_edited_by_hand_may_have_comments(tmp_path):
    contexts.save("prod", [])
    text = "\ufeff# Production\r\nssh://one   # the first\r\n\r\n  #ssh://two\r\n/run/a#b.sock\r\n"
    (tmp_path / "config/contexts/prod").write_text(text)

    assert contexts.hosts_of("prod") == ["ssh://one", "/run/a#b.sock"]
