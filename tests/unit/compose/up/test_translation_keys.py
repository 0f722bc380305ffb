"""Each key is carried out, named as having no meaning on several hosts, or refused with the reason."""

import pytest

from swarmlet.api import pb
from swarmlet.api.docker_json import to_docker
from swarmlet.api.tasktemplates import context_for, expand_container_spec
from swarmlet.compose.yaml_loader import ComposeError
from tests.unit.compose.up.temporary_projects import translated, web

MIB = 1 << 20
GPU = {"Count": -1, "Capabilities": ["gpu"]}


@pytest.mark.parametrize(
    ("keys", "path", "expected"),
    [
        ("shm_size: 1m", "ContainerSpec.Mounts.0.TmpfsOptions", {"SizeBytes": MIB}),
        (
            "tmpfs: '/run:exec,size=1m,mode=700'",
            "ContainerSpec.Mounts.0.TmpfsOptions",
            {"SizeBytes": MIB, "Mode": 0o700, "Options": [["exec"]]},
        ),
        ("volumes: ['/srv/a:/a']", "ContainerSpec.Mounts.0.BindOptions", {"CreateMountpoint": True}),
        ("use_api_socket: true", "ContainerSpec.Mounts.0.Source", "/var/run/docker.sock"),
        ("network_mode: host, ports: ['80:80']", "Networks", [{"Target": "host"}]),
        ("mem_limit: 8m, cpus: 0.5", "Resources.Limits", {"MemoryBytes": 8 * MIB, "NanoCPUs": 500_000_000}),
        ("cpu_quota: 25000", "Resources.Limits.NanoCPUs", 250_000_000),
        ("mem_limit: 8m, memswap_limit: 10m", "Resources.SwapBytes", 2 * MIB),
        ("mem_limit: 8m, memswap_limit: -1", "Resources.SwapBytes", -1),
        ("mem_swappiness: 0", "Resources.MemorySwappiness", 0),
        ("privileged: 'true'", "ContainerSpec.Privileges.Privileged", True),
        ("devices: ['/dev/a:/dev/b:r']", "ContainerSpec.Privileges.Devices.0.PathInContainer", "/dev/b"),
        ("devices: [{source: /dev/a}]", "ContainerSpec.Privileges.Devices.0.CgroupPermissions", "rwm"),
        ("devices: [a.com/gpu=all]", "ContainerSpec.Privileges.DeviceRequests.0.Driver", "cdi"),
        ("gpus: all", "ContainerSpec.Privileges.DeviceRequests", [GPU]),
        ("runtime: nvidia", "ContainerSpec.Privileges.DeviceRequests", [{**GPU, "Driver": "nvidia"}]),
        (
            "deploy: {resources: {reservations: {devices: [{capabilities: [gpu], count: all}]}}}",
            "ContainerSpec.Privileges.DeviceRequests",
            [GPU],
        ),
        ("security_opt: ['seccomp:unconfined']", "ContainerSpec.Privileges.Seccomp.Mode", "unconfined"),
        ("entrypoint: []", "ContainerSpec.Command", [""]),
        ("healthcheck: {test: 'true', disable: true}", "ContainerSpec.Healthcheck.Test", ["NONE"]),
        ("platform: linux/arm64/v8", "Placement.Constraints", ["node.platform.arch==aarch64"]),
        ("healthcheck: {interval: 1d1s}", "ContainerSpec.Healthcheck.Interval", 86_401 * 10**9),
        ("stop_grace_period: 1w", "ContainerSpec.StopGracePeriod", 7 * 86_400 * 10**9),
        ("user: a", "RestartPolicy.Condition", "on-failure"),
        ("restart: no", "RestartPolicy.Condition", "none"),
        ("restart: unless-stopped", "RestartPolicy.Condition", "any"),
        ("deploy: {restart_policy: {condition: always}}", "RestartPolicy.Condition", "any"),
    ],
)
def test_each_supported_compose_key_is_translated(tmp_path, keys, path, expected):
    found = to_docker(web(tmp_path, keys).task_template)

    for step in path.split("."):
        found = found[int(step) if step.isdigit() else step]
    assert found == expected


