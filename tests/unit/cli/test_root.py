import base64
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner, Result

from swarmlet.cli.framework.command import Group
from swarmlet.cli.root import cli
from tests.unit.cli.fakes import SERVICE_ID, FakeDaemon, in_rollout, node, seen, service, task

HEAVY = ("grpc", "google.protobuf", "rich", "cryptography", "asyncio", "docker", "aiohttp")


def run(*args: str, **kwargs: object) -> Result:
    return CliRunner().invoke(cli, list(args), prog_name="swarmlet", **kwargs)  # type: ignore[arg-type]


def process(*args: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "swarmlet", *args],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={**os.environ, **environment},
    )


def test_an_unreachable_daemon_is_reported_with_its_address(tmp_path: Path) -> None:
    for host in (str(tmp_path / "s.sock"), f"unix://{tmp_path / 's.sock'}"):
        result = run("-H", host, "node", "ls")

        assert result.exit_code == 1
        assert result.stderr == (
            f"Cannot connect to the swarmlet daemon at unix://{tmp_path / 's.sock'}. "
            "Is the swarmlet daemon running?\n"
        )


@pytest.mark.integration
def test_host_comes_from_the_environment_too(daemon: FakeDaemon) -> None:
    result = process("service", "ls", "-q", SWARMLET_HOST=f"unix://{daemon.socket}")

    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


def test_hosts_that_are_no_socket_are_refused() -> None:
    result = run("-H", "tcp://1.2.3.4:5", "node", "ls")

    assert result.exit_code == 1
    assert 'unable to parse host "tcp://1.2.3.4:5"' in result.stderr


@pytest.mark.parametrize(
    ("args", "code", "text"),
    [
        (
            ("bogus",),
            1,
            "swarmlet: unknown command: swarmlet bogus\n\nUsage:  swarmlet COMMAND\n\n"
            "Run 'swarmlet --help' for more information\n",
        ),
        (
            ("node", "bogus"),
            1,
            "swarmlet: unknown command: swarmlet node bogus\n\nUsage:  swarmlet node COMMAND\n\n"
            "Run 'swarmlet node --help' for more information\n",
        ),
        (
            ("node", "promote"),
            1,
            "swarmlet: 'swarmlet node promote' requires at least 1 argument\n\n"
            "Usage:  swarmlet node promote NODE [NODE...]\n\n"
            "See 'swarmlet node promote --help' for more information\n",
        ),
        (
            ("node", "ls", "x"),
            1,
            "swarmlet: 'swarmlet node ls' accepts no arguments\n\nUsage:  swarmlet node ls [OPTIONS]\n\n"
            "See 'swarmlet node ls --help' for more information\n",
        ),
        (
            ("node", "ls", "--fooo"),
            125,
            "unknown flag: --fooo\n\nUsage:  swarmlet node ls [OPTIONS]\n\n"
            "Run 'swarmlet node ls --help' for more information\n",
        ),
        (
            ("service", "create", "-e", os.fsdecode(b"CITY=K\xf6ln"), "nginx"),
            1,
            "an argument or an environment variable has text that is not valid UTF-8\n",
        ),
    ],
)
def test_usage_errors_are_reported_as_in_docker(args: tuple[str, ...], code: int, text: str) -> None:
    result = run(*args)

    assert (result.exit_code, result.stdout, result.stderr) == (code, "", text)


def test_a_command_group_without_a_subcommand_prints_its_help() -> None:
    result = run("service")

    assert result.exit_code == 0
    assert result.stdout.startswith("Usage:  swarmlet service COMMAND\n")
    assert "Fetch the logs of a service or task" in result.stdout


@pytest.mark.parametrize("verb", ["create", "update"])
def test_every_service_flag_has_a_help_section_and_common_flags_come_first(verb: str) -> None:
    _, first, common, *others = re.split(r"^(\w.*):$", run("service", verb, "--help").stdout, flags=re.M)

    assert first == "Common Options" and "--replicas" in common and "--sysctl" not in common
    assert "Options" not in others and "--sysctl" in "".join(others)


