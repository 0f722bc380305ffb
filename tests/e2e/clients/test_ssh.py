"""Commands from another computer: the system's ssh, a real sshd, and the daemons of a lab behind it."""

import http.client
import os
import pty
import re
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from tests.e2e.clients.ssh_user import User, urls_of
from tests.e2e.labs import SLEEPER, running_lab
from tests.freeport import free_port
from tests.sshd import SSH, SSHD, running_sshd

pytestmark = [
    pytest.mark.skipif(not (SSH and SSHD), reason="needs OpenSSH's client and server"),
    pytest.mark.timeout(300),
]


@pytest.fixture(scope="module")
def user():
    with (
        running_lab("--managers", "1", "--workers", "1") as lab,
        tempfile.TemporaryDirectory(prefix="s", dir="/tmp") as name,
    ):
        user = User(Path(name), lab)
        with user.other_server("sshd") as user.port:
            # Some login shells print something for every command.
            (user.directory / "sshd/.bashrc").write_text("echo Welcome\n")
            try:
                create = ("service", "create", "--no-resolve-image", "--update-monitor=100ms", "--name=web")
                user.swarmlet("-H", user.url(), *create, *SLEEPER)
                yield user
            finally:
                user.disconnect()


def test_commands_share_one_ssh_login_and_print_the_same_output_as_on_the_manager(user):
    before = user.logins()

    listings = (("service", "ls"), ("node", "ls"), ("--stale", "service", "inspect", "web"))
    for words in (*listings, ("version",), ("status",)):
        assert user.swarmlet("-H", user.url(), *words) == user.lab.swarmlet(*words)

    assert user.logins() == before
    assert 'Did you mean "web"' in user.swarmlet("-H", user.url(), "service", "ps", "webb", status=1)


def test_a_listing_over_the_shared_connection_imports_no_commands(user):
    user.swarmlet("-H", user.url(), "info")
    command = [sys.executable, "-X", "importtime", "-m", "swarmlet", "-H", user.url(), "service", "ls"]

    def is_delegated():
        # On a busy machine the daemon declines what it cannot do at once.
        done = subprocess.run(command, env=user.environment, capture_output=True, text=True, check=True)
        return "web" in done.stdout and "click" not in done.stderr

    user.lab.until(is_delegated, "a listing that the daemon runs")


def test_file_arguments_are_read_and_written_on_the_client(user, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("large").write_text("x" * 400_000)
    Path("stack.yml").write_text(
        "services: {app: {image: none, deploy: {replicas: 0}, configs: [large]}}\n"
        "configs: {large: {file: large}}"
    )
    there = {"SWARMLET_HOST": user.url()}

    user.swarmlet("stack", "deploy", "--detach", "--resolve-image=never", "-c", "stack.yml", "shop", **there)
    user.swarmlet("system", "backup", "--insecure", "swarm.backup", **there)

    assert "x" * 400_000 in user.swarmlet("config", "inspect", "--pretty", "shop_large", **there)
    assert Path("swarm.backup").stat().st_size > 0


def test_exec_carries_input_output_and_the_exit_status(user):
    text = "0123456789\n" * 100_000
    words = ("-H", user.url(), "service", "exec", "-i", "web", "sh", "-c", "cat; exit 7")

    assert user.swarmlet(*words, stdin=text, status=7) == text


def test_exec_has_a_terminal(user):
    ours, theirs = pty.openpty()
    script = 'tty; read line; echo "got $line"'
    with user.running(
        "service", "exec", "-it", "web", "sh", "-c", script, stdin=theirs, stdout=theirs
    ) as shell:
        seen = b""
        while b"/dev/pts/" not in seen:
            seen += os.read(ours, 1000)
        os.write(ours, b"keys\r")
        while b"got keys" not in seen:
            seen += os.read(ours, 1000)
        assert shell.wait() == 0
    os.close(ours)
    os.close(theirs)


def test_a_stream_continues_when_the_connection_breaks(user):
    with user.running("events", "--since", "1h", "--filter", "type=secret") as events:
        user.lab.swarmlet("secret", "create", "before", "-", stdin="data")
        assert "before" in events.stdout.readline()

        user.disconnect()
        user.lab.swarmlet("secret", "create", "after", "-", stdin="data")

        assert "after" in events.stdout.readline()


def test_the_dashboard_gets_a_tunnel_that_ends_with_the_command(user):
    with user.running("dashboard") as dashboard:
        link = dashboard.stdout.readline().strip()
        port = int(re.fullmatch(r"http://127\.0\.0\.1:(\d+)/login#.+", link)[1])
        # The daemon is on this machine too, and has its own port.
        assert f":{port}/" not in user.lab.swarmlet("dashboard")
        browser = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        browser.request("GET", "/login")
        assert b"<html" in browser.getresponse().read()

        dashboard.send_signal(signal.SIGINT)
        assert dashboard.wait() == 130

    with browser.sock as kept:
        assert kept.recv(1) == b""
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))


def test_an_ssh_server_without_forwarding_supports_everything_but_the_tunnel(user):
    with user.other_server("strict", "DisableForwarding yes") as port:
        assert "web" in user.swarmlet("-H", user.url(port=port), "service", "ls")
        assert "AllowTcpForwarding" in user.swarmlet("-H", user.url(port=port), "dashboard", status=1)


def test_a_context_skips_a_dead_host_a_dead_daemon_and_a_worker(user):
    urls = (user.url(port=free_port()), user.url("nobody"), user.url("worker1"), user.url())
    user.swarmlet("context", "create", "prod", *urls)

    assert "web" in user.swarmlet("--context", "prod", "service", "ls")
    assert "name it with -H" in user.swarmlet("--context", "prod", "swarm", "leave", "--force", status=1)

    refusal = user.swarmlet("-H", ",".join(urls[:2]), "service", "ls", status=1)
    assert "Connection refused" in refusal and "Is the swarmlet daemon running?" in refusal