def test_keys_that_are_meaningless_on_several_hosts_are_reported(tmp_path):
    text = """
        services:
          web:
            image: web
            expose: [80]
            ipc: shareable
            cpuset: "0"
            develop: {watch: [{path: ., action: rebuild}]}
            networks: {default: {ipv4_address: 10.5.0.2}}
        networks: {default: {driver: bridge, driver_opts: {com.docker.network.bridge.name: br0}}}
        """

    translation = translated(tmp_path, text)

    assert translation.ignored == ["cpuset", "develop", "networks.driver_opts", "networks.ipv4_address"]
    assert translation.stack.networks[0].driver_configuration == pb.Driver(name="overlay")


@pytest.mark.parametrize(("others", "ignored"), [("", []), (", parent: br0", ["networks.driver_opts"])])
def test_a_network_without_a_driver_keeps_its_encryption(tmp_path, others, ignored):
    text = f"""
        services: {{web: {{image: web}}}}
        networks: {{default: {{driver_opts: {{encrypted: ""{others}}}}}}}
        """

    translation = translated(tmp_path, text)

    assert translation.ignored == ignored
    assert translation.stack.networks[0].driver_configuration.options == {"encrypted": ""}


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ("pid: host", "`pid: host` cannot be carried out"),
        ("ipc: host", "set shm_size"),
        ("network_mode: 'service:vpn'", "cannot share a network stack"),
        ("network_mode: host, networks: [default]", "mutually exclusive"),
        ("post_start: [{command: a}]", "tasks have no hooks"),
        ("volumes: [{type: image, source: a, target: /a}]", "cannot mount an image"),
        ("volumes_from: ['container:a']", "Share a named volume"),
        ("dns: 10.5.0.2, networks: {default: {ipv4_address: 10.5.0.2}}", "relies on 10.5.0.2"),
        ("memswap_limit: 1m", "needs a mem_limit"),
        ("security_opt: [what]", 'invalid security_opt: "what"'),
        ("depends_on: [db]", 'depends on undefined service "db"'),
        ("ports: ['192.0.2.1:53:53', '192.0.2.2:53:53']", "53/tcp on 192.0.2.1 and 192.0.2.2"),
        ("env_file: gone.env", "gone.env: no such file"),
    ],
)
def test_key_that_would_break_the_application_is_refused_at_its_line(tmp_path, keys, reason):
    with pytest.raises(ComposeError) as raised:
        web(tmp_path, keys)

    assert str(raised.value).startswith("compose.yaml:1: ")
    assert reason in str(raised.value)


@pytest.mark.parametrize(
    ("one", "other", "address"), [("0.0.0.0", "[::]", ""), ("127.0.0.1", "[::1]", "127.0.0.1")]
)
def test_port_for_both_address_families_is_published_once(tmp_path, one, other, address):
    spec = web(tmp_path, f"ports: ['{one}:80:80', '{other}:80:80']")

    assert [port.host_ip for port in spec.endpoint_spec.ports] == [address]


def test_braces_in_a_variable_are_not_treated_as_a_template(tmp_path):
    container = web(tmp_path, "environment: {A: '{{{.Name}} {{'}").task_template.container_spec

    assert expand_container_spec(container, context_for(pb.Task(), "", pb.Platform())).env == [
        "A={{{.Name}} {{"
    ]


@pytest.mark.parametrize("keys", ["pre_start: STEPS", "x-swarmlet: {pre_start: STEPS}"])
def test_braces_in_a_pre_start_variable_are_not_treated_as_a_template(tmp_path, keys):
    spec = web(tmp_path, keys.replace("STEPS", "[{command: migrate, environment: {A: '{{name}}'}}]"))
    container = pb.ContainerSpec(env=spec.pre_start.steps[0].env)

    assert expand_container_spec(container, context_for(pb.Task(), "", pb.Platform())).env == ["A={{name}}"]


