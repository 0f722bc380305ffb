"""What makes a service's spec valid, and what its author is told when it is not."""

import math
from collections.abc import Callable

import pytest

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.control.validation.service_spec import (
    TEMPLATES_CHECKED_MAX,
    fill_defaults,
    validate_service_spec,
)
from swarmlet.registry.reference import is_image_reference
from tests.unit.control.fakes import a_spec

MIB = 1 << 20


def a_valid_spec() -> pb.ServiceSpec:
    spec = a_spec()
    fill_defaults(spec)
    return spec


def refusal(change: Callable[[pb.ServiceSpec], object]) -> str:
    spec = a_valid_spec()
    change(spec)
    with pytest.raises(InvalidArgument) as caught:
        validate_service_spec(spec, CHECKS)
    return caught.value.message


def container(spec: pb.ServiceSpec) -> pb.ContainerSpec:
    return spec.task_template.container_spec


def test_an_absent_mode_means_one_replica() -> None:
    spec = a_spec()

    fill_defaults(spec)

    assert spec.mode.replicated.replicas == 1


def test_an_explicit_replica_count_of_zero_is_kept() -> None:
    spec = a_spec()
    spec.mode.replicated.replicas = 0

    fill_defaults(spec)

    assert spec.mode.replicated.HasField("replicas")
    assert spec.mode.replicated.replicas == 0


def test_the_deprecated_networks_field_moves_to_the_task_template() -> None:
    spec = a_spec(networks=[pb.NetworkAttachmentConfig(target="front")])

    fill_defaults(spec)

    assert [n.target for n in spec.task_template.networks] == ["front"]
    assert not spec.networks


@pytest.mark.parametrize("name", ["web", "a", "Web-1", "a__b", "x" * 63])
def test_a_dns_label_is_a_valid_service_name(name: str) -> None:
    spec = a_valid_spec()
    spec.name = name

    validate_service_spec(spec, CHECKS)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("", "meta: name must be provided"),
        ("-web", "name must be valid as a DNS name component"),
        ("web-", "name must be valid as a DNS name component"),
        ("web.front", "name must be valid as a DNS name component"),
        # At once: the leader does nothing else meanwhile.
        ("customerauthenticationandauthorization.prod", "name must be valid as a DNS name component"),
        ("web\n", "name must be valid as a DNS name component"),
        ("wéb", "name must be valid as a DNS name component"),
        ("x" * 64, "name must be 63 characters or fewer"),
    ],
)
def test_names_that_are_not_dns_labels_are_refused(name: str, text: str) -> None:
    assert refusal(lambda spec: setattr(spec, "name", name)) == text


@pytest.mark.parametrize(
    "image",
    [
        "nginx",
        "nginx:1.25",
        "library/nginx",
        "localhost:5000/team/app_x:v1.0-rc.1",
        "Registry.example.com/a/b__c",
        "[::1]:5000/app",
        "app@sha256:" + "a" * 64,
        "app:1@sha256:" + "0" * 64,
    ],
)
def test_an_image_reference_is_accepted(image: str) -> None:
    assert is_image_reference(image)


@pytest.mark.parametrize(
    "image",
    [
        "",
        "Nginx",
        "nginx:",
        "nginx:-x",
        "nginx: 1",
        "a//b",
        "a/-b",
        "app@sha256:short",
        "a" * 256,
        "f" * 64,
        "http://nginx",
        "nginx\n",
    ],
)
def test_a_malformed_image_reference_is_refused(image: str) -> None:
    assert not is_image_reference(image)


def test_a_missing_and_a_malformed_image_get_different_errors() -> None:
    missing = refusal(lambda spec: container(spec).ClearField("image"))
    wrong = refusal(lambda spec: setattr(container(spec), "image", "NGINX:1"))

    assert missing == "ContainerSpec: image reference must be provided"
    assert wrong == 'ContainerSpec: "NGINX:1" is not a valid repository/tag'


@pytest.mark.parametrize("part", ["limits", "reservations"])
@pytest.mark.parametrize(
    ("field", "value", "text"),
    [
        ("nano_cpus", 999_999, "invalid cpu value 0.000999999: Must be at least 0.001"),
        ("nano_cpus", -1_000_000_000, "invalid cpu value -1: Must be at least 0.001"),
        ("memory_bytes", 4 * MIB - 1, "invalid memory value 4194303: Must be at least 4MiB"),
        ("memory_bytes", -1, "invalid memory value -1: Must be at least 4MiB"),
        ("pids", -1, "invalid pids value -1: Must not be negative"),
    ],
)
def test_resources_below_the_minimum_are_refused(part: str, field: str, value: int, text: str) -> None:
    assert refusal(lambda s: setattr(getattr(s.task_template.resources, part), field, value)) == text


