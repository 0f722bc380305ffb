"""Options of routes that would not work, or would protect less than they seem to."""

from contextlib import nullcontext

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, SwarmletError
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.labels import STACK_LABEL
from swarmlet.https.validation import route_options, routes
from swarmlet.https.validation.route_options import check_options, check_passwords, option_warnings
from swarmlet.https.validation.router_settings import check_proxies
from swarmlet.rules.routes.router import ROUTER_NAME
from swarmlet.store.tables import Tables
from tests.builders import a_cluster, a_secret, a_service, make_store
from tests.unit.control.fakes import make_fixture

IN_STACK = {STACK_LABEL: "shop"}
PASSWORDS = b"ann:{SHA}" + b"A" * 27 + b"="


def routed(name="web", host="shop.test", path="", **options):
    service = a_service(name)
    service.spec.endpoint_spec.routes.add(host=host, path=path, target_port=80, options=options)
    return service


def test_a_missing_login_service_is_refused_unless_the_route_had_it_before():
    service = routed(forward_auth={"service": "login", "port": 80})
    check_options(make_store(service).view, service.spec)

    with pytest.raises(InvalidArgument, match="its login service login does not exist"):
        check_options(make_store().view, service.spec)


def test_a_redirect_is_refused_only_if_it_loops():
    view = make_store(routed("old", "old.test", "/shop", redirect_to="https://shop.test")).view
    for target in ("https://old.test/blog", "https://shop.test:8443"):
        check_options(view, routed(redirect_to=target).spec)

    for target in ("https://shop.test.", "https://old.test:443/shop"):
        with pytest.raises(InvalidArgument, match="redirects to itself"):
            check_options(view, routed(redirect_to=target).spec)


@pytest.mark.parametrize(
    ("secret", "reason"),
    [("unknown", "not found"), ("junk", "not USER:HASH"), ("second", "at most 1 secrets")],
)
def test_a_password_file_must_be_usable_and_within_the_limit(monkeypatch, secret, reason):
    monkeypatch.setattr(route_options, "PASSWORD_SECRETS_MAX", 1)
    secrets = a_secret("first", PASSWORDS), a_secret("second", PASSWORDS), a_secret("junk", b"ann:plain")
    view = make_store(*secrets, routed("other", "other.test", basic_auth="first")).view
    check_passwords(view, routed(basic_auth="first").spec)

    with pytest.raises(InvalidArgument, match=reason):
        check_passwords(view, routed(basic_auth=secret).spec)


def test_proxy_protocol_needs_a_trusted_proxy_and_trusting_everyone_is_refused():
    check_proxies(
        Tables(), pb.ClusterSpec(router=pb.RouterConfig(proxy_protocol=True, trusted_proxies=["10.0.0.0/8"]))
    )

    with pytest.raises(InvalidArgument, match="needs a trusted proxy"):
        check_proxies(Tables(), pb.ClusterSpec(router=pb.RouterConfig(proxy_protocol=True)))
    with pytest.raises(InvalidArgument, match="every client could claim any address"):
        check_proxies(Tables(), pb.ClusterSpec(router=pb.RouterConfig(trusted_proxies=["::/0"])))


@pytest.mark.parametrize(
    ("label", "advice"),
    [
        ("Traefik.http.middlewares.a.BasicAuth.users", "the route option basic-auth"),
        ("traefik.enable", "route"),
    ],
)
def test_traefik_labels_cause_a_warning_that_they_have_no_effect(label, advice):
    spec = routed().spec
    spec.labels[label] = "x"

    (warning,) = option_warnings(spec)

    assert f"protect nothing: use {advice}" in warning


def test_routes_and_ports_that_bypass_access_rules_cause_warnings():
    spec = routed(host="*.shop.test", allow=["10.0.0.0/8"]).spec
    spec.endpoint_spec.routes.add(host="www.shop.test", target_port=80)
    for protocol in (pb.PORT_PROTOCOL_TCP, pb.PORT_PROTOCOL_UDP):
        spec.endpoint_spec.ports.add(target_port=80, protocol=protocol)

    by_name, by_port = option_warnings(spec)

    assert "do not apply to route www.shop.test" in by_name and "also publishes port 80" in by_port


@pytest.mark.parametrize(
    ("labels", "secrets", "is_refused"),
    [
        (IN_STACK, [], False),
        (IN_STACK, [a_secret("users", b"former", labels=IN_STACK)], False),
        (IN_STACK, [a_secret("users", b"of another")], True),
        ({}, [], True),
    ],
)
async def test_a_dry_run_skips_checking_only_the_password_file_that_its_stack_will_create(
    labels, secrets, is_refused
):
    fixture, spec = (
        make_fixture(a_cluster(feature_level=FEATURE_LEVEL), *secrets),
        routed(basic_auth="users").spec,
    )
    spec.labels.update(labels)

    with pytest.raises(InvalidArgument, match="users") if is_refused else nullcontext():
        response = await fixture.control.preview_services(pb.PreviewServicesRequest(specs=[spec]))
        assert [each.name for each in response.services] == ["web"]


def test_the_options_of_a_services_routes_have_a_total_size_limit(monkeypatch):
    spec = routed(allow=["10.0.0.0/8"]).spec
    (route,) = spec.endpoint_spec.routes
    monkeypatch.setattr(routes, "OPTIONS_BYTES_MAX", route.options.ByteSize())
    routes.canonicalize_routes(spec)
    spec.endpoint_spec.routes.add(host="b.test", target_port=80, options={"sticky": True})

    with pytest.raises(InvalidArgument, match="bytes in all"):
        routes.canonicalize_routes(spec)


@pytest.mark.parametrize(
    ("other", "reason"),
    [(routed("other", "b.test"), "at most 1 routes"), (a_service(ROUTER_NAME), "need the service name")],
)
def test_a_route_that_no_router_would_serve_is_refused(monkeypatch, other, reason):
    monkeypatch.setattr(routes, "ROUTES_MAX", 1)
    cluster = a_cluster(feature_level=FEATURE_LEVEL)
    routes.check_routes(make_store(cluster).view, routed().spec)

    with pytest.raises(SwarmletError, match=reason):
        routes.check_routes(make_store(cluster, other).view, routed().spec)
