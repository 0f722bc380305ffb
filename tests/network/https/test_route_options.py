"""Options of routes on two hosts, directly and behind HAProxy. One lab; the tests run in order."""

import asyncio
import json
import re
import shutil
import socket
import subprocess
from pathlib import Path
from typing import NamedTuple

import grpc
import pytest

from swarmlet.https.agent.config import default_certificate
from swarmlet.rules.routes.router import ROUTER_NAME
from tests import debians, host_files
from tests.clusters.overlay_lab import IMAGE, inside, python_mounts
from tests.network import site_server
from tests.network.https.router_lab import NODES, running_site
from tests.pebble import needs_pebble, running_pebble

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

ADA = ("-u", "ada:first")
BOB = ("-u", "bob:second")
PASSWORDS = {
    "ada": "$2y$04$abcdefghijklmnopqrstuuvybHXQqehXl2NdtAhT6BAmwe6EZ8HOi",
    "bob": "$apr1$12CWzF6W$QLD7B5tE53t8OuWOh6O571",
}
FRIEND, STRANGER = "127.0.0.2", "127.0.0.3"
"""Clients of the proxy."""
TEXT = '{{ add 1 2 }} {{{ "$1" \\{{'
HAPROXY = """
defaults
    timeout connect 10s
    timeout client 60s
    timeout server 60s
listen plain
    mode http
    bind fd@{plain} ssl crt {pem}
    option forwardfor
    http-request set-header X-Forwarded-Proto https
    server node {node}:80
listen redirect
    mode http
    bind {own}:80
    http-request redirect location https://%[req.hdr(host),field(1,:)]%[pathq]
listen secure
    mode http
    bind {own}:443 ssl crt {pem}
    bind fd@{secure} ssl crt {pem}
    option forwardfor
    server node {node}:443 ssl verify none
listen tcp
    bind fd@{tcp}
    server node {node}:443 send-proxy-v2
"""


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: str

    @property
    def seen(self):
        """The request as the task got it."""
        return json.loads(self.body.splitlines()[-1])


def get(address, url, *flags, run=None):
    """`address` is HOST:[PORT]. The client is on this machine, unless `run` runs it elsewhere."""
    words = ["curl", "-ski", "-m", "30", "--path-as-is", "--noproxy", "*", "--connect-to", f"::{address}"]
    words += [*flags, url if "://" in url else f"https://{url}"]
    output = run(*words) if run else subprocess.run(words, capture_output=True, text=True, check=True).stdout
    head, _, body = output.replace("\r", "").partition("\n\n")
    first, *lines = head.splitlines()
    headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
    return Response(int(first.split()[1]), headers, body)


def at(site, node, url, *flags):
    return get(f"{site.addresses[node]}:", url, *flags)


def from_manager(site, url, *flags):
    """From an address that is allowed, and that is no trusted proxy."""

    def run(program, *words):
        return site.on("manager1", host_files.program(program), *words)

    return get(f"{site.addresses['worker1']}:", url, *flags, run=run)


def own_address(site):
    with socket.create_connection((site.addresses["worker1"], 443)) as connection:
        return connection.getsockname()[0]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    directory, pair = tmp_path_factory.mktemp("options"), default_certificate()
    (directory / "pem").write_bytes(pair.chain_pem.encode() + pair.key_pem)
    for user, hashed in PASSWORDS.items():
        (directory / user).write_bytes(f"\ufeff# Staff\r\n{user}:{hashed}\r\n".encode())
    return directory