def test_the_smallest_resources_are_accepted() -> None:
    spec = a_valid_spec()
    spec.task_template.resources.limits.nano_cpus = 1_000_000
    spec.task_template.resources.limits.memory_bytes = 4 * MIB

    validate_service_spec(spec, CHECKS)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (
            lambda s: setattr(s.task_template.restart_policy, "delay_ns", -1),
            "TaskSpec: restart-delay cannot be negative",
        ),
        (
            lambda s: s.task_template.placement.preferences.extend([pb.PlacementPreference()] * 33),
            "a service can have at most 32 placement preferences, and this has 33",
        ),
        (
            lambda s: s.task_template.container_spec.mounts.extend([pb.Mount()] * 1001),
            "a service can have at most 1,000 mounts, and this has 1,001",
        ),
        (
            lambda s: setattr(s.task_template.restart_policy, "window_ns", -1),
            "TaskSpec: restart-window cannot be negative",
        ),
        (lambda s: setattr(s.update_config, "delay_ns", -1), "TaskSpec: update-delay cannot be negative"),
        (lambda s: setattr(s.update_config, "monitor_ns", -1), "TaskSpec: update-monitor cannot be negative"),
        (
            lambda s: setattr(s.update_config, "max_failure_ratio", 1.5),
            "TaskSpec: update-maxfailureratio cannot be less than 0 or bigger than 1",
        ),
        (
            lambda s: setattr(s.update_config, "max_failure_ratio", math.nan),
            "TaskSpec: update-maxfailureratio cannot be less than 0 or bigger than 1",
        ),
        (
            lambda s: setattr(s.rollback_config, "max_failure_ratio", -0.5),
            "TaskSpec: rollback-maxfailureratio cannot be less than 0 or bigger than 1",
        ),
        (
            lambda s: s.task_template.placement.constraints.append("node.role = manager"),
            "constraint expected one operator from ==, !=",
        ),
        (
            lambda s: setattr(s.task_template, "runtime", "plugin"),
            "RuntimeSpec: unimplemented runtime in service spec",
        ),
        (
            lambda s: setattr(s.mode.replicated, "replicas", 2**64 - 1),
            "Number of replicas must be non-negative",
        ),
        (
            lambda s: setattr(s.mode.replicated, "replicas", 100_001),
            "Number of replicas must be at most 100000",
        ),
        (
            lambda s: setattr(container(s), "stop_grace_period_ns", -1),
            "ContainerSpec: stop-grace-period cannot be negative",
        ),
        (
            lambda s: setattr(container(s).healthcheck, "interval_ns", 999_999),
            "ContainerSpec: Interval in HealthConfig cannot be less than 1ms",
        ),
        (
            lambda s: setattr(container(s).healthcheck, "timeout_ns", -1),
            "ContainerSpec: Timeout in HealthConfig cannot be less than 1ms",
        ),
        (
            lambda s: setattr(container(s).healthcheck, "start_period_ns", 1),
            "ContainerSpec: StartPeriod in HealthConfig cannot be less than 1ms",
        ),
        (
            lambda s: setattr(container(s).healthcheck, "start_interval_ns", 1),
            "ContainerSpec: StartInterval in HealthConfig cannot be less than 1ms",
        ),
        (
            lambda s: setattr(container(s).healthcheck, "retries", -1),
            "ContainerSpec: Retries in HealthConfig cannot be negative",
        ),
    ],
)
def test_an_impossible_setting_is_refused(change: Callable[[pb.ServiceSpec], object], text: str) -> None:
    assert refusal(change) == text


@pytest.mark.parametrize(
    ("mount", "text"),
    [
        (pb.Mount(source="/a", target="b"), "invalid mount target, must be an absolute path: b"),
        (pb.Mount(source="a", target="/b"), "invalid bind mount source, must be an absolute path: a"),
        (
            pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source="/a", target="/b"),
            "invalid volume mount source, must not be an absolute path: /a",
        ),
        (
            pb.Mount(type=pb.MOUNT_TYPE_TMPFS, source="a", target="/b"),
            "invalid tmpfs source, source must be empty",
        ),
    ],
)
def test_a_mount_with_an_invalid_source_or_target_is_refused(mount: pb.Mount, text: str) -> None:
    assert refusal(lambda spec: container(spec).mounts.append(mount)) == text


def test_two_mounts_cannot_have_one_target() -> None:
    mounts = [pb.Mount(source="/a", target="/x"), pb.Mount(source="/b", target="/x")]

    assert (
        refusal(lambda spec: container(spec).mounts.extend(mounts))
        == "ContainerSpec: duplicate mount point: /x"
    )


