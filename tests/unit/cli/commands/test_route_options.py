"""Options of routes and trusted proxies, by flags and in stacks, against the real Control."""

import pytest
import yaml

from swarmlet.api import pb
from swarmlet.compose.export import describe
from swarmlet.https.routes.options import option_texts
from swarmlet.store.opened_paths import opened_paths
from swarmlet.store.tables import Tables
from tests.builders import a_service
from tests.unit.cli.commands.routed_services import create, update

ADA = "ada:$2y$04$abcdefghijklmnopqrstuuvybHXQqehXl2NdtAhT6BAmwe6EZ8HOi\n"
STACK = """
services:
  app:
    image: nginx
    x-swarmlet:
      routes:
        - {host: WWW.a.test, redirect_to: a.test/}
        - host: a.test
          path: /api/
          port: 80
          basic_auth: users
          forward_auth: login:9091/verify
          forward_auth_headers: remote-user
          allow: [192.0.2.1, 10.0.0.0/8]
          headers: {x-text: "{{ $$a }}", Server: ""}
          strip_path: true
          sticky: true
          protocol: grpc
  login: {image: nginx, x-swarmlet: {routes: [{host: login.test, port: 9091}]}}
secrets:
  users: {external: true}
"""
STORED = [
    "basic-auth=users",
    "protocol=h2c",
    "forward-auth=shop_login:9091/verify",
    "forward-auth-header=Remote-User",
    "allow=10.0.0.0/8",
    "allow=192.0.2.1/32",
    "header=Server:",
    "header=X-Text:{{ $a }}",
    "strip-path",
    "sticky",
]


@pytest.fixture(autouse=True)
def users(cluster):
    cluster.run("secret", "create", "users", "-", input=ADA)


def deploy(cluster, text, *flags):
    words = ("stack", "deploy", "--resolve-image", "never", "-c", "-", *(flags or ["--detach"]), "shop")
    return cluster.run(*words, input=text)


def test_a_file_and_the_flag_give_the_same_route(cluster):
    assert deploy(cluster, STACK).exit_code == 0
    assert option_texts(cluster.service("shop_app").spec.endpoint_spec.routes[0]) == STORED
    before = cluster.versions()

    for target in ("a.test/api:80", "port=80,path=/api,host=a.test"):
        assert update(cluster, "shop_app", "--route-add", ",".join([target, *STORED])).exit_code == 0

    assert cluster.versions() == before
    shown = cluster.run("service", "inspect", "--pretty", "shop_app").output
    assert "\n  ".join([" a.test/api:80", *STORED]) + "\n www.a.test\n  redirect-to=https://a.test\n" in shown
    assert "redirect-to" in cluster.run("route", "ls").output


def test_the_printed_and_the_exported_file_deploy_without_a_change(cluster):
    deploy(cluster, STACK)
    before = cluster.versions()
    printed = cluster.run("stack", "config", "-c", "-", input=STACK).stdout
    exported = describe("shop", list(cluster.view.services), list(cluster.view.networks), [])

    for text in (printed, exported):
        assert deploy(cluster, text).exit_code == 0
        assert yaml.safe_load(text)["services"]["login"]["x-swarmlet"]["routes"] == ["login.test:9091"]

    assert cluster.versions() == before


def test_a_dry_run_shows_a_changed_option_and_warns_if_a_route_loses_its_protection(cluster):
    guarded = "services: {app: {image: nginx, x-swarmlet: {routes: [{host: a.test, port: 80%s}]}}}"
    deploy(cluster, guarded % ", allow: 10.0.0.0/8")

    assert "10.1.0.0/16" in deploy(cluster, guarded % ", allow: 10.1.0.0/16", "--dry-run").output
    assert "a.test loses its access rules" in deploy(cluster, guarded % "", "--dry-run").output


