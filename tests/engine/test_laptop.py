"""A lab of a user who is not root, beside an engine whose containers are within reach or not."""

from contextlib import ExitStack, closing

import docker
import pytest

from swarmlet.lab import cluster, example
from tests.engine.laptop import HIDDEN_PROCESSES, OTHER_NETWORK, OTHER_NETWORK_WITH_BRIDGE, laptop_with

pytestmark = [pytest.mark.engine, pytest.mark.root]
PUBLISH = ("--publish", f"{example.PUBLISHED_PORT}:{example.TARGET_PORT}")


@pytest.fixture
def laptop(private_engine, monkeypatch):
    monkeypatch.setenv("DOCKER_HOST", private_engine.url)
    with laptop_with(private_engine) as laptop:
        yield laptop
    with closing(docker.from_env()) as client:
        assert not client.networks.list(names=["swarmlet-lab-"])


def test_a_release_that_never_listens_stops_after_one_container(laptop):
    assert "docker runtime" in laptop.up()
    laptop.create("web", *PUBLISH, example.image(), "serve", replicas=2)

    laptop.swarmlet("service", "update", "--detach", "--env-add", "START_SECONDS=9999", "web")

    def errors():
        return sorted(task["Error"] for task in laptop.tasks("web"))

    laptop.until(lambda: any(errors()), "a task that awaits its port")
    old, new = errors()
    assert not old and "nothing accepts connections on port 8000" in new
    assert len(laptop.tasks("web", running=False)) == 3


@pytest.mark.slow
def test_an_engine_is_chosen_although_its_address_pools_are_used_up(laptop):
    with closing(docker.from_env()) as client, ExitStack() as networks:
        with pytest.raises(docker.errors.APIError, match="address pool"):
            for number in range(300):
                networks.callback(client.networks.create(f"project{number}").remove)

        assert cluster.chosen_runtime("auto") == "docker"


@pytest.mark.slow
def test_an_update_waits_for_a_container_of_another_user_to_listen(laptop):
    laptop.up()
    server = f"sleep $DELAY; exec httpd -f -p {example.TARGET_PORT} -h /tmp"
    laptop.create("web", *PUBLISH, "--user", "100", "--env", "DELAY=0", example.image(), "sh", "-c", server)

    output = laptop.swarmlet("service", "update", "--env-add", "DELAY=3", "web", errors=True)

    assert "nothing accepts connections on port 8000" in output and "no port check" not in output


@pytest.mark.slow
def test_the_command_says_that_hidden_containers_get_no_port_check(laptop):
    laptop.wrapper = HIDDEN_PROCESSES
    laptop.up()

    output = laptop.swarmlet(
        *("service", "create", "--name", "web", "--no-resolve-image", "--update-monitor", "1s"),
        *(*PUBLISH, example.image(), "serve"),
        errors=True,
    )

    assert "Warning: web.1: no port check" in output and "hidepid" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    "wrapper", [OTHER_NETWORK, OTHER_NETWORK_WITH_BRIDGE], ids=["alone", "second engine"]
)
def test_a_lab_uses_the_process_runtime_if_containers_are_unreachable(laptop, wrapper):
    laptop.wrapper = wrapper

    output = laptop.up()

    assert "process runtime" in output and "Tasks run as processes: the engine's containers are out" in output


@pytest.mark.slow
def test_a_lab_forced_to_use_an_engine_with_unreachable_containers_warns_about_ports(laptop):
    laptop.wrapper = OTHER_NETWORK

    output = laptop.up("--runtime", "docker")

    assert "docker runtime" in output and "WARNING: published ports will not work" in output


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("wrapper", "runtime"), [((), "docker"), (OTHER_NETWORK, "process")])
def test_the_demo_passes(laptop, wrapper, runtime):
    laptop.wrapper = wrapper

    output = laptop.swarmlet("lab", "demo", "--dir", str(laptop.directory), timeout=500)

    assert f"--runtime {runtime}" in output and "Everything held" in output
