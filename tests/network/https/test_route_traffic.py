"""What a real Traefik on two hosts counts, logs and passes on, and routes that move. In this order."""

import asyncio
import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from prometheus_client.parser import text_string_to_metric_families

from swarmlet.lab import router_image
from swarmlet.rules.routes.router import ROUTER_NAME
from tests import host_files
from tests.browser import chromium
from tests.browser.visits import visiting
from tests.clusters.mesh_clients import asking
from tests.clusters.overlay_lab import IMAGE, PYTHON, inside, python_mounts
from tests.e2e.host_daemons import restart_daemon
from tests.network import echo_server, traefik
from tests.network.https.router_lab import NODES, SHOP, running_site

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

UNPRIVILEGED = "swarmlet.invalid/unprivileged:3"
METRICS = "127.0.0.1:9323"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("traffic")
    with running_site(directory, managers=1, workers=1) as site:
        router_image.write(traefik.program(), directory / "router.tar", UNPRIVILEGED, user="65532")
        site.lab.load_image(directory / "router.tar", "")
        site.swarmlet(
            *("swarm", "update", "--router-image", UNPRIVILEGED, "--router-access-log", "--router-keep-paths")
        )
        dashboard = f"{site.addresses['manager1']}:8377"
        restart_daemon(site.commands, "manager1", "--metrics-addr", METRICS, "--dashboard-addr", dashboard)
        site.commands.recover_nodes()
        site.create("shop", "--route", f"{SHOP}:8000", "--constraint", "node.role==worker")
        yield site


def metrics(site, name):
    text = site.on(
        "manager1", host_files.program("curl"), "-s", "--noproxy", "*", f"http://{METRICS}/metrics"
    )
    samples = (each for family in text_string_to_metric_families(text + "\n") for each in family.samples)
    return {tuple(sorted(each.labels.values())): each.value for each in samples if each.name == name}


def test_each_route_has_request_error_and_response_time_metrics(site):
    site.create("idle", "--detach", "--replicas=0", "--route", f"{SHOP}/@idle:8000")
    site.until_served(f"https://{SHOP}/@idle", 503)

    paths = ("/", "/", "/slow", "/@idle")
    assert [site.curl(f"https://{SHOP}{path}", node="manager1")[0] for path in paths] == [200, 200, 200, 503]

    assert metrics(site, "swarmlet_route_requests_total") == {
        ("200", "shop", SHOP): 3,
        ("503", "idle", f"{SHOP}/@idle"): 1,
    }
    assert metrics(site, "swarmlet_route_errors_total") == {("shop", SHOP): 0, ("idle", f"{SHOP}/@idle"): 1}
    buckets = metrics(site, "swarmlet_route_response_seconds_bucket")
    assert (buckets["2.5", "shop", SHOP], buckets["+Inf", "shop", SHOP]) == (2, 3)


def test_the_list_of_services_has_their_routes(site):
    assert re.search(rf"PORTS +ROUTES\n(.*\n)*\S+ +shop .* {SHOP}\n", site.swarmlet("service", "ls") + "\n")


def test_the_router_keeps_its_connections_to_a_task(site):
    def opened():
        snmp = site.swarmlet("service", "exec", "shop.1", "busybox", "cat", "/proc/net/snmp")
        names, values = (line.split() for line in snmp.splitlines() if line.startswith("Tcp:"))
        return int(values[names.index("PassiveOpens")])

    def request(connection):
        connection.request("GET", "/")
        return connection.getresponse().read()

    before, connections = opened(), [site.connect("manager1") for _ in range(20)]
    with ThreadPoolExecutor(20) as pool:
        for _ in range(20):
            list(pool.map(request, connections))
    for connection in connections:
        connection.close()

    assert opened() - before <= 60


def test_unnormalized_paths_reach_the_task_but_dot_segments_are_refused(site):
    def seen(path):
        with closing(site.connect()) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return (
                json.loads(response.read().splitlines()[1])["path"]
                if response.status == 200
                else response.status
            )

    assert seen("/plain/https://x.example//a.png") == "/plain/https://x.example//a.png"
    assert seen("/?a=1;b=2") == "/?a=1%3Bb=2"
    assert [seen(path) for path in ("/x/../@idle", "/x/%2e%2E/@idle", "/./@idle")] == [403] * 3


def test_containers_reach_a_route_and_a_host_mode_port_at_their_own_node(site):
    site.swarmlet("network", "create", "--driver", "overlay", "back")
    site.create(
        "caller",
        "--network=back",
        "--constraint=node.role==worker",
        "-p=mode=host,published=8090,target=8000",
    )
    connect = (
        "import socket, sys; [socket.create_connection((sys.argv[1], port), 20) for port in (443, 8090)]; "
        "print('open')"
    )
    command = (PYTHON, "-I", "-S", "-c", connect, site.addresses["worker1"])
    mounts = [f"-v{source}:{target}:ro" for target, source in python_mounts(echo_server.__file__).items()]

    assert site.swarmlet("service", "exec", "shop.1", *command).strip() == "open"
    assert site.swarmlet("service", "exec", "caller.1", *command).strip() == "open"
    # The engine has put its isolation of bridges in front, when it created the gateway bridge.
    isolation = re.compile("DOCKER-(?:ISOLATION|FORWARD)")
    site.until(
        lambda: "SWARMLET" in isolation.split(site.on("worker1", "iptables", "-S", "FORWARD"))[0], "a check"
    )
    assert site.on("worker1", "docker", "run", "--rm", *mounts, IMAGE, *command).strip() == "open"
    site.swarmlet("service", "rm", "caller")


