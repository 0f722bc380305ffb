"""Routes by flags and in stacks, against the real Control."""

import pytest

from swarmlet.compose.export import describe
from swarmlet.https.router.traffic import traffic_arguments
from swarmlet.rules.routes.spec import route_text
from tests.builders import a_network
from tests.unit.cli.cluster import Cluster
from tests.unit.cli.commands.routed_services import create, update

STACK = """
services:
  old: {{image: nginx, x-swarmlet: {{routes: [{old}]}}}}
  new: {{image: nginx, x-swarmlet: {{routes: [{new}]}}}}
"""


@pytest.fixture
def objects():
    network = a_network("host")
    network.spec.driver_configuration.name = "host"
    return [network]


def deploy(cluster: Cluster, **routes):
    words = ("stack", "deploy", "--detach", "--resolve-image", "never", "-c", "-", "shop")
    return cluster.run(*words, input=STACK.format(**routes))


def routes_of(cluster: Cluster, name):
    return [route_text(route) for route in cluster.service(name).spec.endpoint_spec.routes]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("given", "stored"),
    [
        ("shop.example.com:8000", "shop.example.com:8000"),
        ("Shop.Example.COM./Api/V1/:80", "shop.example.com/Api/V1:80"),
        ("shop.example.com/:80", "shop.example.com:80"),
        ("Bücher.example:80", "xn--bcher-kva.example:80"),
        ("straße.example:80", "xn--strae-oqa.example:80"),
    ],
)
def test_a_route_host_is_stored_in_the_form_that_clients_send(cluster, given, stored):
    create(cluster, "web", "--route", given)

    assert routes_of(cluster, "web") == [stored]
    assert f"Routes:\n {stored}\n" in cluster.run("service", "inspect", "--pretty", "web").output


@pytest.mark.integration
@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        (["--route", "shop.example.com"], "HOST[/PATH]:PORT"),
        (["--route", "shop.example.com:0"], "between 1 and 65535"),
        (["--route", "https://shop.example.com:80"], "leave the scheme out"),
        (["--route", "*.com:80"], "a wildcard like"),
        (["--route", "*.*.example.com:80"], "a wildcard like"),
        (["--route", "shop*.example.com:80"], "a wildcard like"),
        (["--route", "192.0.2.1:80"], "not an address"),
        (["--route", "a`) || Host(`b:80"], "letters, digits"),
        (["--route", "a\uff40b.test:80"], "not a valid internationalized name"),
        (["--route", "a.test\n:80"], "letters, digits"),
        (["--route", "a.test/`) || Path(`:80"], "plain prefix"),
        (["--route", 'a.test/{{env "HOME"}}:80'], "plain prefix"),
        (["--route", "a.test/x/../y:80"], "plain prefix"),
        (["--route", "a.test:80", "--route", "A.test:81"], "a.test is given 2 times"),
        (["--route", "a.test:80", "--mode", "replicated-job"], "jobs cannot have routes"),
        (["--route", "a.test:80", "--network", "host"], "cannot reach tasks on the network host"),
        (["--route", "a.test:80", "--publish", "443:443"], "routes need port '443'"),
        ([f"--route=a{n}.test:80" for n in range(101)], "at most 100 routes"),
    ],
)
def test_a_route_that_cannot_work_is_refused(cluster, flags, reason):
    result = create(cluster, "web", *flags)

    assert result.exit_code != 0
    assert reason in result.output
    assert not list(cluster.view.services)


def test_routes_are_added_replaced_and_removed(cluster):
    create(cluster, "web", "--route", "b.test:80", "--route", "b.test/api:80")

    update(
        cluster, "web", "--route-add", "a.test:81", "--route-add", "B.test:82", "--route-rm", "b.test/api/"
    )

    assert routes_of(cluster, "web") == ["a.test:81", "b.test:82"]
    assert "has no route b.test:80; it has a.test:81" in update(cluster, "web", "--route-rm=b.test:80").output


def test_a_name_and_path_belong_to_one_service_also_in_a_rollback(cluster):
    create(cluster, "web", "--route", "a.test:80")
    assert "a.test is already in use by service web" in create(cluster, "api", "--route", "A.test/:81").output
    assert create(cluster, "api", "--route", "a.test/api:81").exit_code == 0

    update(cluster, "web", "--route-rm", "a.test")
    update(cluster, "api", "--route-add", "a.test:81")

    assert "already in use by service api" in cluster.run("service", "rollback", "--detach", "web").output


@pytest.mark.parametrize("port", ["80:8000", "published=443,target=8000,mode=host"])
def test_routes_and_published_ports_cannot_both_claim_80_and_443(cluster, port):
    create(cluster, "proxy", "--publish", port)
    assert "in use by service 'proxy'" in create(cluster, "web", "--route", "a.test:80").output

    cluster.run("service", "rm", "proxy")
    create(cluster, "web", "--route", "a.test:80")

    assert "in use by the routes of service 'web'" in create(cluster, "proxy", "--publish", port).output


def test_host_mode_port_80_is_allowed_if_the_router_has_constraints(cluster):
    cluster.run("swarm", "update", "--router-constraint-add", "node.labels.edge==true")
    create(cluster, "web", "--route", "a.test:80")

    assert create(cluster, "proxy", "--publish", "published=80,target=80,mode=host").exit_code == 0


def test_an_exported_stack_includes_its_routes(cluster):
    deploy(cluster, old="'a.test/api:80'", new="")

    assert "a.test/api:80" in describe("shop", list(cluster.view.services), list(cluster.view.networks), [])


def test_the_route_list_reports_if_no_node_can_serve_the_routes(cluster):
    create(cluster, "web", "--route", "b.test:80", "--route", "a.test/api:81")

    result = cluster.run("route", "ls", "--format", "{{.Name}} {{.Service}} {{.Port}} {{.Certificate}}")

    assert result.stdout == "a.test/api web 81 pending\nb.test web 80 pending\n"
    assert "no node can run the router" in result.stderr


@pytest.mark.integration
def test_a_route_moves_between_the_services_of_a_stack_in_one_deployment(cluster):
    deploy(cluster, old="'b.test:80', 'A.test:80'", new="")
    before = cluster.versions()
    assert deploy(cluster, old="'a.test:80', 'b.test:80'", new="").exit_code == 0
    assert cluster.versions() == before

    result = deploy(cluster, old="'b.test:80'", new="'a.test:81'")

    assert result.exit_code == 0, result.output
    assert (routes_of(cluster, "shop_old"), routes_of(cluster, "shop_new")) == (["b.test:80"], ["a.test:81"])


@pytest.mark.parametrize(
    ("new", "reason"),
    [
        ("'taken.test:80'", "in use by service web"),
        ("'a.test:81'", "a.test is already"),
        ("'*:1'", "a wildcard like"),
    ],
)
def test_a_stack_with_a_refused_route_changes_nothing(cluster, new, reason):
    create(cluster, "web", "--route", "taken.test:80")
    before = cluster.versions()

    assert reason in deploy(cluster, old="'a.test:80'", new=new).output
    assert cluster.versions() == before


def test_the_routers_metrics_and_access_log_are_turned_on_and_off(cluster):
    def after(*flags):
        assert cluster.run("swarm", "update", *flags).exit_code == 0
        arguments = " ".join(traffic_arguments(cluster.view.cluster().spec.router))
        return "--metrics" in arguments, "--accessLog" in arguments

    assert after("--router-access-log") == (True, True)
    assert after("--router-metrics=false") == (False, True)
    assert after("--router-metrics", "--router-access-log=false") == (True, False)