def test_services_have_the_names_and_the_order_that_compose_gives_them(tmp_path):
    text = """
        services:
          api.v2: {build: ., links: ["db:database"], pull_policy: build}
          db: {image: db, container_name: postgres, pull_policy: always}
        """

    stack = translated(tmp_path, text).stack

    api, db = (stack.services[key] for key in ("api.v2", "db"))
    assert db.task_template.networks[0].aliases == ["postgres", "database", "db"]
    assert api.task_template.networks[0].aliases == ["shop-api.v2-1", "api.v2"]
    assert api.name.startswith("shop_api-v2-")
    assert api.task_template.container_spec.image == "shop-api.v2:latest"
    assert (stack.needs["api.v2"], [*stack.builds], stack.resolutions) == (
        ["db"],
        ["api.v2"],
        {"shop_db": "always"},
    )


@pytest.mark.parametrize(
    ("keys", "order", "is_pinned", "is_single"),
    [
        ("x-swarmlet: {routes: ['a.example:80']}", pb.UPDATE_ORDER_START_FIRST, False, False),
        ("x-swarmlet: {routes: ['a.example:80']}, volumes: [./data:/data]", 0, True, True),
        (
            "x-swarmlet: {routes: ['a.example:80']}, deploy: {update_config: {order: stop-first}}",
            0,
            False,
            False,
        ),
        ("volumes: [./data:/data], deploy: {replicas: 2}", 0, True, False),
        ("volumes: [./data:/data], deploy: {mode: global}", 0, True, False),
        ("volumes: [./data:/data], x-swarmlet: {pin_volumes: false, single_writer: false}", 0, False, False),
    ],
)
def test_services_with_data_are_pinned_and_stateless_routed_services_use_start_first(
    tmp_path, keys, order, is_pinned, is_single
):
    spec = web(tmp_path, keys)

    placement = spec.task_template.placement
    assert (spec.update_config.order, placement.pin_volumes, placement.single_writer) == (
        order,
        is_pinned,
        is_single,
    )


def test_secret_can_be_a_variable(tmp_path):
    text = """
        services: {web: {image: a, secrets: [{source: db, x-swarmlet: {env: DB}}]}}
        secrets: {db: {file: db}}
        """

    spec = translated(tmp_path, text, {"db": "password"}).stack.services["web"]

    assert [list(secret.env) for secret in spec.task_template.container_spec.secrets] == [["DB"]]


def test_secret_that_only_a_route_uses_is_deployed(tmp_path):
    text = """
        services: {web: {image: a, x-swarmlet: {routes: [{host: a.test, port: 80, basic_auth: staff}]}}}
        secrets: {staff: {file: staff}, unused: {file: missing}}
        """

    stack = translated(tmp_path, text, {"staff": "ada:{SHA}GpHWL3ymc5liWkNopqtdSjuqYHM="}).stack

    assert [secret.name for secret in stack.secrets] == ["shop_staff"]
    assert stack.services["web"].endpoint_spec.routes[0].options.basic_auth == "shop_staff"


@pytest.mark.parametrize("selected", [(), ("web",)])
def test_a_login_service_resolves_to_the_projects_service_even_if_it_is_not_being_deployed(
    tmp_path, selected
):
    text = """
        services:
          web: {image: a, x-swarmlet: {routes: [{host: a.test, port: 80, forward_auth: "auth:81/check"}]}}
          auth: {image: a, x-swarmlet: {routes: ["auth.test:81"]}}
        """

    (route,) = translated(tmp_path, text, selected=selected).stack.services["web"].endpoint_spec.routes

    assert route.options.forward_auth == pb.ForwardAuth(service="shop_auth", port=81, path="/check")


@pytest.mark.parametrize(("device", "ignored"), [("./data", ["volumes.volume.subpath"]), ("/srv/data", [])])
def test_the_subpath_of_a_volume_that_binds_a_folder_of_the_project_is_named_as_ignored(
    tmp_path, device, ignored
):
    mount = "{type: volume, source: v, target: /a, volume: {subpath: a}}"
    volume = f"{{driver_opts: {{type: none, o: bind, device: {device}}}}}"
    text = f"services: {{web: {{image: web, volumes: [{mount}]}}}}\nvolumes: {{v: {volume}}}"

    assert translated(tmp_path, text).ignored == ignored