def test_help_groups_the_commands_and_names_each_once() -> None:
    commands, _, options = run("--help").stdout.partition("Global Options:")

    headings = re.findall(r"^(\w.*):$", commands, re.MULTILINE)
    names = re.findall(r"^  ([a-z]+)  ", commands, re.MULTILINE)
    assert headings == ["Common Commands", "Management Commands", "Swarm Commands", "Commands"]
    assert sorted(names) == cli.list_commands(None)
    assert "--host" in options


def all_commands(command: click.Command, path: str) -> Iterator[tuple[str, click.Command]]:
    """Also those that no help lists."""
    yield path, command
    if isinstance(command, Group):
        for name in {*command.commands, *command._lazy}:
            yield from all_commands(command.get_command(None, name), f"{path} {name}")


def test_every_flag_has_a_help_text_and_hidden_ones_are_not_listed() -> None:
    flags = [
        (f"{path} {flag.opts[-1]}", flag, click.Context(command))
        for path, command in all_commands(cli, "swarmlet")
        for flag in command.params
        if isinstance(flag, click.Option)
    ]

    assert [name for name, flag, _ in flags if not (flag.help or "").strip()] == []
    assert [name for name, flag, context in flags if flag.hidden and flag.get_help_record(context)] == []


def test_help_lists_the_flag_args_and_not_the_positional_arguments() -> None:
    create, update = (run("service", verb, "--help").stdout for verb in ("create", "update"))

    assert "[ARGS]" not in create + update
    assert "--args command" in update


def test_help_explains_when_a_create_command_returns() -> None:
    result = run("service", "create", "--help")

    assert "Waits until all tasks run" in result.stdout
    assert "--update-max-failure-ratio float" in result.stdout


@pytest.mark.integration
@pytest.mark.parametrize("args", [["--help"], ["service", "create", "--help"], ["node", "--help"]])
def test_help_loads_nothing_heavy(args: list[str]) -> None:
    code = (
        "import sys\nfrom swarmlet.cli.root import cli\n"
        f"try:\n    cli.main({args!r}, prog_name='swarmlet')\nexcept SystemExit:\n    pass\n"
        f"sys.exit(' '.join(m for m in {HEAVY!r} if m in sys.modules) or 0)"
    )

    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False
    )

    assert (done.returncode, done.stderr) == (0, "")


DAEMON_LIBRARIES = {"asyncio", "cryptography", "grpc", "pysyncobj", "structlog"}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("module", "unused"),
    [
        ("stack.remove", {"yaml"}),
        ("stack.deploy", set()),
        ("compose.up", set()),
        ("compose.lifecycle", set()),
    ],
)
def test_stack_and_compose_commands_import_no_library_of_the_daemon(module, unused):
    code = f"import sys, swarmlet.cli.commands.{module}; print(*sys.modules)"

    modules = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60).split()

    assert {*modules} & (DAEMON_LIBRARIES | unused) == set()


def shell_environment(socket: Path, completed: str) -> dict[str, str]:
    """In which the program completes that line, or runs where there is none."""
    words = completed.split(" ")
    completion = {
        "_SWARMLET_COMPLETE": "bash_complete",
        "COMP_WORDS": "\n".join(words),
        "COMP_CWORD": str(len(words) - 1),
    }
    return {**os.environ, "SWARMLET_HOST": str(socket), **(completion if completed else {})}


LATE = (
    *("grpc", "rich", "cryptography", "asyncio", "docker", "aiohttp", "requests", "yaml", "ssl", "_hashlib"),
    *(
        "dataclasses",
        "decimal",
        "csv",
        "swarmlet.util.gotemplate.template",
        "swarmlet.cli.commands.service.flags",
    ),
)
"""What the commands that are typed most, and the tabulator key, do not wait for."""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("args", "completed"),
    [
        (["service", "ls"], ""),
        (["service", "ls", "-q"], ""),
        (["node", "ls"], ""),
        (["service", "ps", "web"], ""),
        ([], "swarmlet service rm "),
        ([], "swarmlet se"),
    ],
)
def test_quick_commands_import_nothing_heavy(daemon: FakeDaemon, args: list[str], completed: str) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.nodes = [node(1, "one")]
    daemon.tasks = [task(1)]
    code = (
        "import sys\nfrom swarmlet.cli.main import main\n"
        f"sys.argv = ['swarmlet', *{args!r}]\n"
        "try:\n    main()\nexcept SystemExit as end:\n    assert not end.code\n"
        f"sys.exit(' '.join(m for m in {LATE!r} if m in sys.modules) or 0)"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env=shell_environment(daemon.socket, completed),
    )

    assert (done.returncode, done.stderr) == (0, "")
    assert "one" in done.stdout or "web" in done.stdout or "service" in done.stdout or "-q" in args


