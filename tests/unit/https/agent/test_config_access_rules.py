"""What the router's configuration does when a guard lacks something. Requests: `test_router_requests`."""

import json
import re

import pytest
import yaml

from swarmlet.api import pb
from swarmlet.cli.commands.service.routes import parse_added
from swarmlet.https.agent.config import CHALLENGE_PATH, traefik_config
from swarmlet.https.agent.options import UNAVAILABLE, Access, passwords_in
from swarmlet.network.table import EndpointTable
from tests.unit.network.reachability import a_table as routed_table

ACCESS = Access({"users": "ada:{SHA}a\nbob:{SHA}b"}, ["192.0.2.1/32"])


def a_table(*routes):
    entry = pb.ServiceEndpoints(service_name="web", routes=map(parse_added, routes))
    return EndpointTable(services=(entry,))


def routers_of(table, thumbprint=""):
    return json.loads(traefik_config(table, {}, thumbprint, ACCESS).text)["http"]["routers"]


@pytest.mark.parametrize("guard", ["basic-auth=missing", "forward-auth=missing:80", "forward-auth=web:81"])
def test_a_route_whose_access_rule_data_is_missing_keeps_its_path_and_is_unavailable(guard):
    routers = routers_of(a_table("a.test:80", f"a.test/admin:80,{guard}"))

    own = [router for router in routers.values() if "Path(`/admin`)" in router["rule"]]

    assert [router["service"] for router in own] == [UNAVAILABLE] * 2
    assert min(router["priority"] for router in own) > routers["a.test"]["priority"]


def test_passwords_are_recovered_only_if_the_tables_access_rules_match_the_routers():
    table = a_table("a.test:80,basic-auth=users")
    text = traefik_config(table, {}, "", ACCESS).text

    assert passwords_in(text, table) == ACCESS.passwords
    with pytest.raises(LookupError):
        passwords_in(text, a_table("a.test:80"))


def test_a_user_name_with_any_characters_survives_yaml_encoding():
    table, line = a_table("a.test:80,basic-auth=users"), "\U00020bb7\u7530\x85\u2028:{SHA}a"
    text = traefik_config(table, {}, "", Access({"users": line}, [])).text

    assert yaml.safe_load(text) == json.loads(text)
    assert passwords_in(text, table) == {"users": line}


def test_acme_challenges_take_priority_over_all_routes_on_both_ports():
    routers = routers_of(a_table("a.test/.well-known:80,basic-auth=users"), "thumbprint").values()

    for port in ("http", "https"):
        first = max((each for each in routers if each["entryPoints"] == [port]), key=lambda r: r["priority"])
        assert CHALLENGE_PATH in first["rule"]


def test_path_parameters_in_any_segment_do_not_bypass_a_protected_path():
    routers = routers_of(a_table("a.test:80", "a.test/my/admin:80,basic-auth=users"))
    pattern = routers["a.test/my/admin:spellings"]["rule"].split("`")[-2]
    refused = ["/;x/my/admin", "/my/;/admin/", "/my;x/admin;y", "/MY;x%2Fadmin"]
    others = ["/my/administrator", "/my;admin", "/x;/my/admin"]

    assert [path for path in (*refused, *others) if re.search(pattern, path)] == refused


def middlewares_of(table, router):
    http = json.loads(traefik_config(table, {}, "", ACCESS).text)["http"]
    return {
        kind: each
        for name in http["routers"][router]["middlewares"]
        for kind, each in http["middlewares"][name].items()
    }


def test_the_allowlist_reads_the_client_address_from_a_header_only_behind_a_trusted_proxy():
    table, allowed = a_table("a.test:80,allow=10.0.0.0/8"), {"sourceRange": ["10.0.0.0/8"]}

    direct, proxied = (middlewares_of(table, name)["ipAllowList"] for name in ("a.test", "a.test:proxied"))

    assert (direct, proxied) == (allowed, allowed | {"ipStrategy": {"excludedIPs": ["192.0.2.1/32"]}})


def test_a_wildcard_serves_no_path_of_a_host_that_has_a_protected_route():
    alone = routers_of(a_table("*.a.test:80"))["*.a.test"]["rule"]

    rule = routers_of(a_table("*.a.test:80", "admin.a.test/x:80,basic-auth=users"))["*.a.test"]["rule"]

    assert "!" not in alone and rule.startswith(f"{alone} && !") and "admin" in rule


def test_a_redirect_keeps_the_rest_of_the_address_and_has_the_routes_headers():
    found = middlewares_of(a_table("a.test/old,redirect-to=https://b.test/new,header=X-A:b"), "a.test/old")

    redirect = found["redirectRegex"]
    replacement = redirect["replacement"].replace("${1}", r"\1")
    assert re.sub(redirect["regex"], replacement, "https://a.test:443/old/x?y") == "https://b.test/new/x?y"
    assert redirect["permanent"] and found["headers"] == {"customResponseHeaders": {"X-A": "b"}}


def test_an_https_backend_gets_the_routes_host_as_its_server_name():
    table = routed_table(ingress=True)
    table.services[0].routes[0].options.protocol = "https"

    http = json.loads(traefik_config(table, {}, "").text)["http"]

    balancer = http["services"]["shop.test"]["loadBalancer"]
    transport = http["serversTransports"][balancer["serversTransport"]]
    assert all(server["url"].startswith("https://") for server in balancer["servers"])
    assert (transport["serverName"], transport["insecureSkipVerify"]) == ("shop.test", True)
