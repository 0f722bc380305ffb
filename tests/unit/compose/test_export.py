"""The export of running stacks as Compose files."""

from pathlib import Path

from swarmlet.api import pb
from swarmlet.compose.convert import Stack, convert
from swarmlet.compose.export import changed, describe
from swarmlet.compose.project import Source, read
from tests.unit.compose.compose_files import a_stack

FILE = """
services:
  web:
    image: nginx:1.27
    command: [nginx, -g, "daemon off;"]
    environment: {PRICE: "5$$", EMPTY: "", FROM_HOST: }
    ports: ["8080:80", {target: 53, published: 53, protocol: udp, mode: host}]
    networks: {front: {aliases: [shop], driver_opts: {a: b}}, elsewhere: }
    volumes:
      - data:/data:ro
      - /etc/localtime:/etc/localtime
      - {type: tmpfs, target: /tmp, tmpfs: {size: 1M}}
    configs: [{source: site, target: /etc/nginx/site.conf, mode: 0400}]
    secrets: [key]
    healthcheck: {test: curl -f localhost, interval: 5s, retries: 2}
    stop_grace_period: 1m30s
    extra_hosts: ["db:10.0.0.5", "v6:2001:db8::1"]
    dns: [10.0.0.2]
    dns_search: [example.com]
    dns_opt: ["ndots:1"]
    group_add: ["44"]
    ulimits: {core: 0, nofile: {soft: 1024, hard: 4096}}
    oom_score_adj: -500
    deploy:
      replicas: 3
      labels: {tier: front}
      update_config: {parallelism: 2, order: start-first, delay: 500ms}
      restart_policy: {condition: on-failure, max_attempts: 3}
      resources: {limits: {cpus: "0.5", memory: 128M}, reservations: {memory: 64M}}
      placement: {constraints: [node.role == worker], preferences: [{spread: node.labels.zone}]}
    x-swarmlet: {restart_max_delay: 1m, follow_image: 5m, update_canary: 2, update_canary_wait: 1m,
      max_unavailable: 0, max_unavailable_group: front}
    pre_start: [{command: migrate --all, environment: {A: b}}, {image: tools, user: root, entrypoint: []}]
  backup:
    image: backup
    deploy: {mode: replicated-job, replicas: 0}
    x-swarmlet: {cron: "0 3 * * *", cron_timezone: Europe/Berlin}
  agent:
    image: agent
    deploy: {mode: global}
networks: {front: {attachable: true, driver_opts: {encrypted: ""}}, elsewhere: {external: true}}
volumes: {data: {driver_opts: {type: nfs}}}
configs: {site: {content: "listen 80;\\n", template_driver: golang, labels: {kind: site}}}
secrets: {key: {external: true}}
"""


def converted(text: str) -> Stack:
    def no_file(path: Path) -> bytes:
        raise FileNotFoundError

    return convert(read([Source("compose.yml", text)], {"FROM_HOST": ""}, Path("/"), no_file), "shop")


def described(stack: Stack) -> str:
    networks = [pb.Network(id=f"id of {spec.name}", spec=spec) for spec in stack.networks]
    networks += [pb.Network(id=f"id of {name}", spec={"name": name}) for name in stack.external_networks]
    services = []
    for spec in stack.services.values():
        service = pb.Service(id=spec.name, spec=spec)
        for attachment in service.spec.task_template.networks:
            # As control stores them.
            attachment.target = f"id of {attachment.target}"
        services.append(service)
    return describe("shop", services, networks, [pb.Config(spec=spec) for spec in stack.configs])


def test_an_exported_stack_converts_back_to_the_same_stack() -> None:
    stack = converted(FILE)

    again = converted(described(stack))

    assert dict(again.services) == dict(stack.services)
    assert (again.configs, again.external_networks) == (stack.configs, stack.external_networks)
    assert again.networks == stack.networks


def test_a_per_task_volume_is_exported_under_a_valid_compose_name() -> None:
    stack = converted("""
        services: {db: {image: a, volumes: [{type: volume, source: data, target: /data}]}}
        volumes: {data: {name: "data-{{.Task.Slot}}", driver_opts: {type: nfs}}}
    """)

    again = converted(described(stack))

    assert dict(again.services) == dict(stack.services)


def test_an_edit_changes_only_edited_fields_and_keeps_those_without_a_compose_key() -> None:
    before = {"Image": "a", "Env": ["A=1"], "Limits": {"Memory": 1, "CPU": 1}}
    after = {"Image": "b", "Env": ["A=1"], "Limits": {"Memory": 2, "CPU": 1}, "User": "web"}
    limits = {"Memory": 1, "CPU": 1, "Swap": 3}
    present = {"Image": "a@sha256:1", "Env": ["A=1"], "Limits": limits, "Privileged": True}

    assert changed(before, after, present) == {
        "Image": "b",
        "Env": ["A=1"],
        "Limits": {**limits, "Memory": 2},
        "User": "web",
        "Privileged": True,
    }


def test_adding_a_port_keeps_the_unexported_fields_of_the_other_ports() -> None:
    http, https = {"TargetPort": 80, "PublishedPort": 80}, {"TargetPort": 443, "PublishedPort": 443}
    present = {"Ports": [{**http, "Source": "preserve"}]}

    assert changed({"Ports": [http]}, {"Ports": [http, https]}, present) == {
        "Ports": [{**http, "Source": "preserve"}, https]
    }


def test_a_network_keeps_its_configuration_network() -> None:
    stack = a_stack("""
        services: {web: {image: nginx, networks: [lan]}}
        networks: {lan: {driver: macvlan, x-swarmlet: {config_from: here}}}
    """)
    (spec,) = stack.networks
    assert spec.config_from.network == "here"

    services = [pb.Service(spec=each) for each in stack.services.values()]
    described = describe("shop", services, [pb.Network(id=spec.name, spec=spec)], [])

    assert a_stack(described).networks == stack.networks
