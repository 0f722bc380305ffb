"""What scripts rely on: templates, the forms of flags, and the choice of the swarm."""

import io
import os
import sys

import pytest
from click.testing import CliRunner

from swarmlet.api import pb
from swarmlet.cli.main import _escape_what_cannot_be_printed
from swarmlet.cli.output.format_template import Template, struct_of
from swarmlet.cli.output.formatting import echo_rendered
from swarmlet.cli.root import cli
from swarmlet.client import contexts
from swarmlet.client.client import Address
from swarmlet.stack.preview import _changed_lines
from swarmlet.util.gotemplate.template import Template as GoTemplate


@pytest.fixture(autouse=True)
def own_settings(tmp_path, monkeypatch):
    """No command reaches a daemon: the current context is a missing socket, and `ssh` a stub that fails."""
    monkeypatch.setenv("SWARMLET_CONFIG", str(tmp_path))
    monkeypatch.delenv("SWARMLET_HOST", raising=False)
    monkeypatch.delenv("SWARMLET_CONTEXT", raising=False)
    contexts.save("here", [f"unix://{tmp_path}/current.sock"])
    contexts.select("here")
    (tmp_path / "ssh").write_text("#!/bin/sh\necho 'No route to host' >&2\nexit 255\n")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr("swarmlet.client.remote.ssh._control_directory", lambda: str(tmp_path))


def run(*words):
    return CliRunner().invoke(cli, words, prog_name="swarmlet")


@pytest.mark.parametrize(
    ("mode", "field"),
    [({"global": {}}, "Global"), ({"global_job": {}}, "GlobalJob")],
)
def test_a_mode_that_is_set_is_true_in_a_template(mode, field):
    shown = struct_of(pb.Service(spec={"mode": mode}))

    assert Template(f"{{{{if .Spec.Mode.{field}}}}}yes{{{{else}}}}no{{{{end}}}}").render(shown) == "yes"


@pytest.mark.parametrize(
    "line",
    ["swarm unlock", "swarm leave", "network create --config-only net", "system check"],
)
@pytest.mark.integration
def test_a_command_that_reaches_no_host_keeps_the_learned_managers(line):
    contexts.save("prod", ["ssh://one.invalid"])
    managers = {"ssh://one.invalid": "id1", "ssh://two.invalid": "id2"}
    contexts.save_learned("prod", contexts.Learned("swarm", managers))

    assert "No route to host" in run("--context", "prod", *line.split()).output

    assert contexts.current_hosts_of("prod") == list(managers)


def test_an_empty_host_does_not_fall_back_to_the_current_swarm():
    assert "current.sock" not in run("--host", "", "stack", "rm", "shop").output


def test_an_empty_context_means_the_current_context():
    assert "current.sock" in run("--context", "", "node", "ls").output


@pytest.mark.parametrize(
    "data",
    [
        pytest.param("grüß".encode("latin-1"), id="latin-1"),
        pytest.param(b"PS1='\x1b[32m$ \x1b[0m'", id="colours"),
    ],
)
def test_a_config_is_written_to_a_file_verbatim(data, monkeypatch):
    # As Python opens it in en_US.UTF-8.
    out = io.TextIOWrapper(io.BytesIO(), encoding="utf-8", errors="strict")
    monkeypatch.setattr(sys, "stdout", out)
    _escape_what_cannot_be_printed()
    template = '{{printf "%s" .Spec.Data}}'

    echo_rendered(Template(template).render(struct_of(pb.Config(spec={"data": data}))), template)

    assert out.buffer.getvalue() == data + b"\n"


@pytest.mark.parametrize(
    ("text", "rendered"),
    [
        (r'{{"\033[31m"}}', "\x1b[31m"),
        (r'{{"\u00e9\x41"}}', "éA"),
        ('{{printf "%x" 255}}', "ff"),
    ],
)
def test_templates_have_the_syntax_of_go(text, rendered):
    assert GoTemplate(text).render(["a", "b"]) == rendered


def test_the_socket_is_found_when_the_working_directory_was_removed(tmp_path, monkeypatch):
    (folder := tmp_path / "release").mkdir()
    monkeypatch.chdir(folder)
    folder.rmdir()
    try:
        assert Address.parse(f"unix://{tmp_path}/x.sock").path == f"{tmp_path}/x.sock"
    finally:
        os.chdir(tmp_path)


@pytest.mark.parametrize(
    ("line", "wrong"),
    [
        ("service status web", "swarmlet status web"),
        ("stack status shop", "swarmlet status shop"),
        ("image rm web", "service rm"),
        ("route rm shop.example.com", "service rm"),
        ("volume create data", "service create"),
    ],
)
def test_a_suggested_command_does_what_the_user_intended(line, wrong):
    assert wrong not in run(*line.split()).output


@pytest.mark.parametrize(
    "line",
    ["-c=here info", "--stale=false info"],
)
def test_command_groups_parse_flags_like_commands(line):
    assert "current.sock" in run(*line.split()).output


def test_compose_takes_a_short_flag_with_an_equals_sign(tmp_path):
    (file := tmp_path / "compose.yaml").write_text("services: {web: {image: nginx}}")

    assert run("compose", f"-f={file}", "-p", "shop", "config", "--services").output == "web\n"


@pytest.mark.parametrize("after", ["a\r\n", "a"])
def test_a_changed_config_has_a_difference(after):
    assert _changed_lines(b"a\n", after.encode())
