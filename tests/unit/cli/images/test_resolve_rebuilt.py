"""A deployment that cannot notice a rebuilt image says so."""

import pytest

from tests.unit.cli.commands.stack.deployments import deploy
from tests.unit.engineapi.api import an_api
from tests.unit.engineapi.services import SPEC, stored
from tests.unit.registry.memory_registry import answering

pytestmark = pytest.mark.integration

ADVICE = '"swarmlet service restart shop_web"'


@pytest.fixture
def image(cluster):
    cluster.runtime = "docker"
    with answering(lambda *_: (404, {}, b"")) as registry:
        yield f"{registry}/web:1"


@pytest.mark.parametrize("flags", [(), ("--dry-run",), ("--resolve-image", "never")], ids=str)
def test_a_repeated_stack_deploy_prints_advice_about_rebuilt_images(cluster, image, flags):
    stack = f"services: {{web: {{image: '{image}'}}}}"
    assert ADVICE not in deploy(cluster, stack, "--detach")

    output = deploy(cluster, stack, "--detach", *flags)

    assert ADVICE in output and "keeps its image" not in output


@pytest.mark.parametrize(("flag", "warns"), [("--quiet", True), ("--replicas=2", True), ("--force", False)])
def test_service_update_warns_about_rebuilt_images_unless_tasks_are_replaced(cluster, image, flag, warns):
    cluster.run("service", "create", "-d", "--name", "shop_web", image)

    result = cluster.run("service", "update", "-d", "--image", image, flag, "shop_web")

    assert (result.exit_code, ADVICE in result.output) == (0, warns)


@pytest.mark.parametrize(("flags", "warns"), [((), True), (("--force-recreate",), False)])
def test_compose_up_warns_about_rebuilt_images_unless_tasks_are_replaced(
    cluster, image, tmp_path, flags, warns
):
    file = tmp_path / "compose.yaml"
    file.write_text(f"services: {{web: {{image: '{image}'}}}}")
    up = ("compose", "-p", "shop", "-f", str(file), "up", "-d")
    cluster.run(*up)

    result = cluster.run(*up, *flags)

    assert (result.exit_code, ADVICE in " ".join(result.output.split())) == (0, warns), result.output


async def test_dockers_client_gets_the_warning_for_an_update_without_changes():
    async with an_api(runtime="docker") as api:
        await api.post("/services/create", SPEC)
        service = stored(api)

        response = await api.post(f"/services/{service.id}/update?version={service.version.index}", SPEC)

    assert "service restart" in response["Warnings"][0]
