"""`swarmlet swarm import` of output recorded from Docker 20.10, against the real Control."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.api.docker_json import to_docker
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.networks import PREDEFINED_LABEL
from swarmlet.cli.commands.swarm.docker_import import read
from swarmlet.client.errors import CliError
from tests.builders import a_cluster, a_network, a_secret
from tests.unit.cli.cluster import Cluster, served
from tests.unit.control.fakes import make_fixture

FILE = Path(__file__).with_name("dockerswarm.json")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    found = Cluster(
        tmp_path / "s.sock",
        make_fixture(
            a_cluster(feature_level=FEATURE_LEVEL),
            a_secret("db_password"),
            a_network("host", labels={PREDEFINED_LABEL: "true"}),
        ),
    )
    with served(found):
        yield found


def test_import_publishes_the_routing_mesh_over_ipv4_only(cluster: Cluster) -> None:
    assert cluster.run("swarm", "update", "--publish-ipv6", "on").exit_code == 0

    output = cluster.run("swarm", "import", str(FILE)).output

    assert not cluster.view.cluster().spec.publish_ipv6 and "--publish-ipv6 on" in output


def test_import_recreates_networks_configs_and_services(cluster: Cluster) -> None:
    output = cluster.run("swarm", "import", str(FILE)).output

    assert output == "Created network back\nCreated config motd\nCreated service shop\n"
    (service,) = cluster.view.services
    spec = service.spec.task_template
    network = cluster.view.networks.by_name("back")
    config, secret = cluster.view.configs.by_name("motd"), cluster.view.secrets.by_name("db_password")
    assert network is not None and config is not None and secret is not None
    assert network.spec.attachable and network.spec.ipam_options.configs[0].subnet == "10.50.0.0/24"
    assert config.spec.data == b"hello there"
    assert [(each.target, list(each.aliases)) for each in spec.networks] == [(network.id, ["store"])]
    assert [each.config_id for each in spec.container_spec.configs] == [config.id]
    assert [each.secret_id for each in spec.container_spec.secrets] == [secret.id]
    assert spec.container_spec.env == ["A=b"]
    assert to_docker(service.spec.endpoint_spec)["Ports"][1]["PublishMode"] == "host"


def test_a_service_on_the_hosts_network_stays_there(cluster: Cluster) -> None:
    """As with node exporters: `docker network ls` hides that network, and `inspect` tells it by its id."""
    hosts = {
        "Name": "host",
        "Id": "kvlk80a0od6mx0rucn9er10zf",
        "Scope": "swarm",
        "Driver": "host",
        "EnableIPv6": False,
        "IPAM": {"Driver": "", "Options": None, "Config": []},
        "Internal": False,
        "Attachable": False,
        "Ingress": False,
        "Options": None,
        "Labels": {"com.docker.swarm.predefined": "true"},
    }
    exporter = {
        "Spec": {
            "Name": "exporter",
            "TaskTemplate": {
                "ContainerSpec": {"Image": "exporter:1"},
                "Networks": [{"Target": hosts["Id"]}],
            },
            "Mode": {"Global": {}},
        }
    }

    output = cluster.run("swarm", "import", "-", input=json.dumps([hosts]) + json.dumps([exporter])).output

    assert output == "Created service exporter\n"
    service, network = cluster.view.services.by_name("exporter"), cluster.view.networks.by_name("host")
    assert [each.target for each in service.spec.task_template.networks] == [network.id]


def test_a_second_import_changes_nothing(cluster: Cluster) -> None:
    cluster.run("swarm", "import", str(FILE))

    output = cluster.run("swarm", "import", "-", input=FILE.read_text()).output

    assert output == "Network back already exists\nConfig motd already exists\nService shop already exists\n"


def test_missing_secrets_are_reported_before_anything_is_created(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "s.sock", make_fixture())
    with served(cluster):
        result = cluster.run("swarm", "import", str(FILE))

    assert result.exit_code == 1
    assert "secrets that the services use are missing: db_password;" in result.output
    assert [*cluster.view.services, *cluster.view.configs] == []


def test_a_service_without_its_network_says_what_to_add() -> None:
    only_service = FILE.read_text().partition("]\n[")[2].partition("]\n[")[2]

    with pytest.raises(CliError, match='add the output of "docker network inspect hihp'):
        read(f"[{only_service}")


@pytest.mark.parametrize(
    "text", ["no", "{}", "[1]", '[{"Driver": "overlay"}]', '[{"Spec": {"TaskTemplate": 1}}]']
)
def test_input_that_is_not_docker_inspect_output_is_refused(text: str) -> None:
    with pytest.raises(CliError, match='this is not what "docker inspect" prints'):
        read(text)


def test_a_refused_object_does_not_keep_the_others_from_being_made(tmp_path: Path, cluster: Cluster) -> None:
    *others, shop = json.loads(FILE.read_text().replace("]\n[", ","))
    names = ("bad name", "last")
    services = [{**shop, "Spec": {**shop["Spec"], "Name": name, "EndpointSpec": {}}} for name in names]
    file = tmp_path / "docker.json"
    file.write_text(json.dumps([*others, *services]))

    done = cluster.run("swarm", "import", str(file))

    assert done.exit_code == 1
    assert "failed to create service bad name: " in done.output
    assert [service.spec.name for service in cluster.view.services] == ["last"]


def test_a_network_keeps_its_reference_to_each_nodes_configuration(tmp_path: Path) -> None:
    settings = {"IPAM": {"Config": [{"Subnet": "192.0.2.0/24"}]}, "Options": {"parent": "eth0"}}
    common = {**settings, "Labels": None, "Ingress": False}
    here = {**common, "Id": "1", "Name": "here", "Driver": "null", "Scope": "local", "ConfigOnly": True}
    lan = {**common, "Id": "2", "Name": "lan", "Driver": "macvlan", "Scope": "swarm"}
    state = {"AdvertiseAddr": "192.0.2.1:2377", "DataPathAddr": "10.88.0.1"}
    text = json.dumps([here, {**lan, "ConfigFrom": {"Network": "here"}}]) + json.dumps(state)
    cluster = Cluster(tmp_path / "s.sock", make_fixture(pb.Cluster(id="c1", feature_level=FEATURE_LEVEL)))

    with served(cluster):
        imported = cluster.run("swarm", "import", "-", input=text)
        shown, template = json.loads(cluster.run("network", "inspect", "lan", "here").output)

    assert imported.exit_code == 0, imported.output
    assert "had the data path address 10.88.0.1" in imported.output
    assert (shown["ConfigFrom"], shown["IPAM"]["Config"], shown["Options"]) == ({"Network": "here"}, [], None)
    assert (template["ConfigOnly"], template["Options"]) == (True, {"parent": "eth0"})
