"""Compose files completed and merged; mistakes told with file, line and path."""

import pytest

from swarmlet.compose.yaml_loader import ComposeError
from tests.unit.compose.compose_files import a_project

BASE = """
services:
  web:
    image: web:1
    environment: {A: "1", B: "2"}
    healthcheck: {test: "curl one", retries: 3}
    ports: ["53:53/tcp", "53:53/udp", "80"]
    deploy: {replicas: 3, placement: {constraints: [a == 1]}}
"""


def test_a_later_file_adds_to_lists_and_mappings_and_replaces_the_rest() -> None:
    later = """
    services:
      web:
        image: web:2
        environment: [B=3, A=]
        healthcheck: {test: ["CMD", "two"]}
        ports: ["53:5353/udp", "81"]
        deploy: {replicas: 0, placement: {constraints: [b == 1]}}
    """
    web = a_project(BASE, later).section("services")["web"]

    assert web["image"] == "web:2"
    assert web["environment"] == {"A": "1", "B": "3"}
    assert web["healthcheck"] == {"test": ["CMD", "two"], "retries": 3}
    assert [(port.get("published"), port["target"], port["protocol"]) for port in web["ports"]] == [
        (None, 80, "tcp"),
        (None, 81, "tcp"),
        (53, 53, "tcp"),
        (53, 5353, "udp"),
    ]
    assert web["deploy"] == {"replicas": 0, "placement": {"constraints": ["a == 1", "b == 1"]}}


def test_the_override_tag_replaces_and_the_reset_tag_removes_values_of_earlier_files() -> None:
    files = {"web.env": "FROM=file"}
    base = """
    services:
      web:
        image: web:1
        env_file: web.env
        environment: {A: "1", B: "2"}
        ports: ["80"]
        deploy: {replicas: 3, placement: {constraints: [a == 1]}}
      old: {image: old}
    networks:
      front: {driver_opts: {a: b}}
    """
    later = """
    services:
      web:
        env_file: !reset []
        environment: {A: !reset null}
        ports: !override ["81"]
        deploy: {replicas: !override 5, placement: !reset {}}
      old: !reset null
    networks:
      front: !override {}
    """

    project = a_project(base, later, "services: {web: {ports: ['82'], environment: {A: '3'}}}", files=files)

    assert project.section("services") == {
        "web": {
            "image": "web:1",
            "environment": {"A": "3", "B": "2"},
            "ports": [{"mode": "ingress", "target": port, "protocol": "tcp"} for port in (81, 82)],
            "deploy": {"replicas": 5},
        }
    }
    assert project.section("networks") == {"front": {}}


def test_tags_apply_to_what_a_service_extends_as_well() -> None:
    files = {"base.yml": "services: {app: {image: a, ports: ['80'], dns: [1.1.1.1], tty: true}}"}
    shop = """
    services:
      web:
        extends: {file: base.yml, service: app}
        ports: !override ["81"]
        tty: !reset false
    """

    once = a_project(shop, files=files).section("services")["web"]
    twice = a_project(shop, "services: {web: {dns: !reset []}}", files=files).section("services")["web"]

    ports = [{"mode": "ingress", "target": 81, "protocol": "tcp"}]
    assert once == {"image": "a", "ports": ports, "dns": ["1.1.1.1"]}
    assert twice == {"image": "a", "ports": ports}


def test_a_service_inherits_the_settings_that_it_extends() -> None:
    shop = """
    services:
      web:
        extends: {file: common/base.yml, service: app}
        image: web
        environment: {LEVEL: info}
      worker: {extends: web, command: work}
    """
    files = {
        "common/base.yml": "services: {app: {extends: root, env_file: app.env, volumes: ['./data:/data']},"
        " root: {image: base, tty: true}}",
        "common/app.env": "LEVEL=debug\nFROM=file\n",
    }
    services = a_project(shop, files=files).section("services")

    assert services["web"] == {
        "image": "web",
        "tty": True,
        "environment": {"LEVEL": "info", "FROM": "file"},
        "volumes": [{"type": "bind", "source": "/home/me/shop/common/data", "target": "/data"}],
    }
    assert services["worker"] == {**services["web"], "command": ["work"]}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "{a: {extends: b}, b: {extends: a}}",
            "stack.yml:1: service b extends itself: remove the extends that leads back to it\n"
            "stack.yml:1: service a extends itself: remove the extends that leads back to it",
        ),
        ("{a: {extends: b}}", 'stack.yml:1: cannot extend service "b" in stack.yml: service not found'),
        (
            "{a: {extends: {file: no.yml, service: b}}}",
            "open /home/me/shop/no.yml: no such file or directory",
        ),
    ],
)
def test_an_invalid_extends_is_reported(text: str, message: str) -> None:
    with pytest.raises(ComposeError) as raised:
        a_project(f"services: {text}")

    assert str(raised.value) == message


def test_variables_come_from_the_environment_and_then_from_dotenv() -> None:
    text = "services: {web: {image: 'app:$TAG', environment: [NAME, OTHER, 'QUOTED=$QUOTED', 'RAW=$RAW']}}"
    dotenv = (
        "# tags\nexport TAG=one # the last\nNAME = dotenv\nOTHER: dotenv\n"
        'QUOTED="$OTHER \\"and\\" \\$5"\nRAW=\'$OTHER # no\'\n'
    )
    web = a_project(text, files={".env": dotenv}, TAG="two", NAME="shell").section("services")["web"]

    assert web["image"] == "app:two"
    assert web["environment"] == {
        "NAME": "shell",
        "OTHER": "dotenv",
        "QUOTED": 'dotenv "and" $5',
        "RAW": "$OTHER # no",
    }