def test_completion_offers_commands_and_flags() -> None:
    done = process(_SWARMLET_COMPLETE="bash_complete", COMP_WORDS="swarmlet service cr", COMP_CWORD="2")

    assert "plain,create" in done.stdout


@pytest.mark.integration
@pytest.mark.parametrize("words", ["service ls", "service ls --help"])
def test_a_full_output_device_is_reported_in_one_line(daemon: FakeDaemon, words: str) -> None:
    command = [sys.executable, "-m", "swarmlet", *words.split()]

    with Path("/dev/full").open("w") as full:
        output = subprocess.run(
            command,
            env={**os.environ, "SWARMLET_HOST": f"unix://{daemon.socket}"},
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
        )

    assert (output.returncode, output.stderr) == (1, "cannot write the output: No space left on device\n")


@pytest.mark.integration
def test_characters_that_the_locale_does_not_have_are_escaped(daemon: FakeDaemon) -> None:
    daemon.services[SERVICE_ID] = service()
    daemon.tasks = [task(1, err="an error that is too long for the table")]

    result = process("service", "ps", "web", SWARMLET_HOST=str(daemon.socket), PYTHONIOENCODING="latin-1")

    assert (result.returncode, result.stderr) == (0, "")
    assert '"an error that is too long for\\u2026"' in result.stdout


@pytest.mark.integration
def test_a_forced_ascii_locale_prints_utf_8(daemon):
    daemon.services[SERVICE_ID] = service()
    daemon.tasks = [task(1, err="café")]
    ascii_only = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}

    result = process("service", "ps", "web", SWARMLET_HOST=str(daemon.socket), **ascii_only)

    assert (result.returncode, result.stderr) == (0, "")
    assert "café" in result.stdout


def test_a_closed_output_pipe_is_no_error(daemon: FakeDaemon) -> None:
    command = f"'{sys.executable}' -m swarmlet service create --help | head -n 1"

    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, timeout=60, check=False)

    assert done.stdout == "Usage:  swarmlet service create [OPTIONS] IMAGE [COMMAND] [ARG...]\n"
    assert done.stderr == ""


@pytest.mark.integration
@pytest.mark.parametrize("closed", [">&-", "2>&-", "<&- >&- 2>&-"])
@pytest.mark.parametrize("words", ["service ls", "service create nginx"])
def test_a_command_works_with_closed_standard_streams(daemon: FakeDaemon, words: str, closed: str) -> None:
    daemon.watch = [seen(in_rollout(service(replicas=0)), snapshot=True)]
    command = f"'{sys.executable}' -m swarmlet {words} {closed}"
    environment = {**os.environ, "SWARMLET_HOST": f"unix://{daemon.socket}"}

    done = subprocess.run(
        ["sh", "-c", command], capture_output=True, text=True, timeout=60, check=False, env=environment
    )

    assert (done.returncode, done.stderr) == (0, "")


INTERRUPTED = """
import os, signal, sys
imported = sys.argv.pop(1)
class Interrupt:
    def find_spec(self, name, path, target=None):
        if name == imported:
            os.kill(os.getpid(), signal.SIGINT)
sys.meta_path.insert(0, Interrupt())
from swarmlet.__main__ import main
main()
"""