@pytest.fixture(scope="module")
def site(directory):
    with running_site(directory, managers=1, workers=1) as site:
        site.swarmlet("secret", "create", "pem", str(directory / "pem"))
        site.swarmlet("secret", "create", "users", str(directory / "ada"))
        where = (
            "import grpc, os, sys; print(os.path.realpath(sys.executable), os.path.dirname(grpc.__path__[0]))"
        )
        # The host's gRPC is compiled for the Python of its Swarmlet.
        python, packages = site.on("manager1", debians.python(), "-c", where).split()
        prefix = str(Path(python).parents[1])
        mounts = {**python_mounts(site_server.__file__), "/packages": packages, prefix: prefix}
        site.swarmlet(
            *("service", "create", "--no-resolve-image", "--name=login", "--update-monitor=500ms"),
            *("--secret=pem", "--route=login.test:8000", "--route=tls.test:8443,protocol=https"),
            *("--route=grpc.test:9000,protocol=grpc,basic-auth=users", "--constraint=node.role==manager"),
            *(f"--mount=type=bind,source={source},target={at},readonly" for at, source in mounts.items()),
            *(IMAGE, python, "-I", "-S", inside(site_server.__file__)),
        )
        quoted = TEXT.replace('"', '""')
        routes = [
            "shop.test:8000",
            "shop.test/admin:8000,basic-auth=users",
            f'shop.test/api:8000,strip-path,"header=X-Text:{quoted}",header=Server:',
            "shop.test/pictures:8000",
            "www.shop.test,redirect-to=shop.test",
            "shop.test/old,redirect-to=https://other.test/$1",
            "sticky.test:8000,sticky",
            f"office.test:8000,allow={FRIEND},allow={site.addresses['manager1']}",
            "app.test:8000,forward-auth=login:8000/verify?a=1,forward-auth-header=Remote-User",
        ]
        output = site.create("shop", "--mode=global", *(f"--route={route}" for route in routes))
        assert "Warning" not in output
        assert "https://www.shop.test redirects to https://shop.test" in output
        yield site


@pytest.fixture(scope="module")
def proxy(site, directory):
    """Makes requests through HAProxy, which the swarm does not trust yet."""
    program = shutil.which("haproxy") or pytest.skip("not installed: haproxy")
    listeners = {name: socket.create_server(("127.0.0.1", 0)) for name in ("plain", "secure", "tcp")}
    numbers = {name: listener.fileno() for name, listener in listeners.items()}
    addresses = {"node": site.addresses["worker1"], "own": own_address(site)}
    config = directory / "haproxy.cfg"
    config.write_text(HAPROXY.format(pem=directory / "pem", **addresses, **numbers))

    def through(listener, client, url, *flags):
        return get(f"127.0.0.1:{listeners[listener].getsockname()[1]}", url, "--interface", client, *flags)

    with subprocess.Popen([program, "-db", "-f", config], pass_fds=numbers.values()) as process:
        yield through
        process.terminate()
    for listener in listeners.values():
        listener.close()


def change_router(site, *flags):
    before = set(site.routers().values())
    site.swarmlet("swarm", "update", *flags)
    site.until(lambda: len(set(site.routers().values()) - before) == len(NODES), "new routers")


@pytest.mark.parametrize("node", NODES)
def test_a_password_admits_only_its_user(site, node):
    refused = [(), BOB, ("-u", "ada:wrong"), ("-H", "X-Forwarded-User: ada")]
    assert [at(site, node, "shop.test/admin/x", *flags).status for flags in refused] == [401] * 4

    seen = at(site, node, "shop.test/admin/x", *ADA, "-H", "X-Forwarded-User: root").seen

    assert (seen["path"], seen["X-Forwarded-User"], seen.get("Authorization")) == ("/admin/x", "ada", None)


def test_other_spellings_of_a_guarded_path_do_not_reach_the_task(site):
    expected = {
        **dict.fromkeys(["/admin", "//admin", "/x/../admin", "/%61dmin", "/x/%2e%2e/admin"], 401),
        **dict.fromkeys(["/ADMIN", "/admin;x", "/admin%2Fx", "/x/..%2Fadmin", "/x/..;/admin"], 403),
        **dict.fromkeys(["/;/admin", "/;x/admin/"], 403),
        **dict.fromkeys(["/pictures/..%2Fadmin", "/pictures/%2e%2e%2fadmin", "/pictures/..%5Cadmin"], 403),
        **dict.fromkeys(["/", "/administrator", "/x/admin", "/a%2Fb", "/.well-known/x"], 200),
    }

    assert {path: at(site, "worker1", f"shop.test{path}").status for path in expected} == expected


@pytest.mark.parametrize("node", NODES)
def test_redirects_keep_the_rest_of_the_path_and_the_query(site, node):
    urls = ["www.shop.test/a/b?c=1", "shop.test/old?c=1", "shop.test/old/a"]

    responses = [at(site, node, url) for url in urls]

    assert [(each.status, each.headers["location"]) for each in responses] == [
        (301, "https://shop.test/a/b?c=1"),
        (301, "https://other.test/$1?c=1"),
        (301, "https://other.test/$1/a"),
    ]


