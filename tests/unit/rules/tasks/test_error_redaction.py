"""Errors show no commands and no values of variables, however an engine quotes them."""

import json

import pytest

from swarmlet.api import pb
from swarmlet.rules.tasks.error_redaction import redact_error
from swarmlet.runtime.container_state import _one_line

NOT_FOUND = "executable file not found in $PATH"


def redacted(error, **fields):
    return redact_error(error, pb.ContainerSpec(**fields))


def of_runc(program):
    return f"exec: {json.dumps(program)}: stat {program}: no such file or directory"


@pytest.mark.parametrize("quote", [str, json.dumps, _one_line], ids=["once", "twice", "in one line"])
@pytest.mark.parametrize("field", ["command", "args", "healthcheck"])
@pytest.mark.parametrize(
    "program",
    [
        "/bin/redis-server --requirepass zq",
        'mysql -p"zq\\zq" -e "SELECT 1"',
        "PGPASSWORD=zq psql",
        "--requirepass=zq",
        "-pzqzqzqzq",
        "sh\u00a0-c\tzq",
        "set -e\nlogin zq\nzq\n",
        "curl -u ann:zq " + "-H Accept:text/plain " * 30 + "--pass zq",
    ],
)
def test_the_error_for_a_command_that_cannot_start_does_not_quote_the_command(program, field, quote):
    given = {"test": ["CMD", program]} if field == "healthcheck" else [program]

    error = redacted(quote(of_runc(program)), **{field: given})

    assert "zq" not in error and "********" in error and ": no such file or directory" in error


@pytest.mark.parametrize("padding", ["", "=", "=="])
def test_an_argument_in_base64_is_masked_whole(padding):
    password = f"q3Zk8Vw1Lr5Tn0Xc{padding}"

    assert redacted(f"refused: {password}", args=["app", "--token", password]) == "refused: ********"


def test_redaction_keeps_the_program_name_and_the_cause():
    command = "redis-server --requirepass hunter2"

    assert redacted(f'"{command}": {NOT_FOUND}', command=[command]) == f'"redis-server ********": {NOT_FOUND}'


@pytest.mark.parametrize("program", ["redis-serverr", "/usr/local/bin/start.sh", "--appendonly"])
def test_a_program_without_arguments_is_not_redacted(program):
    assert redacted(of_runc(program), args=[program, "yes"]) == of_runc(program)


def test_an_error_truncated_within_the_command_shows_no_part_of_the_command():
    command = "redis-server --requirepass hunter2 --save 60"

    assert redacted(f'exec: "{command[:-12]}', command=[command]) == 'exec: "redis-server ********'


def test_the_text_around_a_template_is_masked():
    error = redacted(
        'exec: "serve --bind 127.1.0.2 --password zq": no',
        command=["serve --bind {{.Task.Address}} --password zq"],
    )

    assert error == 'exec: "serve ******** 127.1.0.2 ********": no'


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        ('invalid environment variable "PIN=1234"', 'invalid environment variable "PIN=********"'),
        ("unhealthy: unknown option correct-horse", "unhealthy: unknown option $PASSWORD"),
        ("unhealthy: unknown option battery-staple", "unhealthy: unknown option ********"),
        ("unhealthy: no redis://app:zq@cache/1", "unhealthy: no redis://app:********@cache/1"),
    ],
)
def test_variables_arguments_and_passwords_in_urls_are_masked(error, expected):
    variables = ["PIN=1234", "PASSWORD=correct-horse"]

    assert redacted(error, env=variables, args=["login", "battery-staple"]) == expected


@pytest.mark.parametrize(
    "error", ["No such image: postgres:17", "task: non-zero exit (1)", "error mounting /var/lib/data: true"]
)
def test_names_and_short_values_are_not_masked(error):
    variables = ["PASSWORD=postgres", "DATA=/var/lib/data", "DEBUG=true", "WORKERS=1"]
    fields = {"image": "postgres:17", "mounts": [{"target": "/var/lib/data"}], "args": ["sh", "-c", "exit 1"]}

    assert redacted(error, env=variables, **fields) == error


def test_a_line_of_a_script_is_masked():
    error = redact_error(
        "bash: line 2: `mysqldump -pzq ('", pb.ContainerSpec(), scripts=["cd /\nmysqldump -pzq ("]
    )

    assert error == "bash: line 2: `mysqldump ********'"
