"""Unknown Compose keys are refused with a suggestion, and all mistakes are reported at once."""

import pytest

from swarmlet.compose.yaml_loader import ComposeError
from tests.unit.compose.compose_files import a_project, a_stack

EVERY_KEY = """
x-common: &common {x-y: 1}
name: shop
models: {llm: {model: a}}
services:
  web:
    <<: *common
    image: a
    annotations: {a: b}
    attach: false
    blkio_config: {weight: 300}
    build: {context: ., shm_size: 1m}
    cgroup: host
    cgroup_parent: m
    container_name: w
    cpu_count: 1
    cpu_percent: 50
    cpu_period: 1
    cpu_quota: 1
    cpu_rt_period: 1
    cpu_rt_runtime: 1
    cpu_shares: 1
    cpuset: "0"
    depends_on: {db: {condition: service_started, restart: true, required: false}}
    deploy: {resources: {reservations: {devices: [{capabilities: [gpu]}]}}}
    develop: {watch: [{path: ., action: sync, target: /}]}
    device_cgroup_rules: ["c 1:3 mr"]
    devices: [/dev/null]
    domainname: a
    env_file: [{path: a.env, required: false, format: raw}]
    expose: ["80"]
    external_links: [a]
    gpus: all
    ipc: host
    label_file: a
    links: [db]
    mac_address: 02:42:ac:11:65:43
    mem_swappiness: 1
    memswap_limit: 1m
    models: [llm]
    network_mode: host
    networks:
      default:
        {ipv4_address: 10.0.0.5, ipv6_address: "::1", link_local_ips: [], priority: 1, gw_priority: 1,
         mac_address: a, interface_name: eth0}
    oom_kill_disable: true
    pid: host
    platform: linux/amd64
    ports: [{target: 80, app_protocol: http}]
    post_start: [{command: a}]
    pre_stop: [{command: a}]
    privileged: true
    provider: {type: a}
    pull_policy: always
    pull_refresh_after: 1h
    runtime: runc
    security_opt: [label:disable]
    shm_size: 64m
    storage_opt: {size: 1G}
    tmpfs: /run
    use_api_socket: true
    userns_mode: host
    uts: host
    volumes:
      - {type: bind, source: /a, target: /a, bind: {create_host_path: true, selinux: z, recursive: enabled}}
      - {type: volume, target: /b, volume: {labels: {a: b}}, image: {subpath: a}}
    volumes_from: [db]
  db: {image: a}
networks: {default: {enable_ipv4: true}}
"""
"""All that the Compose specification has and a swarm does not."""


def test_keys_for_docker_compose_only_are_accepted_with_warnings() -> None:
    (unused, ignored, deprecated) = a_project(EVERY_KEY).warnings

    assert "restart below depends_on" in unused
    assert "blkio_config, build," in ignored
    assert "deploy.resources.reservations.devices" in ignored
    assert "expose" in deprecated


