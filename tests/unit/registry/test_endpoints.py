import json
from ipaddress import ip_address

import pytest

from swarmlet.registry.endpoints import Endpoint, endpoints

HUB = Endpoint("https://registry-1.docker.io")


def nowhere(_name):
    return []


def engine_config(directory, **config):
    (directory / "daemon.json").write_text(json.dumps(config))


def test_docker_io_maps_to_the_registry_endpoint_of_docker_hub(tmp_path):
    assert endpoints("docker.io", tmp_path, nowhere) == [HUB]


def test_the_engines_mirrors_of_docker_hub_come_first(tmp_path):
    engine_config(
        tmp_path,
        **{
            "registry-mirrors": ["https://m.example:5000/", "http://m.example", "https://m.example:5000"],
            "insecure-registries": ["m.example:5000"],
        },
    )

    assert endpoints("docker.io", tmp_path, nowhere) == [
        Endpoint("https://m.example:5000", verify=False, is_mirror=True),
        Endpoint("http://m.example", is_mirror=True),
        HUB,
    ]
    assert endpoints("other.example", tmp_path, nowhere) == [Endpoint("https://other.example")]


@pytest.mark.parametrize(
    "host",
    [
        *("localhost:5000", "127.0.0.1:5000", "127.9.9.9", "[::1]:5000"),
        *("old.example:5000", "written.example:5000", "10.1.2.3:5000", "here.example"),
    ],
)
def test_plain_http_is_tried_for_local_and_insecure_registries(host, tmp_path):
    entries = ["old.example:5000", "http://written.example:5000/", "10.1.0.0/16", "not a host"]
    engine_config(tmp_path, **{"insecure-registries": entries})
    addresses = {"localhost": ["::1"], "here.example": ["10.1.9.9"]}

    found = endpoints(host, tmp_path, lambda name: map(ip_address, addresses.get(name, ())))

    assert [endpoint.url for endpoint in found] == [f"https://{host}", f"http://{host}"]
    assert not found[0].verify


def test_only_the_insecure_addresses_of_a_name_go_without_verified_tls(tmp_path):
    remote, local = ip_address("192.0.2.1"), ip_address("127.0.0.1")

    assert endpoints("r.example", tmp_path, lambda _: [remote, local]) == [
        Endpoint("https://r.example"),
        Endpoint("https://r.example", verify=False, addresses=(local,)),
        Endpoint("http://r.example", addresses=(local,)),
    ]


@pytest.mark.parametrize("text", ["", "[]", '{"insecure-registries": "r.example"}', "{"])
def test_a_damaged_configuration_marks_no_registry_as_insecure(text, tmp_path):
    (tmp_path / "daemon.json").write_text(text)

    assert endpoints("r.example", tmp_path, nowhere) == [Endpoint("https://r.example")]


def test_a_registry_is_trusted_by_all_certificates_that_the_engine_has_for_it(tmp_path):
    folder = tmp_path / "certs.d" / "r.example:5000"
    folder.mkdir(parents=True)
    for name in ("ca.crt", "older.crt", "client.cert", "client.key", "lonely.cert"):
        (folder / name).touch()

    assert endpoints("r.example:5000", tmp_path, nowhere) == [
        Endpoint(
            "https://r.example:5000",
            authorities=(folder / "ca.crt", folder / "older.crt"),
            certificates=((folder / "client.cert", folder / "client.key"),),
        )
    ]
    assert endpoints("r.example", tmp_path, nowhere) == [Endpoint("https://r.example")]
