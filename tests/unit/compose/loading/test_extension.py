"""`x-swarmlet` on ports and mounts, and where it is not read."""

import pytest

from swarmlet.api import pb
from tests.unit.compose.compose_files import a_project, a_stack
from tests.unit.compose.up.temporary_projects import an_application, translated

NOT_READ = "x-swarmlet is not read here: "


@pytest.fixture(params=["stack", "project"])
def deploy(request, tmp_path):
    """Returns the spec of web, and the warnings without their file."""

    def run(keys, rest=""):
        text = f"services: {{web: {{image: web, {keys}}}}}\n{rest}"
        if request.param == "stack":
            stack, warnings = a_stack(text), a_project(text).warnings
        else:
            stack, warnings = translated(tmp_path, text).stack, an_application(tmp_path).project.warnings
        return stack.services["web"], [each.partition(":")[2] for each in warnings]

    return run


@pytest.mark.parametrize(
    ("keys", "rest", "warning"),
    [
        (
            "deploy: {x-swarmlet: {routes: ['a.test:80'], pin_volumes: true}}",
            "",
            f"1: {NOT_READ}move routes, pin_volumes to services.NAME.x-swarmlet",
        ),
        (
            "volumes: ['data:/data']",
            "volumes: {data: {x-swarmlet: {backup: {cron: '0 3 * * *'}}}}",
            f"2: {NOT_READ}move backup to services.NAME.x-swarmlet",
        ),
        (
            "secrets: [key]",
            "secrets: {key: {external: true, x-swarmlet: {env: KEY}}}",
            f"2: {NOT_READ}move env to services.NAME.secrets[N].x-swarmlet",
        ),
        (
            "networks: {default: {x-swarmlet: {config_from: a, source: preserve}}}",
            "",
            f"1: {NOT_READ}move config_from to networks.NAME.x-swarmlet; "
            "move source to services.NAME.ports[N].x-swarmlet",
        ),
        (
            "healthcheck: {x-swarmlet: text}",
            "",
            f"1: {NOT_READ}the settings of a service belong in services.NAME.x-swarmlet",
        ),
        (
            "ports: [{target: 80, x-swarmlet: {routes: ['a.test:80']}}]",
            "",
            f"1: {NOT_READ}move routes to services.NAME.x-swarmlet",
        ),
        (
            "ports: [{target: 80, x-swarmlet: {source: keep}}]",
            "",
            '1: x-swarmlet.source is not used: it must be one of the following: "masquerade", "preserve"',
        ),
    ],
)
def test_an_ignored_extension_is_deployed_with_a_warning(deploy, keys, rest, warning):
    assert deploy(keys, rest)[1] == [warning]


def test_a_top_level_extension_in_a_stack_file_is_reported():
    (warning,) = a_project("{services: {web: {image: web}}, x-swarmlet: {pin_volumes: true}}").warnings

    assert warning.endswith("move pin_volumes to services.NAME.x-swarmlet")


def test_x_swarmlet_inside_another_extension_gets_no_warning_and_works_as_an_anchor():
    text = """
        x-shared: &shared {x-swarmlet: {pin_volumes: true}}
        services: {web: {<<: *shared, image: web, deploy: {x-notes: {x-swarmlet: {a: b}}}}}
        """

    assert a_project(text).warnings == []
    assert a_stack(text).services["web"].task_template.placement.pin_volumes


def test_a_port_can_preserve_the_client_address_and_host_mode_always_does(deploy):
    extension = "x-swarmlet: {source: preserve}"
    routed = f"{{target: 80, published: 80-81, {extension}}}"

    spec, warnings = deploy(f"ports: [{routed}, {{target: 82, mode: host, {extension}}}, '83:83']")

    kept = [
        port.published_port for port in spec.endpoint_spec.ports if port.source == pb.PORT_SOURCE_PRESERVE
    ]
    assert (kept, warnings) == ([80, 81], [])


def test_service_keys_that_agree_with_their_deploy_equivalents_get_no_warning(deploy):
    resources = "resources: {limits: {cpus: '0.50', memory: 8192k}}"
    keys = (
        f"cpus: 0.5, mem_limit: 8m, restart: always, deploy: {{{resources}, restart_policy: {{delay: 1s}}}}"
    )

    assert deploy(keys)[1] == []