def test_an_empty_variable_is_filled_from_the_environment_as_in_docker_but_not_from_dotenv() -> None:
    text = "services: {web: {image: a, environment: {DEBUG: '', LEVEL: ''}}}"

    found = a_project(text, files={".env": "DEBUG=1\nLEVEL=1\n"}, LEVEL="2")

    assert found.section("services")["web"]["environment"] == {"DEBUG": "", "LEVEL": "2"}


def test_an_env_file_may_be_missing_when_it_is_not_required() -> None:
    text = "services:\n  web:\n    env_file: [{path: a.env, required: %s}]\n"

    assert a_project(text % "false").section("services")["web"] == {}
    with pytest.raises(ComposeError, match=r"^stack.yml:3: open /home/me/shop/a.env: no such file"):
        a_project(text % "true")


def test_services_of_a_profile_are_included_when_it_is_enabled() -> None:
    text = "services: {web: {image: a}, debug: {image: b, profiles: [dev, test]}}"

    assert [*a_project(text).section("services")] == ["web"]
    assert [*a_project(text, COMPOSE_PROFILES="prod,test").section("services")] == ["web", "debug"]


def test_an_env_file_is_required_only_if_an_enabled_service_uses_it() -> None:
    text = "services: {web: {image: a}, debug: {image: b, env_file: a.env}}"
    override = "services: {debug: {profiles: [dev]}}"

    assert [*a_project(text, override).section("services")] == ["web"]
    with pytest.raises(ComposeError, match=r"a\.env: no such file"):
        a_project(text, override, COMPOSE_PROFILES="dev")
    with pytest.raises(ComposeError, match=r"a\.env: no such file"):
        a_project(text.replace("image: a", "extends: debug"), override)


def test_keys_that_a_stack_ignores_are_listed_in_one_warning() -> None:
    text = """
    x-note: ours
    services:
      web: {image: a, build: ., container_name: w, x-more: 1, cpuset: "0"}
      api: {image: $NONE, build: ., privileged: true, networks: {front: {ipv4_address: 1.2.3.4}}}
    networks: {front: {enable_ipv4: true}}
    """

    assert a_project(text).warnings == [
        'The "NONE" variable is not set. Defaulting to a blank string.',
        "Ignoring unsupported options: build, cpuset, networks.enable_ipv4, "
        "networks.front.ipv4_address, privileged\n",
        "Ignoring deprecated options:\n\ncontainer_name: Setting the container name is not supported.\n",
    ]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("image: 5", "services.web.image must be a string"),
        ("tty: 1", "services.web.tty must be a boolean"),
        ("deploy: replicas:3", 'services.web.deploy must be a mapping: write a space after "replicas:"'),
        ("ports: 80", "services.web.ports must be a list"),
        ("ports: [80, '99999:1']", "services.web.ports.1 is not a valid port: invalid hostPort: 99999"),
        ("ports: [{target: x}]", "services.web.ports.0.target must be a integer"),
        ("volumes: ['a::b']", "services.web.volumes.0 has an invalid spec: a::b: empty section"),
        ("volumes: [{target: /a}]", "services.web.volumes.0 type is required"),
        ("networks: 5", "services.web.networks must be a mapping"),
        ("environment: a=b", "services.web.environment must be a mapping or a list"),
        ("labels: {a: [b]}", "services.web.labels.a must be a string or number"),
        (
            "command: 'sh \"'",
            "services.web.command is not a valid command: EOF found when expecting closing quote",
        ),
        ("stop_grace_period: 5", 'must be a duration such as 1m30s: time: missing unit in duration "5"'),
        ("deploy: {replicas: many}", "services.web.deploy.replicas must be a integer"),
        ("deploy: {replicas: -1}", "services.web.deploy.replicas must be at least 0"),
        ("deploy: {mode: some}", 'services.web.deploy.mode must be one of the following: "replicated", "glo'),
        ("deploy: {resources: {limits: {memory: 5x}}}", "limits.memory must be a size such as 512m"),
        ("deploy: {resources: {limits: {cpus: x}}}", "limits.cpus must be a number of processors"),
        ("ulimits: {nofile: {soft: 1}}", "services.web.ulimits.nofile hard is required"),
        ("volume_driver: x", "services.web.volume_driver is not supported for a stack. Instead of setting"),
        ("image: '${V:?say which}'", "services.web.image: required variable V is missing a value: say which"),
        ("image: " + "${A:-" * 2000 + "}" * 2000, "services.web.image: variables are nested too deeply"),
        ("image: '5${'", "invalid interpolation format for services.web.image: you may need to escape"),
    ],
)
def test_an_invalid_value_is_reported_with_file_line_and_path(line: str, message: str) -> None:
    with pytest.raises(ComposeError) as raised:
        a_project(f"# a comment\nservices:\n  web:\n    {line}\n")

    assert str(raised.value).startswith("stack.yml:4: ")
    assert message in str(raised.value)


def test_an_invalid_name_and_an_invalid_section_are_reported() -> None:
    with pytest.raises(ComposeError, match=r"^stack.yml:2: services.a b is not a valid name"):
        a_project("services:\n  a b: {image: x}\n")
    with pytest.raises(ComposeError, match=r"^second.yml:1: networks must be a mapping"):
        a_project("services: {}", "networks: [a]")
    with pytest.raises(ComposeError, match=r"conflict; only use network.name"):
        a_project("networks: {a: {name: b, external: {name: c}}}")
    with pytest.raises(ComposeError, match='conflicting parameters "external" and "driver"'):
        a_project("volumes: {a: {external: true, driver: b}}")
