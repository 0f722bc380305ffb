"""Requests through a real Traefik to nginx and a Python server, all on the loopback interface."""

import http.client
import json
import random
import re
import shutil
import socket
import ssl
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

import pytest

from swarmlet.api import pb
from swarmlet.cli.commands.service.routes import parse_added
from swarmlet.https.agent import options
from swarmlet.https.agent.config import MARKER_STATUS, traefik_config
from swarmlet.https.router.controller import router_spec
from swarmlet.network.table import EndpointTable
from swarmlet.rules.routes.router import CONFIG_DIRECTORY
from tests.engine.engine import EngineMissing
from tests.freeport import free_port
from tests.network import traefik
from tests.unit.https.agent.servers import running

PASSWORDS = {"users": "ada:{SHA}4JlqN8E9RMOwYHSTnUP6N1m9MsE="}
ADA = {"Authorization": "Basic YWRhOmZpcnN0"}
PROXY = "127.0.0.9"
LONG_NAME = "X-Auth-Request-Preferred-Username"
SITES = {
    "closed": {"": True, "/public": False, "/public/admin": True},
    "open": {"": False, "/admin": True, "/admin/public": False, "/public": False, "/@me/a+b": True},
}
"""The paths of each site's routes, and whether they have a password."""
SEPARATORS = ["/"] * 6 + ["//", "%2F", "%2f", "/%2F", "%2F/", "\\", "%5C", "%252F", ";/", ";x/", "%3B/"]
DETOURS = ["..", "..", ".", "%2e%2e", ".%2E", "%2e", "..;", "...", "%252e%252e", "", "x", "public", "admin"]
ENDINGS = [""] * 8 + ["/", "/x", "%2F", "?x=1", "?", "#", "#x", "%23", "%3F", ";", "%00", "%20", "%0A", '"']
NGINX = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
    access_log off; client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .;
    scgi_temp_path .;
    server {{ listen 127.0.0.1:{port}; return 200 $uri; }}
}}
"""


class Response(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: str

    def values(self, name):
        """What a server that reads headers as CGI does has got below this name."""
        seen = json.loads(self.headers["Seen"])
        return [value for key, value in seen if re.sub(r"[\W_]", "-", key).lower() == name.lower()]


class Handler(SimpleHTTPRequestHandler):
    """Responds with the path of the file that it would serve. At /verify it is a login service."""

    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def do_GET(self):
        self.directory = "/"
        body = self.translate_path(self.path).replace("//", "/").encode(errors="replace")
        self.send_response(200)
        self.send_header("Seen", json.dumps(self.headers.items()))
        self.send_header("Task", self.server.server_address[0])
        if self.path == "/verify" and "Authorization" in self.headers:
            for name in ("Remote-User", LONG_NAME):
                self.send_header(name, "ada")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self):
        self.do_GET()

    def log_message(self, *_):
        pass


class Router:
    def __init__(self, ports):
        self.ports = ports
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        self.connection = http.client.HTTPSConnection("127.0.0.1", ports[443], timeout=30, context=context)

    def get(self, host, target, headers=None, method="GET", connection=None):
        connection = connection or self.connection
        connection.putrequest(method, target, skip_host=True)
        for name, value in {"Host": host, **(headers or {})}.items():
            connection.putheader(name, value)
        connection.endheaders()
        response = connection.getresponse()
        return Response(response.status, response.headers, response.read().decode(errors="replace"))

    def get_plain(self, port, client, *request):
        connection = http.client.HTTPConnection("127.0.0.1", self.ports[port], 30, (client, 0))
        try:
            return self.get(*request, connection=connection)
        finally:
            connection.close()


def a_service(name, *routes, addresses=("127.0.0.1",)):
    entry = pb.ServiceEndpoints(service_name=name, routes=map(parse_added, routes))
    for address in addresses:
        task = entry.endpoints.add(state=pb.ENDPOINT_STATE_ACTIVE)
        task.networks.add(network_id="ingress", addresses=[f"{address}/8"])
    return entry


@pytest.fixture(scope="module")
def services(tmp_path_factory):
    program = shutil.which("nginx") or pytest.skip("not installed: nginx")
    directory, port, nginx = tmp_path_factory.mktemp("nginx"), free_port(), free_port()
    (directory / "conf").write_text(NGINX.format(port=nginx))
    tasks = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
    servers = [ThreadingHTTPServer((address, port), Handler) for address in tasks]
    for server in servers:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
    sites = [
        f"{site}.{server}.test{path}:{number}{',basic-auth=users' * is_guarded}"
        for server, number in (("nginx", nginx), ("python", port))
        for site, paths in SITES.items()
        for path, is_guarded in paths.items()
    ]
    copied = ",".join(f"forward-auth-header={name}" for name in ("Remote-User", LONG_NAME, "Authorization"))
    words = [program, "-p", directory, "-c", "conf", "-e", "/dev/null"]
    try:
        with running(words, lambda: socket.create_connection(("127.0.0.1", nginx)).close() is None):
            yield (
                a_service("sites", *sites),
                a_service("login", f"login.test:{port}"),
                a_service(
                    "app",
                    f"app.test:{port}",
                    f"other.test:{port}",
                    f"app.test/password:{port},basic-auth=users",
                    f"app.test/login:{port},forward-auth=login:{port}/verify,{copied}",
                ),
                a_service(
                    "shop",
                    f"shop.test:{port},sticky",
                    f"shop.test/app:{port},sticky,strip-path",
                    addresses=tasks,
                ),
                a_service("chat", f"shop.test/chat:{port},sticky"),
            )
    finally:
        for server in servers:
            server.shutdown()
            server.server_close()


@pytest.fixture(scope="module", params=["tidies paths", "keeps paths"])
def router(request, services, tmp_path_factory):
    try:
        program = traefik.program()
    except EngineMissing as error:
        pytest.skip(str(error))
    directory = tmp_path_factory.mktemp("traefik")
    settings = pb.RouterConfig(keep_paths=request.param == "keeps paths", trusted_proxies=[f"{PROXY}/32"])
    ports = {port: free_port() for port in (80, 443, options.AGENT_PORT)}
    table = EndpointTable(services, {"ingress": pb.Network(id="ingress", spec=pb.NetworkSpec(ingress=True))})
    access = options.Access(PASSWORDS, settings.trusted_proxies, settings.keep_paths)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(options, "AGENT_PORT", ports[options.AGENT_PORT])
        config = traefik_config(table, {}, "", access)
    (directory / "routes.yml").write_bytes(config.text)
    arguments = [
        re.sub(r"address=.*:(\d+)", lambda found: f"address=127.0.0.1:{ports[int(found[1])]}", each)
        for each in router_spec(settings).task_template.container_spec.args
    ]
    arguments = [each.replace(CONFIG_DIRECTORY, str(directory)) for each in arguments]
    router = Router(ports)

    def is_ready():
        return router.get_plain(options.AGENT_PORT, "127.0.0.1", "x", config.marker).status == MARKER_STATUS

    with running([program, *arguments], is_ready):
        yield router
        router.connection.close()


def spelling(chance, paths):
    """Returns the path of a route with detours, other separators, and encoded or capital letters."""
    segments = [each for _ in range(chance.choice([1, 1, 2])) for each in chance.choice(paths).split("/")[1:]]
    for _ in range(chance.choice([0, 1, 1, 2, 3])):
        segments.insert(chance.choice([len(segments), chance.randint(0, len(segments))]), None)

    def spelled(letter):
        return chance.choices([letter, letter.upper(), f"%{ord(letter):02X}"], [20, 1, 3])[0]

    path = "".join(
        chance.choice(SEPARATORS) + (chance.choice(DETOURS) if each is None else "".join(map(spelled, each)))
        for each in segments
    )
    return "/" + path.removeprefix("/") + chance.choice(ENDINGS)


def opened_pages(router, site, target):
    """Returns the guarded pages that the servers respond with, without a password."""
    responses = [router.get(f"{site}.{server}.test", target) for server in ("nginx", "python")]
    return [
        each.body
        for each in responses
        if each.status == 200
        and SITES[site][max((p for p in SITES[site] if f"{each.body}/".startswith(f"{p}/")), key=len)]
    ]


@pytest.mark.integration
@pytest.mark.parametrize(
    "count", [200, pytest.param(10_000, marks=[pytest.mark.slow, pytest.mark.timeout(900)])]
)
def test_no_path_encoding_bypasses_a_protected_page(router, count):
    chance, paths = random.Random(count), {}
    while len(paths) < count:
        site = chance.choice(list(SITES))
        paths.setdefault(spelling(chance, list(SITES[site])), site)
    paths |= {"/public/%2F..": "closed", "/admin/public/%2F..?x=1": "open", "/%40me/a%2Bb": "open"}

    opened = {path: pages for path, site in paths.items() if (pages := opened_pages(router, site, path))}

    assert opened == {}


@pytest.mark.integration
@pytest.mark.parametrize(
    "target", ["http://{}/admin", "x:http://{}/admin", "x:admin", "x:%2Fadmin?a", "http:http://{}//admin"]
)
def test_no_request_form_bypasses_a_protected_page(router, target):
    for server in ("nginx", "python"):
        host = f"open.{server}.test"
        request = (host, target.format(host), {"X-Forwarded-Proto": "https"})

        assert router.get(*request).status != 200
        assert router.get_plain(80, PROXY, *request).status != 200


def test_pages_next_to_protected_ones_are_served(router):
    paths = ["/", "/administrator", "/admin%20guide", "/admin/public/a%2Fb", "/x/admin", "/.x/...", "/@me"]

    assert [router.get("open.nginx.test", path).status for path in paths] == [200] * len(paths)
    assert router.get("open.nginx.test", "/?a=/b%zz").body == "/"
    assert router.get("closed.nginx.test", "/").status == 401
    assert router.get("open.nginx.test", "/@me/a+b", ADA).body == "/@me/a+b"


@pytest.mark.parametrize("name", ["X-Forwarded-User", "Remote-User", LONG_NAME])
def test_no_spelling_of_a_header_lets_a_client_forge_the_user(router, name):
    forged = {name.replace("-", each): "root" for each in "-_.!#$%&'*+^`|~"}
    forged |= {name.replace("-", "_", 1).upper(): "root", name.replace("-", ".", 1).lower(): "root"}
    guarded = "/password" if name == "X-Forwarded-User" else "/login"

    for host, path in [
        ("app.test", "/"),
        ("other.test", "/"),
        ("app.test", "/password"),
        ("app.test", "/login"),
    ]:
        assert router.get(host, path, forged | ADA).values(name) == ["ada"] * (path == guarded)
    assert router.get("app.test", "/login", forged).values(name) == []
    assert router.get("login.test", "/", {name: "any"}).values(name) == ["any"]


def test_credentials_and_other_headers_reach_an_open_route(router):
    response = router.get("app.test", "/", ADA | {"Api_Key": "1"})

    assert (response.values("Authorization"), response.values("Api-Key")) == ([*ADA.values()], ["1"])


def test_only_a_trusted_proxy_is_served_without_tls(router):
    def status(client, path):
        return router.get_plain(80, client, "open.nginx.test", path, {"X-Forwarded-Proto": "https"}).status

    paths = ["/", "/admin", "/ADMIN", "/public/%2F..%2Fadmin"]
    assert [status(PROXY, path) for path in paths] == [200, 401, 403, 403]
    assert [status("127.0.0.1", path) for path in paths] == [301] * 4


def test_a_get_of_a_stripped_prefix_is_redirected_to_its_trailing_slash(router):
    response = router.get("shop.test", "/app?a=%2F&b=$1")

    assert (response.status, response.headers["Location"]) == (302, "/app/?a=%2F&b=$1")
    assert router.get("shop.test", "/app/").body == "/"
    assert router.get("shop.test", "/app", method="POST").body == "/"
    assert router.get("shop.test", "/app", {"Connection": "Upgrade", "Upgrade": "websocket"}).body == "/"


def test_sticky_paths_of_one_service_lead_to_the_same_task(router):
    for _ in range(3):
        first = router.get("shop.test", "/")
        cookie = first.headers["Set-Cookie"].partition(";")[0]

        tasks = {router.get("shop.test", "/app/", {"Cookie": cookie}).headers["Task"] for _ in range(3)}

        assert tasks == {first.headers["Task"]}
    assert router.get("shop.test", "/chat").headers["Set-Cookie"].split("=")[0] != cookie.split("=")[0]