@pytest.mark.parametrize("node", NODES)
def test_the_path_is_stripped_and_headers_arrive_as_written(site, node):
    response = at(site, node, "shop.test/api/orders?a=1")

    assert (response.seen["path"], response.seen["X-Forwarded-Prefix"]) == ("/orders?a=1", "/api")
    assert (response.headers["x-text"], response.headers.get("server")) == (TEXT, None)


def test_a_sticky_client_stays_with_its_task_on_every_node(site):
    def tasks(*flags):
        return {at(site, node, "sticky.test", *flags).body.splitlines()[0] for node in NODES * 3}

    cookie = at(site, "worker1", "sticky.test").headers["set-cookie"].partition(";")[0]

    assert (len(tasks()), len(tasks("-b", cookie))) == (2, 1)


@pytest.mark.parametrize("node", NODES)
def test_the_login_service_decides_about_each_request(site, node):
    forged = ("-H", "Remote-User: root", "-H", "X-Forwarded-Uri: /public")

    refused = at(site, node, "app.test/cart?b=2", *forged)

    assert (refused.status, refused.headers["location"]) == (302, "/sign-in")
    expected = {"path": "/verify?a=1", "Host": "login.test", "X-Forwarded-Host": "app.test"}
    expected |= {"X-Forwarded-Uri": "/cart?b=2", "X-Forwarded-Proto": "https", "X-Forwarded-Method": "GET"}
    assert expected.items() <= refused.seen.items()
    assert at(site, node, "app.test/cart", "-b", "session=good", *forged).seen["Remote-User"] == "ada"
    assert "Remote-User" not in at(site, node, "app.test/public", *forged).seen


@pytest.mark.parametrize("node", NODES)
def test_tasks_may_speak_https_or_grpc(site, node):
    assert at(site, node, "tls.test/x", "-b", "session=good").seen["path"] == "/x"

    trusted = grpc.ssl_channel_credentials(site.swarmlet("swarm", "ca").encode())
    options = [("grpc.ssl_target_name_override", "grpc.test"), ("grpc.enable_http_proxy", 0)]
    with grpc.secure_channel(f"{site.addresses[node]}:443", trusted, options) as channel:
        echo, login = channel.stream_stream("/Test/Echo"), [("authorization", "Basic YWRhOmZpcnN0")]
        assert list(echo(iter([b"a", b"b"]), metadata=login, timeout=30)) == [b"A", b"B"]
        # The client reports the status 401, or the end of the stream if it notices that first.
        refusals = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.INTERNAL)
        assert echo(iter([b"a"]), timeout=30).code() in refusals


def test_only_allowed_addresses_pass_and_an_untrusted_proxy_cannot_spoof_one(site, proxy):
    assert from_manager(site, "office.test").status == 200
    forged = ("-H", f"X-Forwarded-For: {FRIEND}", "-H", f"X-Real-Ip: {FRIEND}")
    assert [at(site, node, "office.test", *forged).status for node in NODES] == [403, 403]
    assert [proxy(listener, FRIEND, "office.test").status for listener in ("secure", "plain")] == [403, 301]


def test_trusting_a_proxy_does_not_trust_forwarded_headers_of_other_clients(site):
    change_router(site, "--router-trusted-proxy-add", own_address(site))

    assert from_manager(site, "office.test").status == 200
    assert from_manager(site, "http://shop.test", "-H", "X-Forwarded-Proto: https").status == 301
    assert at(site, "worker1", "http://shop.test", "-H", "X-Forwarded-Proto: http").status == 301
    seen = from_manager(site, "shop.test", "-H", f"X-Forwarded-For: {FRIEND}").seen
    assert seen["X-Forwarded-For"] == site.addresses["manager1"]