def test_a_hosts_first_route_warns_that_its_wildcards_protected_paths_no_longer_apply():
    view, service = Tables(), a_service()
    service.spec.endpoint_spec.routes.add(host="*.a.test")
    service.spec.endpoint_spec.routes.add(host="*.a.test", path="/admin").options.allow.append("10.0.0.0/8")
    view.services.put(service)
    request = pb.PreviewLossesRequest(specs=[service.spec])
    request.specs[0].endpoint_spec.routes.add(host="shop.a.test")

    (loss,) = opened_paths(view, request)

    assert "shop.a.test/admin loses its access rules" in loss.text


@pytest.mark.integration
@pytest.mark.parametrize(
    ("route", "reason"),
    [
        ("a.test:80,password=x", "a route has allow, basic-auth"),
        ("a.test,sticky", "HOST[/PATH]:PORT"),
        ("a.test:80,allow=", "it needs a value"),
        ("a.test:80,allow=10.0.0.0/33", "invalid address range"),
        ("a.test:80,allow=10.0.0.1/8", "write 10.0.0.1 or 10.0.0.0/8"),
        ("a.test:80,allow=fe80::1%`", "invalid address range"),
        ("a.test:80,header=X-A", "NAME:VALUE"),
        ("a.test:80,header=X A:1", "ASCII letters"),
        ('a.test:80,"header=X-A:1\r\nX-B: 2"', "one line"),
        ("a.test:80,header=X-A:1,header=x-a:2", "given twice"),
        ("a.test:80,header=content-length:1", "only the router"),
        ("a.test:80,strip-path", "has no path"),
        ("a.test:80,protocol=ftp", "one of http, https"),
        ("a.test:80,basic-auth=missing", "secret not found: missing"),
        ("a.test:80,forward-auth=login", "SERVICE:PORT[/PATH]"),
        ("a.test:80,forward-auth=login:80", "login service login does not exist"),
        ("a.test:80,forward-auth=other:81", "needs a route of its own to port 81"),
        ("a.test:80,forward-auth-header=A", "needs forward-auth"),
        ("a.test:80,redirect-to=b.test", "leave out the port"),
        ("a.test,redirect-to=javascript://a", "ASCII URL"),
        ("a.test,redirect-to=http://A.test", "redirects to itself"),
        ("a.test/x,redirect-to=a.test/x/y", "redirects to itself"),
        ("a.test,redirect-to=back.test", "redirects to itself"),
    ],
)
def test_a_bad_option_is_refused_when_it_is_given(cluster, route, reason):
    create(cluster, "other", "--route=other.test:80", "--route=back.test,redirect-to=a.test")

    result = create(cluster, "web", "--route", route)

    assert result.exit_code != 0
    assert reason in result.output


def test_a_host_with_its_own_route_does_not_inherit_the_options_of_its_wildcard(cluster):
    to_www = "--route=*.a.test,redirect-to=www.a.test"
    assert "redirects to itself" in create(cluster, "web", to_www).output
    assert create(cluster, "web", to_www, "--route=www.a.test/app:80").exit_code == 0

    result = create(cluster, "app", "--route=*.B.test:80,allow=10.0.0.0/8", "--route=www.b.test:80")

    assert "the access rules of *.b.test do not apply to route www.b.test" in result.output


def test_a_redirect_may_target_a_longer_path_on_the_same_host(cluster):
    assert (
        create(cluster, "web", "--route=a.test,redirect-to=a.test/app", "--route=a.test/app:80").exit_code
        == 0
    )