def a_port(target: int = 80, published: int = 8080, **fields: object) -> pb.PortConfig:
    return pb.PortConfig(target_port=target, published_port=published, **fields)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("ports", "text"),
    [
        (
            [a_port(target=0)],
            "EndpointSpec: invalid target port 0: Must be between 1 and 65535",
        ),
        (
            [a_port(target=65536)],
            "EndpointSpec: invalid target port 65536: Must be between 1 and 65535",
        ),
        (
            [a_port(published=65536)],
            "EndpointSpec: invalid published port 65536: Must be at most 65535",
        ),
        (
            [a_port(), a_port(target=81)],
            "EndpointSpec: duplicate published ports provided: 8080/tcp",
        ),
        (
            [a_port(host_ip="web")],
            "EndpointSpec: invalid host IP 'web': Must be an IP address",
        ),
        (
            [a_port(host_ip="fe80::1")],
            "EndpointSpec: invalid host IP fe80::1: "
            "Must not be a multicast, link-local or IPv4-mapped address, or have a zone",
        ),
        (
            [a_port(host_ip="::1", protocol=pb.PORT_PROTOCOL_SCTP)],
            "EndpointSpec: invalid host IP ::1: Must be IPv4 with SCTP",
        ),
        (
            [a_port(source=pb.PORT_SOURCE_PRESERVE, publish_mode=pb.PUBLISH_MODE_HOST)],
            "EndpointSpec: source=preserve is for ports published with ingress mode; "
            "host mode always preserves the client's address",
        ),
    ],
)
def test_invalid_or_duplicate_ports_are_refused(ports: list[pb.PortConfig], text: str) -> None:
    assert refusal(lambda spec: spec.endpoint_spec.ports.extend(ports)) == text


def test_the_same_port_for_two_protocols_or_dynamic_ports_are_not_duplicates() -> None:
    spec = a_valid_spec()
    spec.endpoint_spec.ports.extend(
        [
            a_port(),
            a_port(protocol=pb.PORT_PROTOCOL_UDP),
            a_port(published=0),
            a_port(published=0),
        ]
    )

    validate_service_spec(spec, CHECKS)


@pytest.mark.parametrize(
    ("addresses", "is_valid"),
    [
        (["192.0.2.1", "192.0.2.2", "2001:db8::1"], True),
        (["192.0.2.1", "192.0.2.1"], False),
        (["192.0.2.1", ""], False),
        (["0.0.0.0", "192.0.2.1"], False),
    ],
)
def test_a_port_of_the_host_may_be_published_on_several_addresses(
    addresses: list[str], is_valid: bool
) -> None:
    ports = [a_port(host_ip=address, publish_mode=pb.PUBLISH_MODE_HOST) for address in addresses]
    spec = a_valid_spec()
    spec.endpoint_spec.ports.extend(ports)

    if is_valid:
        validate_service_spec(spec, CHECKS)
    else:
        with pytest.raises(InvalidArgument, match="duplicate published ports"):
            validate_service_spec(spec, CHECKS)


def test_ports_may_have_a_host_ip_and_preserve_the_client_address() -> None:
    spec = a_valid_spec()
    spec.endpoint_spec.ports.append(a_port(host_ip="192.0.2.1", source=pb.PORT_SOURCE_PRESERVE))
    spec.endpoint_spec.ports.append(
        a_port(published=8081, host_ip="2001:db8::1", publish_mode=pb.PUBLISH_MODE_HOST)
    )

    validate_service_spec(spec, CHECKS)


def test_dnsrr_mode_allows_only_host_mode_ports() -> None:
    spec = a_valid_spec()
    spec.endpoint_spec.mode = pb.ENDPOINT_MODE_DNSRR
    spec.endpoint_spec.ports.append(a_port(publish_mode=pb.PUBLISH_MODE_HOST))

    validate_service_spec(spec, CHECKS)

    spec.endpoint_spec.ports[0].publish_mode = pb.PUBLISH_MODE_INGRESS
    with pytest.raises(
        InvalidArgument,
        match="EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
    ):
        validate_service_spec(spec, CHECKS)


def a_secret_reference(
    object_id: str = "s1", name: str = "key", file: str = "/run/secrets/key"
) -> pb.SecretReference:
    return pb.SecretReference(secret_id=object_id, secret_name=name, file=pb.FileTarget(name=file))