def test_a_hook_is_called_under_a_routed_name_and_the_access_log_has_no_secret(site):
    follow = ("--no-resolve-image", "--detach", "--replicas=0", "--follow-image=1h", "swarmlet.invalid/app:1")
    site.swarmlet("service", "create", "--name=app", *follow)
    assert "--cacert" in site.swarmlet("service", "hook", "create", "app", errors=True)
    url = site.swarmlet("service", "hook", "create", "--route", SHOP, "app").strip()

    assert [site.curl(url, "-XPOST", node=node)[0] for node in NODES] == [202, 202]
    assert site.curl(url.replace("https", "http"), "-XPOST")[0] == 202
    assert [site.curl(url + "x", "-XPOST")[0], site.curl(url)[0]] == [404, 404]
    site.curl(f"https://{SHOP}/private?page=2&access_token=hunter2", "-uhunter2:hunter2", "-bsession=hunter2")

    def log():
        return site.swarmlet("service", "logs", ROUTER_NAME)

    site.until(lambda: "/private" in log(), "the request is logged")
    text = log()
    assert re.search(rf'"GET /private\?page=2&\S+ HTTP/2.0" 200 .*"curl/.*"{SHOP}@file"', text)
    assert "hunter2" not in text
    assert url.rpartition("/")[2] not in text
    assert "/metrics" not in text


def deploy(site, file, services):
    """`services`: the host names of each."""
    mounts = [f"{source}:{target}:ro" for target, source in python_mounts(echo_server.__file__).items()]
    common = {
        "image": IMAGE,
        "command": [PYTHON, "-I", "-S", inside(echo_server.__file__), "8000"],
        "environment": {"START_SECONDS": "1"},
        "volumes": mounts,
        "deploy": {"update_config": {"monitor": "500ms"}},
    }
    routed = {
        key: {"x-swarmlet": {"routes": [f"{host}:8000" for host in hosts]}} for key, hosts in services.items()
    }
    file.write_text(json.dumps({"services": {key: common | each for key, each in routed.items()}}))
    site.swarmlet(
        "stack", "deploy", "--resolve-image=never", "--prune", "--detach=false", "-c", str(file), "s"
    )


async def test_routes_are_swapped_or_moved_or_renamed_without_losing_a_request(site, tmp_path):
    def change():
        for services in (
            {"a": ["two.test"], "b": ["one.test"]},
            {"a": ["two.test"], "b": [], "c": ["one.test"]},
            {"d": ["two.test"], "c": ["one.test"]},
        ):
            deploy(site, tmp_path / "stack.yml", services)
            for key, hosts in services.items():
                for host in hosts:
                    site.until_served(f"https://{host}/", f"s_{key}")
        assert "moving" not in site.swarmlet("route", "ls", errors=True)

    await asyncio.to_thread(deploy, site, tmp_path / "stack.yml", {"a": ["one.test"], "b": ["two.test"]})
    urls = [
        f"https://{host}@{address}/"
        for host in ("one.test", "two.test")
        for address in site.addresses.values()
    ]
    async with asking(30, urls) as outcomes:
        await asyncio.to_thread(change)

    assert [outcome.examples for outcome in outcomes.values()] == [[], []]


@pytest.mark.skipif(not chromium.PROGRAM, reason="needs Chromium: apt-get install chromium")
async def test_the_dashboard_lists_routes_plots_their_requests_and_keeps_log_lines_apart(site, tmp_path):
    async with (
        chromium.a_browser("--ignore-certificate-errors", "--no-proxy-server") as browser,
        visiting(browser, site.commands) as page,
    ):
        origin = await page.run("location.origin")
        for path, shown in (("routes", f"{SHOP}.*shop.*8000.*valid until"), ("services", f"shop.*{SHOP}")):
            await page.go(f"{origin}/{path}")
            await page.until(f"/{shown}/s.test(document.querySelector('table')?.innerText)")
            await page.picture(tmp_path / f"{path}.png")

        for name, line, peak in (("idle", ".line.errors", "0[.]"), ("shop", ".line", "[1-9]")):
            await page.go(f"{origin}/services/{name}")
            plot = "document.querySelector('.area[aria-label^=Requests]')"
            has_requests = f"/at most {peak}/.test({plot}?.ariaLabel)"
            await page.until(f"{has_requests} && !!{plot}.querySelector('{line}')", seconds=90)
            await page.picture(tmp_path / f"{name}.png", whole=True)

        await page.go(f"{origin}/services/{ROUTER_NAME}")
        await page.until("document.querySelectorAll('.lines b').length > 0")
        await page.picture(tmp_path / "router.png", whole=True)
        overlaps = (
            "(name) => name.scrollWidth > name.clientWidth && getComputedStyle(name).overflow == 'visible'"
        )
        assert not await page.run(f"[...document.querySelectorAll('.lines b')].some({overlaps})")