def test_service_level_resource_keys_equal_those_under_deploy() -> None:
    outside = "{image: a, cpus: 0.5, mem_limit: 5m, mem_reservation: 1m, pids_limit: 7, scale: 3}"
    amounts = "limits: {cpus: 0.5, memory: 5m, pids: 7}, reservations: {memory: 1m}"
    inside = f"{{image: a, deploy: {{replicas: 3, resources: {{{amounts}}}}}}}"

    one, other = (a_stack(f"services: {{web: {web}}}").services["web"] for web in (outside, inside))

    assert one == other
    assert one.task_template.resources.limits.memory_bytes == 5 << 20


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("service: {}", "(root) Additional property service is not allowed; did you mean services?"),
        (
            "services: {web: {port: [80]}}",
            "services.web Additional property port is not allowed; did you mean po",
        ),
        ("services: {web: {enviroment: {}}}", "enviroment is not allowed; did you mean environment?"),
        ("services: {web: {env: {}}}", "env is not allowed; did you mean environment?"),
        ("services: {web: {dependsOn: []}}", "dependsOn is not allowed; did you mean depends_on?"),
        (
            "services: {web: {deploy: {resources: {limits: {memroy: 5M}}}}}",
            "web.deploy.resources.limits Additional property memroy is not allowed; did you mean memory?",
        ),
        ("services: {web: {replicas: 3}}", "is not allowed; did you mean services.web.deploy.replicas?"),
        ("services: {web: {deploy: {image: a}}}", "is not allowed; did you mean services.web.image?"),
        ("services: {web: {healthcheck: {intervall: 5s}}}", "did you mean interval?"),
        ("services: {web: {ports: [{targt: 80}]}}", "services.web.ports.0 Additional property targt is not"),
        ("services: {web: {volumes: [{type: bind, sorce: /a}]}}", "did you mean source?"),
        ("networks: {a: {driver_opt: {}}}", "networks.a Additional property driver_opt is not allowed; did"),
        ("web: {image: a}", "web is not allowed: it looks like a service, which belongs below services:"),
        (
            "services: {web: {environment: [A=1, B: hidden]}}",
            "services.web.environment.1 must be a string: write B=VALUE, or no dash before it",
        ),
        ("services: {web: {colour: red}}", "services.web Additional property colour is not allowed"),
        ("services: {web: {\u00a0image: a}}", "is not allowed: it has the character U+00A0"),
    ],
)
def test_an_unknown_key_is_refused_with_a_suggestion(text: str, message: str) -> None:
    with pytest.raises(ComposeError) as raised:
        a_project(text)

    assert str(raised.value).startswith("stack.yml:1: ")
    assert message in str(raised.value)
    assert "\n" not in str(raised.value)


def test_a_value_in_a_wrong_line_of_an_env_file_is_not_printed() -> None:
    env_file = "PASSWORD: hidden=\nPIN = hidden\nhidden and hidden\n"

    with pytest.raises(ComposeError) as raised:
        a_project("services: {web: {env_file: a.env}}", files={"a.env": env_file})

    place = "invalid env file (/home/me/shop/a.env): line"
    assert str(raised.value).splitlines() == [
        f"{place} 1: variable 'PASSWORD' contains whitespaces: write PASSWORD=VALUE",
        f"{place} 2: variable 'PIN ' contains whitespaces",
        f"{place} 3: want KEY=VALUE",
    ]


def test_all_errors_in_all_files_are_reported_together() -> None:
    text = """
    x-web: &web
      port: [80]
    services:
      web: {<<: *web, image: "${TAG:?say which}", tty: 5}
      api:
        <<: *web
        imge: api
        volumes: [a:/a, b:/b]
        networks: [front]
        secrets: [{source: 5}, key]
        env_file: [no.env, bad.env]
      worker: {extends: none, image: a}
      worker: {image: b}
    volumes: {b: {drivr: x}}
    """

    with pytest.raises(ComposeError) as raised:
        a_stack(text, "services: {web: {image: A B}}", files={"bad.env": "export A=1\n"})

    assert str(raised.value).splitlines() == [
        "invalid env file (/home/me/shop/bad.env): line 1: variable 'export A' contains whitespaces: "
        "leave out export",
        "stack.yml:2: services.web Additional property port is not allowed; did you mean ports?",
        "stack.yml:4: services.web.image: required variable TAG is missing a value: say which",
        "stack.yml:4: services.web.tty must be a boolean",
        "stack.yml:7: services.api Additional property imge is not allowed; did you mean image?",
        'stack.yml:8: service api: undefined volume "a"',
        'stack.yml:9: service api: undefined network "front"',
        "stack.yml:10: services.api.secrets.0.source must be a string",
        'stack.yml:10: service api: undefined secret "key"',
        "stack.yml:11: open /home/me/shop/no.env: no such file or directory",
        'stack.yml:12: cannot extend service "none" in stack.yml: service not found',
        'stack.yml:13: mapping key "worker" already defined at line 12',
        "stack.yml:14: volumes.b Additional property drivr is not allowed; did you mean driver?",
    ]