@pytest.mark.parametrize("listener", ["plain", "secure"])
def test_behind_a_trusted_proxy_tasks_and_guards_see_the_real_client(site, proxy, listener):
    def status(url, *flags):
        return proxy(listener, STRANGER, url, *flags).status

    seen = proxy(listener, FRIEND, "office.test").seen

    assert (seen["X-Forwarded-For"], seen["X-Forwarded-Proto"]) == (f"{FRIEND}, {own_address(site)}", "https")
    assert [status("office.test"), status("office.test", "-H", f"X-Forwarded-For: {FRIEND}")] == [403, 403]
    assert [status("shop.test/admin"), status("shop.test/ADMIN")] == [401, 403]
    assert status("shop.test/admin", *ADA) == 200
    assert status("app.test/cart", "-H", "X-Forwarded-Uri: /public") == 302
    assert status("app.test/cart", "-b", "session=good") == 200
    asked = proxy(listener, STRANGER, "app.test", "-H", "X-Forwarded-Host: other.test").seen
    assert (asked["X-Forwarded-Host"], asked["X-Forwarded-Proto"]) == ("app.test", "https")
    assert proxy(listener, STRANGER, "www.shop.test/a").headers["location"] == "https://shop.test/a"
    assert proxy(listener, STRANGER, "shop.test/api/a").seen["path"] == "/a"


def test_the_proxy_protocol_names_the_client_only_for_a_trusted_proxy(site, proxy):
    change_router(site, "--router-proxy-protocol=on")

    assert proxy("tcp", FRIEND, "office.test").seen["X-Forwarded-For"] == FRIEND
    assert proxy("tcp", STRANGER, "office.test", "-H", f"X-Forwarded-For: {FRIEND}").status == 403
    assert proxy("secure", FRIEND, "office.test").status == 200
    assert from_manager(site, "office.test").status == 200
    change_router(site, "--router-proxy-protocol=off", "--router-trusted-proxy-rm", own_address(site))


@needs_pebble
def test_a_guarded_name_gets_a_certificate_behind_a_proxy_that_redirects_to_https(site, proxy):
    name = "cdn.example.com"
    with running_pebble(own_address(site)) as pebble:
        pebble.point(name, own_address(site))
        site.swarmlet("swarm", "update", *pebble.flags)

        site.update("shop", "--route-add", f"{name}:8000,basic-auth=users")

        site.until(
            lambda: re.search(f"{name} +acme .* valid", site.swarmlet("certificate", "ls")), "a certificate"
        )
        site.swarmlet("swarm", "update", "--acme-directory=", "--acme-ca-cert=", "--acme-resolver=")


def test_new_passwords_apply_without_new_tasks(site, directory):
    before = {task["ID"] for task in site.commands.tasks("shop")}

    site.swarmlet("secret", "update", "users", str(directory / "bob"))

    for node in NODES:
        site.until(lambda node=node: at(site, node, "shop.test/admin", *BOB).status == 200, "bob is admitted")
        assert at(site, node, "shop.test/admin", *ADA).status == 401
    assert {task["ID"] for task in site.commands.tasks("shop")} == before


def test_a_service_without_routes_gets_a_redirect_and_keeps_its_task(site):
    site.create("plain")
    before = site.commands.tasks("plain")[0]["ID"]

    assert "Warning" not in site.update("plain", "--route-add=moved.test,redirect-to=shop.test")

    assert at(site, "worker1", "moved.test").status == 301
    assert site.commands.tasks("plain")[0]["ID"] == before
    site.swarmlet("network", "diagnose")


def test_without_its_login_service_a_route_serves_nobody(site):
    site.swarmlet("service", "rm", "login")

    for node in NODES:
        site.until_served("https://login.test/", 404, node)
        assert at(site, node, "app.test/public", "-b", "session=good").status == 503
    assert "login service login does not exist" in site.swarmlet("route", "ls", errors=True)


def test_access_rules_still_apply_after_a_daemon_restarts_without_a_leader(site):
    (file,) = Path("/dev/shm").glob(f"swarmlet-*/{site.routers()['worker1']}*/router/routes.yml")
    asyncio.run(site.lab.stop_daemon("worker1"))
    before = file.read_bytes()
    site.commands.lab("kill", "manager1")

    asyncio.run(site.lab.start("worker1"))

    site.until(lambda: file.read_bytes() != before, "the router drops the tasks of manager1")
    assert [at(site, "worker1", "shop.test/admin", *flags).status for flags in ((), BOB)] == [401, 200]
    assert at(site, "worker1", "office.test").status == 403
    site.commands.lab("start", "manager1")
    site.until(lambda: site.commands.replicas(ROUTER_NAME) == "2/2", "both routers run")