@pytest.mark.integration
@pytest.mark.parametrize("completed", ["", "swarmlet service rm "])
@pytest.mark.parametrize(
    "imported",
    [
        *("swarmlet.cli", "swarmlet.cli.delegation", "click"),
        *("swarmlet.cli.commands.service.group", "google.protobuf.descriptor", "swarmlet.client.client"),
    ],
)
def test_ctrl_c_during_imports_exits_silently(daemon: FakeDaemon, completed: str, imported: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", INTERRUPTED, imported, *([] if completed else ["service", "ls"])],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env=shell_environment(daemon.socket, completed),
    )

    assert (done.returncode, done.stdout, done.stderr) == (130, "", "")


@pytest.mark.integration
def test_ctrl_c_at_any_moment_prints_no_traceback_of_the_command() -> None:
    """Only the interpreter's own start may answer with a traceback: nothing of the program runs yet."""
    ends, seconds = [_interrupted(0)], 0.0
    # Until one has ended before it was interrupted, which takes longer beside other work. A starting
    # interpreter can lose the signal, so an early success does not count.
    while seconds < 5 and (ends[-1][0] != 0 or (130, "") not in ends):
        seconds = 1.08 * seconds + 0.002
        ends.append(_interrupted(seconds))

    assert (130, "") in ends
    assert [output for _, output in ends if "swarmlet/cli" in output] == []


def _interrupted(seconds: float) -> tuple[int, str]:
    """The status and the output of a command that gets Ctrl-C so long after its start."""
    with subprocess.Popen(
        [sys.executable, "-m", "swarmlet", "service", "create", "--help"],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as running:
        time.sleep(seconds)
        running.send_signal(signal.SIGINT)
        output, _ = running.communicate(timeout=60)
    return running.returncode, output


@pytest.mark.integration
@pytest.mark.parametrize("completed", ["", "swarmlet service rm "])
@pytest.mark.parametrize("is_delegated", [True, False])
def test_ctrl_c_while_the_daemon_does_not_respond_exits_silently(
    tmp_path: Path, completed: str, is_delegated: bool
) -> None:
    environment = shell_environment(tmp_path / "s.sock", completed)
    if not is_delegated and completed:
        environment["_SWARMLET_COMPLETE"] = "fish_complete"
    words = ["service", "ls"] if is_delegated else ["--timeout", "30s", "service", "ls"]
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(tmp_path / "s.sock"))
        silent.listen()
        silent.settimeout(60)
        with subprocess.Popen(
            [sys.executable, "-m", "swarmlet", *([] if completed else words)],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environment,
        ) as running:
            # The program's own first one is a look whether anybody listens.
            calls = [silent.accept()[0] for _ in range(1 if is_delegated else 2)]
            assert calls[-1].recv(1)
            running.send_signal(signal.SIGINT)
            output = running.communicate(timeout=60)
        for call in calls:
            call.close()

    assert (running.returncode, *output) == (130, "", "")


def test_registry_credentials_are_sent_only_when_asked(daemon: FakeDaemon, tmp_path: Path) -> None:
    from swarmlet.api import pb

    (tmp_path / "config.json").write_text('{"auths": {"reg.example:5000": {"auth": "bWU6c2VjcmV0"}}}')
    environment = {"DOCKER_CONFIG": str(tmp_path)}

    daemon.run("service", "create", "-d", "reg.example:5000/app", env=environment)
    daemon.run("service", "create", "-d", "--with-registry-auth", "reg.example:5000/app", env=environment)
    daemon.run("service", "update", "-d", "--with-registry-auth", SERVICE_ID, env=environment)

    requests = daemon.asked(pb.CreateServiceRequest) + daemon.asked(pb.UpdateServiceRequest)
    without, created, updated = (r.spec.task_template.container_spec.pull_auth for r in requests)
    assert without == b""
    assert json.loads(base64.urlsafe_b64decode(created))["password"] == "secret"
    assert updated == created


@pytest.mark.parametrize(
    ("line", "name"),
    [("status --all=false", "shows_all"), ("service history web --no-trunc=false", "no_trunc")],
)
def test_a_boolean_flag_set_to_false_is_off(line: str, name: str) -> None:
    command, words = cli, line.split()
    while isinstance(command, Group):
        command = command.get_command(click.Context(command), words.pop(0))

    assert command.make_context("swarmlet", words).params[name] is False
