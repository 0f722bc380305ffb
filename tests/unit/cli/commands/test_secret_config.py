"""`secret` and `config` as a user types them, and how services refer to both."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest

from swarmlet.api import pb
from tests.builders import a_config, a_secret
from tests.unit.cli.fakes import PAYLOAD_ID, SERVICE_ID, FakeDaemon, in_rollout, lines, seen, service, task

KINDS = ("secret", "config")


def aged(found: Any) -> Any:
    """Two hours old, and changed five minutes ago."""
    now = datetime.now(UTC)
    found.created_at.FromDatetime(now - timedelta(hours=2))
    found.updated_at.FromDatetime(now - timedelta(minutes=5))
    return found


def asked(daemon: FakeDaemon, verb: str, kind: str) -> Any:
    (request,) = daemon.asked(getattr(pb, f"{verb}{kind.capitalize()}Request"))
    return request


@pytest.mark.parametrize("kind", KINDS)
def test_create_sends_a_file_and_prints_the_id(daemon: FakeDaemon, tmp_path: Path, kind: str) -> None:
    (tmp_path / "data").write_bytes(b"\0binary\xff")
    flags = ("-l", "a=1", "--label", "b", "--template-driver", "golang")

    result = daemon.run(kind, "create", *flags, "key", str(tmp_path / "data"))

    assert result.stdout == lines(PAYLOAD_ID)
    spec = asked(daemon, "Create", kind).spec
    assert (spec.name, spec.data, dict(spec.labels)) == ("key", b"\0binary\xff", {"a": "1", "b": ""})
    assert spec.templating == pb.Driver(name="golang")


@pytest.mark.parametrize("kind", KINDS)
def test_create_reads_standard_input(daemon: FakeDaemon, kind: str) -> None:
    daemon.run(kind, "create", "key", "-", input=b"typed\n")

    spec = asked(daemon, "Create", kind).spec
    assert spec.data == b"typed\n"
    assert not spec.HasField("templating")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("secret", "create", "key"), "secret file is required\n"),
        (
            ("secret", "create", "-d", "vault", "key", "f"),
            "When using secret driver secret data must be empty\n",
        ),
        (("secret", "create", "key", "-"), "error reading from STDIN: data is empty\n"),
        (("config", "create", "conf", "/dev/null"), "error reading from /dev/null: data is empty\n"),
        (
            ("config", "create", "conf", "/no/file"),
            "error reading from /no/file: open /no/file: no such file or directory\n",
        ),
    ],
)
def test_create_without_data_is_refused(daemon: FakeDaemon, words: tuple[str, ...], said: str) -> None:
    result = daemon.run(*words)

    assert (result.exit_code, result.stderr) == (1, said)
    assert not daemon.requests


def test_ls_has_dockers_columns_in_the_order_of_names(daemon: FakeDaemon) -> None:
    daemon.secrets = [
        aged(a_secret("b10", id="i1")),
        aged(a_secret("b9", id="i2", driver=pb.Driver(name="v"))),
    ]
    daemon.configs = [aged(a_config("conf", id="i3", labels={"b": "2", "a": "1"}))]

    assert daemon.run("secret", "ls").stdout == lines(
        "ID        NAME      DRIVER    CREATED       UPDATED",
        "i2        b9        v         2 hours ago   5 minutes ago",
        "i1        b10                 2 hours ago   5 minutes ago",
    )
    assert daemon.run("config", "ls").stdout == lines(
        "ID        NAME      CREATED       UPDATED",
        "i3        conf      2 hours ago   5 minutes ago",
    )
    assert daemon.run("config", "ls", "--format", "{{.Name}} {{.Labels}}").stdout == "conf a=1,b=2\n"
    assert daemon.run("secret", "ls", "-q").stdout == lines("i2", "i1")


@pytest.mark.parametrize("kind", KINDS)
def test_ls_supports_filters_and_formats(daemon: FakeDaemon, kind: str) -> None:
    daemon.secrets, daemon.configs = [a_secret("key", id="i1")], [a_config("key", id="i1")]

    ids = daemon.run(kind, "ls", "--filter", "name=k", "-f", "label=a", "--quiet")
    names = daemon.run(kind, "ls", "--format", "{{.Name}}")
    one = daemon.run(kind, "inspect", "--format", "{{.Spec.Name}}", "key")

    assert (ids.stdout, names.stdout, one.stdout) == ("i1\n", "key\n", "key\n")
    filtered, _ = daemon.asked(getattr(pb, f"List{kind.capitalize()}sRequest"))
    assert [(f.key, list(f.values)) for f in filtered.filters] == [("name", ["k"]), ("label", ["a"])]


@pytest.mark.parametrize("kind", KINDS)
def test_inspect_prints_dockers_json_and_continues_after_a_missing_one(daemon: FakeDaemon, kind: str) -> None:
    daemon.secrets, daemon.configs = [a_secret("key", b"")], [a_config("key", b"text")]

    result = daemon.run(kind, "inspect", "none", "key")

    (shown,) = json.loads(result.stdout)
    assert shown["Spec"] == {
        "Name": "key",
        "Labels": {},
        **({"Data": "dGV4dA=="} if kind == "config" else {}),
    }
    assert (result.exit_code, result.stderr) == (1, f"Error response from daemon: {kind} none not found\n")


def test_pretty_inspect_is_laid_out_as_dockers(daemon: FakeDaemon) -> None:
    secret, config = a_secret("key", b"", id="i1", labels={"a": "1", "b": ""}), a_config("conf", id="i2")
    for found in (secret, config):
        found.created_at.FromJsonString("2026-01-02T03:04:05.000000006Z")
        found.updated_at.FromJsonString("2026-02-02T03:04:05Z")
    daemon.secrets, daemon.configs = [secret], [config]

    assert daemon.run("secret", "inspect", "--pretty", "key").stdout == lines(
        "ID:              i1",
        "Name:              key",
        "Labels:",
        " - a=1",
        " - b",
        "Driver:            ",
        "Created at:        2026-01-02 03:04:05.000000006 +0000 utc",
        "Updated at:        2026-02-02 03:04:05.000000000 +0000 utc",
    )
    assert daemon.run("config", "inspect", "--pretty", "conf").stdout == lines(
        "ID:\t\t\ti2",
        "Name:\t\t\tconf",
        "Created at:            \t2026-01-02 03:04:05.000000006 +0000 utc",
        "Updated at:            \t2026-02-02 03:04:05.000000000 +0000 utc",
        "Data:",
        "text",
    )
    refused = daemon.run("config", "inspect", "--pretty", "-f", "{{.ID}}", "conf")
    assert refused.stderr == "--format is incompatible with human friendly format\n"


@pytest.mark.parametrize("kind", KINDS)
def test_rm_prints_what_it_removed_and_continues_after_a_refusal(daemon: FakeDaemon, kind: str) -> None:
    in_use = f"{kind} 'a' is in use by the following service: web"
    daemon.fail(f"Remove{kind.capitalize()}", (grpc.StatusCode.INVALID_ARGUMENT, in_use))

    result = daemon.run(kind, "rm", "a", "b")

    assert (result.exit_code, result.stdout) == (1, "b\n")
    assert result.stderr == f"Error response from daemon: {in_use}\n"


@pytest.mark.integration
@pytest.mark.parametrize("kind", KINDS)
def test_update_sends_the_new_data_with_the_existing_fields_and_waits(daemon: FakeDaemon, kind: str) -> None:
    had: dict[str, Any] = {"labels": {"a": "1"}, "templating": pb.Driver(name="golang")}
    secret, config = a_secret("key", b"", id="i1", **had), a_config("key", b"old", id="i1", **had)
    secret.version.index = config.version.index = 7
    daemon.secrets, daemon.configs = [secret], [config]
    web = daemon.services[SERVICE_ID] = service(replicas=1, version=9)
    daemon.watch = [seen(in_rollout(web), task(1), snapshot=True)]

    result = daemon.run(kind, "update", "key", "-", input=b"new")

    request = asked(daemon, "Update", kind)
    assert (getattr(request, f"{kind}_id"), request.version, request.spec.data) == ("i1", 7, b"new")
    assert (dict(request.spec.labels), request.spec.templating.name) == ({"a": "1"}, "golang")
    assert result.stdout.startswith("key\nupdating service web\n")
    assert result.stdout.endswith("converged\n")


@pytest.mark.parametrize("kind", KINDS)
def test_labels_alone_are_changed_without_waiting_for_services(daemon: FakeDaemon, kind: str) -> None:
    labels = {"a": "1", "b": "2"}
    daemon.secrets, daemon.configs = [a_secret("key", b"", labels=labels)], [a_config("key", labels=labels)]
    daemon.services[SERVICE_ID] = service()

    nothing = daemon.run(kind, "update", "key")
    result = daemon.run(kind, "update", "--label-add", "c=3", "--label-rm", "a", "key")

    assert (nothing.exit_code, result.stdout) == (1, "key\n")
    request = asked(daemon, "Update", kind)
    assert (request.spec.data, dict(request.spec.labels)) == (b"", {"b": "2", "c": "3"})
    assert not daemon.asked(pb.WatchRequest)


def test_a_detached_update_does_not_wait(daemon: FakeDaemon) -> None:
    daemon.secrets = [a_secret("key", b"")]
    daemon.services[SERVICE_ID] = service()

    result = daemon.run("secret", "update", "-d", "key", "-", input=b"new")

    assert (result.exit_code, result.stdout) == (0, "key\n")
    assert not daemon.asked(pb.WatchRequest)


def test_a_service_refers_to_secrets_and_configs_by_id_and_name(daemon: FakeDaemon) -> None:
    daemon.secrets = [a_secret("key2", id="s2"), a_secret("key", id="s1")]
    daemon.configs = [a_config("conf", id="c1")]
    flags = ("--secret", "key", "--secret", "source=key,target=other,uid=5,gid=6,mode=0400")

    daemon.run("service", "create", "-d", *flags, "--config", "source=conf,target=/etc/conf", "nginx")

    (request,) = daemon.asked(pb.CreateServiceRequest)
    container = request.spec.task_template.container_spec
    plain = pb.FileTarget(name="key", uid="0", gid="0", mode=0o444)
    other = pb.FileTarget(name="other", uid="5", gid="6", mode=0o400)
    assert list(container.secrets) == [
        pb.SecretReference(secret_id="s1", secret_name="key", file=file) for file in (plain, other)
    ]
    assert list(container.configs) == [
        pb.ConfigReference(
            config_id="c1",
            config_name="conf",
            file=pb.FileTarget(name="/etc/conf", uid="0", gid="0", mode=0o444),
        )
    ]


@pytest.mark.parametrize("kind", KINDS)
def test_a_service_with_a_secret_or_config_that_is_not_there_is_refused(
    daemon: FakeDaemon, kind: str
) -> None:
    daemon.secrets, daemon.configs = [a_secret("key2")], [a_config("key2")]
    daemon.services[SERVICE_ID] = service()

    created = daemon.run("service", "create", "-d", f"--{kind}", "key", "nginx")
    changed = daemon.run("service", "update", "-d", f"--{kind}-add", "key", "web")

    assert created.stderr == changed.stderr == f'{kind} not found: key\nDid you mean "key2"?\n'
    assert not daemon.asked(pb.CreateServiceRequest) + daemon.asked(pb.UpdateServiceRequest)


def test_update_removes_by_name_and_keeps_the_other_files_of_a_secret(daemon: FakeDaemon) -> None:
    web = daemon.services[SERVICE_ID] = service()
    container = web.spec.task_template.container_spec
    for name, target in (("old", "a"), ("kept", "b"), ("kept", "c")):
        container.secrets.add(secret_id=f"{name}1", secret_name=name, file=pb.FileTarget(name=target))
    daemon.secrets = [a_secret("kept", id="kept2"), a_secret("new", id="new1")]
    flags = ("--secret-rm", "old", "--secret-add", "new", "--secret-add", "source=kept,target=c")

    daemon.run("service", "update", "-d", *flags, "web")

    (request,) = daemon.asked(pb.UpdateServiceRequest)
    references = request.spec.task_template.container_spec.secrets
    assert [(each.secret_id, each.file.name) for each in references] == [
        ("kept1", "b"),
        ("kept2", "c"),
        ("new1", "new"),
    ]
