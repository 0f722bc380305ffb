"""What the router's configuration does when a guard lacks something. Requests: `test_router_requests`."""

import json
import re

import pytest

from swarmlet.agent.router.config import CHALLENGE_PATH, traefik_config
from swarmlet.agent.router.options import UNAVAILABLE, Access, passwords_in
from swarmlet.api import pb
from swarmlet.cli.commands.service.routes import parse_added
from swarmlet.network.table import EndpointTable
from swarmlet.rules.routes.older_nodes import with_placeholders

ACCESS = Access({"users": "ada:{SHA}a\nbob:{SHA}b"}, ["192.0.2.1/32"])


def a_table(*routes):
    entry = pb.ServiceEndpoints(service_name="web", routes=with_placeholders([*map(parse_added, routes)]))
    return EndpointTable(services=(entry,))


def routers_of(table, thumbprint=""):
    return json.loads(traefik_config(table, {}, thumbprint, ACCESS).text)["http"]["routers"]


@pytest.mark.parametrize("guard", ["basic-auth=missing", "forward-auth=missing:80", "forward-auth=web:81"])
def test_a_route_whose_guard_is_missing_keeps_its_path_and_leads_nowhere(guard):
    routers = routers_of(a_table("a.test:80", f"a.test/admin:80,{guard}"))

    own = [router for router in routers.values() if "Path(`/admin`)" in router["rule"]]

    assert [router["service"] for router in own] == [UNAVAILABLE] * 2
    assert min(router["priority"] for router in own) > routers["a.test"]["priority"]


def test_passwords_are_recovered_only_for_a_table_with_the_routers_own_guards():
    table = a_table("a.test:80,basic-auth=users")
    text = traefik_config(table, {}, "", ACCESS).text

    assert passwords_in(text, table) == ACCESS.passwords
    with pytest.raises(LookupError):
        passwords_in(text, a_table("a.test:80"))


def test_challenges_come_before_all_routes_on_both_ports():
    routers = routers_of(a_table("a.test/.well-known:80,basic-auth=users"), "thumbprint").values()

    for port in ("http", "https"):
        first = max((each for each in routers if each["entryPoints"] == [port]), key=lambda r: r["priority"])
        assert CHALLENGE_PATH in first["rule"]


def test_parameters_in_any_segment_do_not_hide_a_guarded_path():
    routers = routers_of(a_table("a.test:80", "a.test/my/admin:80,basic-auth=users"))
    pattern = routers["a.test/my/admin:spellings"]["rule"].split("`")[-2]
    refused = ["/;x/my/admin", "/my/;/admin/", "/my;x/admin;y", "/MY;x%2Fadmin"]
    others = ["/my/administrator", "/my;admin", "/x;/my/admin"]

    assert [path for path in (*refused, *others) if re.search(pattern, path)] == refused