@pytest.mark.parametrize(
    ("references", "text"),
    [
        ([a_secret_reference(object_id="")], "malformed secret reference"),
        ([a_secret_reference(name="")], "malformed secret reference"),
        (
            [a_secret_reference(file="")],
            "malformed file secret reference, invalid target file name provided",
        ),
        (
            [a_secret_reference(), a_secret_reference("s2", "other")],
            "secret references 'key' and 'other' have a conflicting target: '/run/secrets/key'",
        ),
    ],
)
def test_malformed_or_conflicting_secret_references_are_refused(
    references: list[pb.SecretReference], text: str
) -> None:
    assert refusal(lambda spec: container(spec).secrets.extend(references)) == text


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (
            lambda c: setattr(c, "hostname", "{{.Task.Number}}"),
            "expanding hostname failed: template: .*Number",
        ),
        (lambda c: c.env.append("A={{if}}"), "expanding env failed: template: "),
        (
            lambda c: c.mounts.add(source="/srv", target="/data/{{nope}}"),
            "expanding mount target failed: template: ",
        ),
    ],
)
def test_an_invalid_template_is_refused_before_any_task_is_created(
    change: Callable[[pb.ContainerSpec], None], text: str
) -> None:
    spec = a_valid_spec()
    spec.labels["tier"] = "front"
    container(spec).hostname = "{{.Service.Labels.tier}}-{{.Task.Slot}}.{{.Node.Hostname}}"
    validate_service_spec(spec, CHECKS)
    change(container(spec))

    with pytest.raises(InvalidArgument, match=text):
        validate_service_spec(spec, CHECKS)


def test_a_config_for_the_runtime_needs_no_file() -> None:
    spec = a_valid_spec()
    container(spec).configs.add(config_id="c1", config_name="conf").runtime.SetInParent()

    validate_service_spec(spec, CHECKS)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (
            lambda c: setattr(c.privileges.credential_spec, "file", "web.json"),
            "ContainerSpec: a credential spec is for containers of Windows, and nodes here run Linux",
        ),
        (
            lambda c: setattr(c, "isolation", "hyperv"),
            "invalid isolation (hyperv): linux only supports 'default'",
        ),
        (
            lambda c: c.mounts.add(type=pb.MOUNT_TYPE_NPIPE, target="//./pipe/x"),
            "invalid mount type: named pipes are for containers of Windows, and nodes here run Linux",
        ),
    ],
)
def test_windows_only_settings_are_refused(change: Callable[[pb.ContainerSpec], object], text: str) -> None:
    assert refusal(lambda spec: change(container(spec))) == text


def test_a_nameless_config_for_the_runtime_is_malformed() -> None:
    def change(spec: pb.ServiceSpec) -> None:
        container(spec).configs.add(config_id="c1").runtime.SetInParent()

    assert refusal(change) == "malformed config reference"


def test_a_global_service_is_accepted() -> None:
    spec = a_valid_spec()
    getattr(spec.mode, "global").SetInParent()

    validate_service_spec(spec, CHECKS)


def with_resources(**fields: object) -> Callable[[pb.ServiceSpec], object]:
    return lambda spec: spec.task_template.resources.MergeFrom(pb.ResourceRequirements(**fields))


def test_swap_needs_a_memory_limit_and_values_that_the_kernel_takes() -> None:
    limited = {"limits": {"memory_bytes": 64 * MIB}}
    for swappiness in (-1, 100):
        spec = a_valid_spec()
        with_resources(**limited, swap_bytes=-1, memory_swappiness=swappiness)(spec)
        validate_service_spec(spec, CHECKS)

    assert "no memory-limit was set" in refusal(with_resources(swap_bytes=0))
    assert "invalid memory swap -2" in refusal(with_resources(**limited, swap_bytes=-2))
    for swappiness in (-2, 101):
        assert "invalid memory swappiness" in refusal(with_resources(memory_swappiness=swappiness))


def test_a_secret_cannot_be_writable() -> None:
    file = {"name": "key", "writable": True}

    assert "only configs can" in refusal(
        lambda spec: container(spec).secrets.add(secret_id="s", secret_name="key", file=file)
    )


@pytest.mark.parametrize(
    ("part", "field", "flag"),
    [
        ("restart_policy", "delay_ns", "restart-delay"),
        ("restart_policy", "window_ns", "restart-window"),
        ("restart_policy", "max_delay_ns", "restart-max-delay"),
        ("placement", "sticky_wait_ns", "sticky-wait"),
    ],
)
def test_a_tasks_durations_may_be_zero_but_not_negative(part: str, field: str, flag: str) -> None:
    spec = a_valid_spec()
    setattr(getattr(spec.task_template, part), field, 0)
    validate_service_spec(spec, CHECKS)

    assert f"{flag} cannot be negative" in refusal(
        lambda spec: setattr(getattr(spec.task_template, part), field, -1)
    )


def test_templates_above_the_total_size_limit_are_not_validated() -> None:
    half, spec = "x" * (TEMPLATES_CHECKED_MAX // 2), a_valid_spec()
    wrong = "A={{.Nothing}}" + half
    container(spec).env.append(wrong)
    container(spec).mounts.add(type=pb.MOUNT_TYPE_BIND, source=f"/{half}", target="/data")

    validate_service_spec(spec, CHECKS)

    assert "Nothing" in refusal(lambda spec: container(spec).env.append(wrong))