@pytest.mark.parametrize("is_shared", [True, False])
def test_an_unresponsive_host_is_skipped_and_the_change_is_made_once(user, is_shared):
    with user.link_to("manager1") as first, user.link_to("manager1") as second:
        if is_shared:
            user.swarmlet("-H", urls_of(first), "node", "ls")
        first.is_silent = True
        # An ssh that never gives up: waiting for it would fail the test.
        program = user.directory / "patient/ssh"
        program.parent.mkdir(exist_ok=True)
        options = f"-F {user.config} -oConnectTimeout=600 -oServerAliveInterval=600"
        program.write_text(f'#!/bin/sh\nexec {SSH} {options} "$@"\n')
        program.chmod(0o755)
        there = {"SWARMLET_HOST": urls_of(first, second), "PATH": f"{program.parent}:{os.environ['PATH']}"}

        assert "web" in user.swarmlet("service", "ls", **there)
        user.swarmlet("config", "create", name := f"once-{is_shared}", "-", stdin="data", **there)

    assert user.lab.swarmlet("config", "ls", "--format", "{{.Name}}").split().count(name) == 1


def test_a_slow_manager_is_waited_for_when_only_a_worker_is_faster(user):
    with user.link_to("manager1") as slow, user.link_to("worker1") as fast:
        user.swarmlet("-H", urls_of(slow), "version")
        slow.delay_seconds = 0.3

        assert "web" in user.swarmlet("-H", urls_of(slow, fast), "service", "ls")


def test_a_context_learns_a_new_manager_without_trusting_its_key_and_later_drops_it(user):
    def hosts():
        user.swarmlet("--context", "learner", "info")
        return (
            user.swarmlet("context", "ls", "--format", "{{.Name}}={{.Hosts}}").split("learner=")[1].split()[0]
        )

    with user.link_to("manager1") as first, user.link_to("worker1", is_trusted=False) as second:
        user.swarmlet("context", "create", "learner", urls_of(first))
        label = f"swarmlet.ssh=somebody@127.0.0.1:{second.port}"
        user.lab.swarmlet("node", "update", "--role", "manager", "--label-add", label, "worker1")
        user.lab.until(lambda: hosts() == urls_of(first, second), "the context has both")
        first.close()

        assert "Host key verification failed" in user.swarmlet("--context", "learner", "info", status=1)
        user.trust("127.0.0.1", second.port)
        assert "web" in user.swarmlet("--context", "learner", "service", "ls")

    with user.link_to("manager1") as third:
        (user.directory / "config/contexts/learner").write_text(f"{urls_of(first)}\n{urls_of(third)}\n")
        user.lab.swarmlet("node", "demote", "worker1")
        user.lab.until(lambda: urls_of(second) not in hosts(), "the context has lost the worker")


def test_the_tunnel_keeps_its_port_and_continues_with_another_host(user):
    with (
        user.link_to("manager1") as first,
        user.link_to("manager1") as second,
    ):
        user.swarmlet("-H", urls_of(first), "version")
        with user.running("dashboard", hosts=urls_of(first, second)) as dashboard:
            origin = dashboard.stdout.readline().partition("/login")[0]
            chosen = next(line for line in dashboard.stderr if "The tunnel to" in line)
            lost, other = (first, second) if f":{first.port} " in chosen else (second, first)

            lost.close()

            said = next(line for line in dashboard.stderr if "now leads to" in line)
            assert f":{other.port}." in said and f"{origin}/login#" in said
            with closing(http.client.HTTPConnection(origin.removeprefix("http://"), timeout=60)) as browser:
                browser.request("GET", "/login")
                assert b"<html" in browser.getresponse().read()
            dashboard.send_signal(signal.SIGINT)
            assert dashboard.wait() == 130


@pytest.mark.slow
def test_ssh_prompts_at_the_terminal_for_a_host_that_is_tried_after_an_unresponsive_one(user):
    ours, theirs = pty.openpty()
    with user.link_to("manager1") as silent, user.link_to("manager1", is_trusted=False) as unknown:
        silent.is_silent = True
        (directory := user.directory / "asking").mkdir()
        options = f"-F {user.config} -oStrictHostKeyChecking=ask -oConnectTimeout=3"
        (directory / "ssh").write_text(f'#!/bin/sh\nexec {SSH} {options} "$@"\n')
        (directory / "ssh").chmod(0o755)
        environment = {**user.environment, "PATH": f"{directory}:{os.environ['PATH']}"}
        command = [
            "setsid",
            "--ctty",
            "--wait",
            sys.executable,
            "-m",
            "swarmlet",
            "-H",
            urls_of(silent, unknown),
        ]
        with subprocess.Popen(
            [*command, "service", "ls"], env=environment, stdin=theirs, stdout=theirs
        ) as listing:
            seen = b""
            while b"continue connecting" not in seen:
                seen += os.read(ours, 1000)
            os.write(ours, b"yes\n")
            while b"web" not in seen:
                seen += os.read(ours, 1000)
            assert listing.wait() == 0
    os.close(ours)
    os.close(theirs)

    assert seen.count(b"continue connecting") == 1 and b"debug1" not in seen


def test_an_unknown_host_key_is_explained(user):
    with running_sshd(user.directory / "unknown", user.key) as port:
        for words in (("-H", user.url(port=port), "info"), ("swarm", "init", f"127.0.0.1:{port}")):
            refusal = user.swarmlet(*words, status=1)

            assert "Host key verification failed" in refusal and f'Run "ssh -p {port} ' in refusal
