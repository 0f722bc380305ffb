"""Commands read Compose and env files in any common encoding, and report mistakes in them."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from swarmlet.store.tables import StoredObject
from tests.builders import a_network
from tests.unit.cli.cluster import Cluster
from tests.unit.cli.fakes import lines

STACK = "services:\n  web:\n    image: web\n    hostname: ${NAME}\n    env_file: web.env\n"


@pytest.fixture
def objects() -> Sequence[StoredObject]:
    return (a_network("proxy", scope="swarm"),)


def deploy(cluster: Cluster, text: str) -> str:
    result = cluster.run("stack", "deploy", "--detach", "-c", "-", "shop", input=text)
    assert result.exit_code == 0, result.output
    return result.stderr


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_files_are_read_regardless_of_encoding_and_line_endings(
    cluster: Cluster, tmp_path: Path, encoding: str, newline: str
) -> None:
    files = {"stack.yml": STACK, ".env": "OTHER=b\nNAME=café\n", "web.env": "A=é\nB=2\n"}
    for name, text in files.items():
        (tmp_path / name).write_bytes(text.replace("\n", newline).encode(encoding))

    deployed = cluster.run("stack", "deploy", "--detach", "-c", str(tmp_path / "stack.yml"), "shop")
    created = cluster.run(
        "service", "create", "--detach", "--name", "one", "--env-file", str(tmp_path / "web.env"), "web"
    )

    assert (deployed.exit_code, created.exit_code) == (0, 0), deployed.output + created.output
    web = cluster.service("shop_web").spec.task_template.container_spec
    assert (web.hostname, list(web.env)) == ("café", ["A=é", "B=2"])
    assert list(cluster.service("one").spec.task_template.container_spec.env) == ["A=é", "B=2"]


def test_a_directory_called_dotenv_has_no_variables(cluster: Cluster, tmp_path: Path) -> None:
    """Some people keep Python's virtual environment there."""
    (tmp_path / ".env").mkdir()

    deploy(cluster, "services: {web: {image: web}}")

    assert cluster.service("shop_web")


def test_quotes_in_an_env_file_get_a_warning(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "a.env").write_text("A='b'\n")

    created = cluster.run("service", "create", "--detach", "--env-file", str(tmp_path / "a.env"), "web")

    assert created.exit_code == 0
    assert created.stderr.startswith(f"{tmp_path}/a.env:1: quotes are part of the value")


def test_a_file_with_errors_creates_no_object(cluster: Cluster) -> None:
    text = "services:\n  web:\n    image: web\n    port: [80]\n    networks: [front]\n"

    result = cluster.run("stack", "deploy", "-c", "-", "shop", input=text)

    assert result.exit_code == 1
    assert result.stderr == lines(
        "stdin:4: services.web Additional property port is not allowed; did you mean ports?",
        'stdin:5: service web: undefined network "front"',
    )
    assert not [network for network in cluster.view.networks if network.spec.name.startswith("shop")]


def test_changed_settings_of_an_existing_network_are_reported_as_not_applied(cluster: Cluster) -> None:
    text = "services: {web: {image: a}}\nnetworks: {default: %s}\n"

    first = deploy(cluster, text % "{driver_opts: {a: b}, ipam: {config: [{subnet: 10.9.0.0/16}]}}")
    again = deploy(cluster, text % "{driver_opts: {a: b}, ipam: {config: [{subnet: 10.9.0.0/16}]}}")
    changed = deploy(cluster, text % "{driver_opts: {a: c}, ipam: {config: [{subnet: 10.8.0.0/16}]}}")

    reported = (
        "shop_default keeps its settings, although the file changes some (driver or driver_opts, ipam): "
    )
    assert reported not in first + again
    assert reported in changed


@pytest.mark.parametrize("setting", ["internal: true", "driver_opts: {encrypted: ''}"])
def test_a_protection_that_an_existing_network_lacks_fails_the_deployment_until_it_is_renamed(
    cluster, setting
):
    text = "services: {web: {image: %s}}\nnetworks: {default: {%s}}\n"
    deploy(cluster, text % ("a", ""))
    before = cluster.versions()

    refused = cluster.run("stack", "deploy", "--detach", "-c", "-", "shop", input=text % ("b", setting))

    assert (refused.exit_code, cluster.versions()) == (1, before)
    assert "network shop_default is not " in refused.stderr and "another `name`" in refused.stderr
    for _ in range(2):
        deploy(cluster, text % ("b", f"{setting}, name: safe"))
    (attachment,) = cluster.service("shop_web").spec.task_template.networks
    assert attachment.target == cluster.view.networks.by_name("safe").id
    assert "keeps its settings" in deploy(cluster, text % ("b", "name: safe"))


def test_the_output_of_stack_config_can_be_deployed(cluster: Cluster) -> None:
    text = 'services: {db: {image: a, healthcheck: {test: "pg_isready -U $$PGUSER"}}}'

    written = cluster.run("stack", "config", "-c", "-", input=text).stdout
    deploy(cluster, written)

    assert cluster.run("stack", "config", "-c", "-", input=written).stdout == written
    check = cluster.service("shop_db").spec.task_template.container_spec.healthcheck
    assert list(check.test) == ["CMD-SHELL", "pg_isready -U $PGUSER"]