@pytest.mark.parametrize(
    ("written", "instead", "reason"),
    [
        ("basic_auth: users", "basic_auth: '${UNSET:-}'", "open to everybody"),
        ("basic_auth: users", "basicauth: users", "did you mean basic_auth"),
        ("basic_auth: users", "basic_auth: other", 'undefined secret "other"'),
        ("{external: true}", "{external: true, name: other}", "secret not found: other"),
        ("{external: true}", "{environment: PATH}", "line 1 is not USER:HASH"),
        ("login:9091/", "gone:9091/", "login service gone does not exist"),
        ("10.0.0.0/8", "10.0.0/8", "invalid address range"),
    ],
)
def test_a_stack_with_a_bad_option_changes_nothing(cluster, written, instead, reason):
    before = cluster.versions()

    assert reason in deploy(cluster, STACK.replace(written, instead)).output
    assert cluster.versions() == before


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        ("ada:hunter2\n", "line 1 is not USER:HASH"),
        (ADA.replace("$", "$$"), "has $$"),
        (ADA + ADA, "line 2 repeats"),
        ("# nobody\n", "no user"),
    ],
)
def test_a_malformed_password_file_is_refused_without_being_shown(cluster, data, reason):
    cluster.run("secret", "create", "bad", "-", input=data)
    refused = create(cluster, "web", "--route=a.test:80,basic-auth=bad").output
    create(cluster, "web", "--route=a.test:80,basic-auth=users")

    for output in (refused, cluster.run("secret", "update", "users", "-", input=data).output):
        assert reason in output
        assert "ada" not in output


def test_a_password_secret_stays_while_a_route_uses_it(cluster):
    create(cluster, "web", "--route=a.test:80,basic-auth=users")
    assert cluster.run("secret", "update", "users", "-", input=ADA.replace("ada", "bob")).exit_code == 0
    assert "in use by the following service: web" in cluster.run("secret", "rm", "users").output

    update(cluster, "web", "--route-rm=a.test")

    assert cluster.run("secret", "rm", "users").exit_code == 0
    assert "secret not found: users" in cluster.run("service", "rollback", "--detach", "web").output


def test_traefik_labels_and_a_port_that_bypasses_access_rules_get_warnings(cluster):
    label = "--label=traefik.http.middlewares.admin.basicAuth.users=x"

    assert "traefik" not in create(cluster, "unrouted", label).output
    assert "use the route option basic-auth" in create(cluster, "web", label, "--route=a.test:80").output
    assert (
        "also publishes port 80" in create(cluster, "api", "-p8080:80", "--route=b.test:80,allow=::1").output
    )


def test_trusted_proxies_are_added_and_removed_in_any_address_notation(cluster):
    def run(*flags):
        return cluster.run("swarm", "update", *flags).output

    assert "needs a trusted proxy" in run("--router-proxy-protocol=on")
    assert "every client could claim" in run("--router-trusted-proxy-add=0.0.0.0/0")
    assert "invalid address range" in run("--router-trusted-proxy-add=proxy.test")
    run("--router-trusted-proxy-add=192.0.2.1", "--router-trusted-proxy-add=2001:DB8::/32")
    assert "has no trusted proxy 192.0.2.2/32" in run("--router-trusted-proxy-rm=192.0.2.2")

    run("--router-trusted-proxy-rm=192.0.2.1/32")

    assert cluster.view.cluster().spec.router.trusted_proxies == ["2001:db8::/32"]


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (
            ["--route-add=a.test:81,sticky"],
            ["basic-auth=users", "forward-auth=login:90", "allow=10.0.0.0/8", "sticky"],
        ),
        (
            ["--route-add=a.test:80,allow=192.0.2.1"],
            ["basic-auth=users", "forward-auth=login:90", "allow=192.0.2.1/32"],
        ),
        (["--route-add=a.test:80", "--route-rm=a.test"], []),
    ],
)
def test_an_added_route_keeps_the_access_rules_that_it_does_not_name(cluster, flags, expected):
    create(cluster, "login", "--route=login.test:90")
    create(
        cluster, "web", "--route=a.test:80,allow=10.0.0.0/8,basic-auth=users,forward-auth=login:90,header=A:b"
    )

    assert update(cluster, "web", *flags).exit_code == 0

    assert option_texts(cluster.service("web").spec.endpoint_spec.routes[0]) == expected
