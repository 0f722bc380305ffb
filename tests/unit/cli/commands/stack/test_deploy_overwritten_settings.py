"""A deployment reports the settings from `service update` that it overwrites."""

from copy import deepcopy
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.control.audit import AuthoredControl
from tests.builders import a_node

UNDOES = "undoes what ann changed outside the files: "
PORTS = "ports: ['8080:80', '8081:80']"


@pytest.fixture
def objects():
    return [a_node("one")]


@pytest.fixture
def command():
    return "stack"


@pytest.fixture
def deploy(command, cluster):
    # As in a daemon, so that deployments are recorded.
    cluster.fixture.control = AuthoredControl(cluster.fixture.control, pb.Author(kind="user", name="ann"))
    words = {
        "compose": ("compose", "-p", "shop", "up", "--pull=never"),
        "stack": ("stack", "deploy", "-c", "compose.yaml", "--resolve-image=never", "shop"),
    }[command]

    def run(keys, *flags):
        Path("compose.yaml").write_text(f"services: {{web: {{image: 'web:1', {keys}}}}}")
        result = cluster.run(*words, "--detach", *flags)
        assert result.exit_code == 0, result.output
        return result.output

    run(PORTS)
    return run


@pytest.fixture
def update(cluster):
    def run(*flags, command="update"):
        quick = ["--no-resolve-image"] if command == "update" else []
        result = cluster.run("service", command, "--detach", *quick, *flags, "shop_web")
        assert result.exit_code == 0, result.output

    return run


def complete_update(cluster):
    service = deepcopy(cluster.service("shop_web"))
    service.update_status.state = pb.UPDATE_STATE_COMPLETED
    service.ClearField("last_good")
    cluster.change(lambda transaction: transaction.update(service))


def undone(output):
    return output.partition(UNDOES)[2].partition(". To keep it")[0]


@pytest.mark.integration
@pytest.mark.parametrize("command", ["compose", "stack"])
def test_overwritten_settings_are_listed_by_key_before_the_update_and_in_a_dry_run(cluster, deploy, update):
    update("--publish-add=published=8081,target=80,source=preserve", "--publish-add=79:80")
    update("--env-add=PASSWORD=hush", "--update-delay=1s")
    complete_update(cluster)
    keys = "deploy.update_config.delay, environment.PASSWORD, ports[79], ports[8081].x-swarmlet.source"

    preview, output = deploy(f"{PORTS}, user: me", "--dry-run"), deploy(f"{PORTS}, user: me")

    assert undone(preview) == undone(output) == keys
    assert output.index(UNDOES) < output.index("Updating service")
    assert "hush" not in preview + output
    advice = output.partition('file: "swarmlet ')[2].partition('"')[0]
    assert "PASSWORD=hush" in cluster.run(*advice.split()).output
    assert UNDOES not in deploy("user: you")


def test_the_advice_restores_overwritten_settings_of_an_unfinished_update(cluster, deploy, update):
    update("--env-add=PASSWORD=hush")

    output = deploy(f"{PORTS}, user: me")

    assert "PreviousSpec" not in output
    advice = output.partition('has not completed; "swarmlet ')[2].partition('"')[0]
    assert cluster.run(*advice.split(), "--detach").exit_code == 0
    assert "PASSWORD=hush" in cluster.service("shop_web").spec.task_template.container_spec.env


def test_settings_adopted_or_set_by_the_file_are_not_reported_as_overwritten(deploy, update):
    update(
        "--constraint-add=node.role==manager",
        "--user=other",
        "--publish-add=published=8081,target=80,source=preserve",
    )
    update("--user=")
    ports = "ports: [{target: 80, published: 8081, x-swarmlet: {source: preserve}}]"

    output = deploy(
        f"{ports}, user: me, deploy: {{placement: {{constraints: [node.id!=a, node.role==manager]}}}}"
    )

    assert "this deployment" not in output


@pytest.mark.integration
def test_a_rollback_restores_the_recorded_origin_of_a_setting(deploy, update):
    update("--env-add=FIX=1")
    deploy(f"{PORTS}, user: me")
    update("--to=2", command="rollback")
    assert undone(deploy(f"{PORTS}, user: me")) == "environment.FIX"

    deploy(f"{PORTS}, user: you")
    update("--to=5", command="rollback")
    assert "this deployment" not in deploy(PORTS)


def test_a_deploy_says_when_it_scales_a_service_back_up_from_zero(deploy, update):
    update("--replicas=0")

    assert "shop_web is scaled back from 0 to 1" in deploy(PORTS)
    assert "scaled" not in deploy(f"{PORTS}, scale: 2")


@pytest.mark.integration
def test_an_overwritten_setting_is_named_even_if_its_origin_has_left_the_history(deploy, update):
    update("--env-add=FIX=1")
    for _ in range(11):
        update("--force")

    assert "overwrites environment.FIX. Its history does not tell" in deploy(f"{PORTS}, user: me")
