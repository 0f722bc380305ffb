from pathlib import Path, PurePosixPath
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.docker.config import container_config, endpoint_addresses, port_status
from swarmlet.runtime.docker.info import Confinement, confinement_of, reported_by_engine
from swarmlet.runtime.task_files import TaskFile
from tests.unit.runtime.builders import RESOURCES, make_task

RUNNING = {
    "NetworkSettings": {
        "Networks": {"bridge": {"IPAddress": "172.17.0.5"}},
        "Ports": {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "32768"}], "53/udp": None},
    }
}


def config_of(task: pb.Task, *files: TaskFile) -> dict[str, object]:
    return container_config(task, RESOURCES, owner="node1", files=files)


def host_config_of(task: pb.Task, *files: TaskFile) -> dict[str, object]:
    host = config_of(task, *files)["HostConfig"]
    assert isinstance(host, dict)
    return host


def test_unset_spec_fields_are_left_to_the_image_defaults() -> None:
    config = config_of(make_task("t1"))

    assert not {"Cmd", "Entrypoint", "WorkingDir", "User", "StopSignal", "Healthcheck"} & config.keys()


def test_command_replaces_the_entrypoint_and_args_the_command() -> None:
    config = config_of(make_task("t1", "-v", command=["/bin/server"]))

    assert (config["Entrypoint"], config["Cmd"]) == (["/bin/server"], ["-v"])


def test_the_engines_restart_policy_is_off_for_tasks() -> None:
    assert host_config_of(make_task("t1"))["RestartPolicy"] == {"Name": "no"}


def test_user_labels_never_override_system_labels() -> None:
    task = make_task("t1", labels={"io.swarmlet.owner": "me", "com.docker.swarm.task.id": "x", "mine": "1"})

    labels = config_of(task)["Labels"]

    assert isinstance(labels, dict)
    assert labels["io.swarmlet.owner"] == "node1"
    assert labels["com.docker.swarm.task.id"] == "t1"
    assert labels["com.docker.swarm.task.name"] == "web.1.t1"
    assert labels["mine"] == "1"


def test_only_host_mode_ports_are_published_by_the_engine() -> None:
    task = make_task("t1")
    task.endpoint.ports.add(target_port=80, published_port=8080)
    task.endpoint.ports.add(
        target_port=53,
        published_port=5353,
        protocol=pb.PORT_PROTOCOL_UDP,
        publish_mode=pb.PUBLISH_MODE_HOST,
    )

    assert host_config_of(task)["PortBindings"] == {"53/udp": [{"HostPort": "5353"}]}
    assert config_of(task)["ExposedPorts"] == {"80/tcp": {}, "53/udp": {}}


def test_a_host_port_is_published_on_the_address_that_it_names() -> None:
    task = make_task("t1")
    task.endpoint.ports.add(
        target_port=80, published_port=8080, publish_mode=pb.PUBLISH_MODE_HOST, host_ip="192.0.2.1"
    )

    assert host_config_of(task)["PortBindings"] == {"80/tcp": [{"HostPort": "8080", "HostIp": "192.0.2.1"}]}


def test_secrets_are_bound_read_only_to_their_targets() -> None:
    file = TaskFile(Path("/dev/shm/x/t1/0"), PurePosixPath("/run/secrets/pw"))

    assert host_config_of(make_task("t1"), file)["Mounts"] == [
        {"Type": "bind", "Source": "/dev/shm/x/t1/0", "Target": "/run/secrets/pw", "ReadOnly": True}
    ]


def test_secret_mounts_get_the_selinux_relabel_option_if_labels_are_enforced() -> None:
    files = [
        TaskFile(Path("/dev/shm/x/t1/0"), PurePosixPath("/run/secrets/pw")),
        TaskFile(Path("/dev/shm/x/t1/1"), PurePosixPath("/run/secrets/a:b")),
    ]

    config = container_config(make_task("t1"), RESOURCES, owner="node1", files=files, with_labels=True)

    host = config["HostConfig"]
    assert host["Binds"] == ["/dev/shm/x/t1/0:/run/secrets/pw:ro,z"]
    assert [mount["Target"] for mount in host["Mounts"]] == ["/run/secrets/a:b"]


def test_selinux_and_other_confinement_is_read_from_the_engines_info() -> None:
    remapped = {
        "SecurityOptions": ["name=seccomp,profile=default", "name=selinux", "name=userns"],
        "DockerRootDir": "/var/lib/docker/231072.231073",
    }

    assert confinement_of(remapped) == Confinement((231072, 231073), has_labels=True)
    assert confinement_of({"SecurityOptions": None, "DockerRootDir": "/srv/1.2"}) == Confinement()


def test_mounts_keep_their_options() -> None:
    volume = pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source="data-{{.Task.Slot}}", target="/data")
    volume.volume_options.driver_config.name = "local"
    tmpfs = pb.Mount(type=pb.MOUNT_TYPE_TMPFS, target="/tmp")
    tmpfs.tmpfs_options.size_bytes = 1 << 20

    mounts = host_config_of(make_task("t1", mounts=[volume, tmpfs]))["Mounts"]

    assert isinstance(mounts, list)
    assert mounts[0]["Source"] == "data-1"
    assert mounts[0]["VolumeOptions"]["DriverConfig"]["Name"] == "local"
    assert (mounts[1]["Type"], mounts[1]["TmpfsOptions"]["SizeBytes"]) == ("tmpfs", 1 << 20)


def test_resource_limits_and_log_driver_are_passed_to_the_engine() -> None:
    task = make_task("t1")
    task.spec.resources.limits.CopyFrom(pb.Resources(nano_cpus=10**9, memory_bytes=1 << 30, pids=5))
    task.spec.log_driver.CopyFrom(pb.Driver(name="json-file", options={"max-size": "1m"}))

    host = host_config_of(task)

    assert (host["NanoCpus"], host["Memory"], host["PidsLimit"]) == (10**9, 1 << 30, 5)
    assert host["LogConfig"] == {"Type": "json-file", "Config": {"max-size": "1m"}}


def test_log_options_without_a_driver_apply_to_the_engines_default_driver() -> None:
    task = make_task("t1")
    task.spec.log_driver.options["max-size"] = "1m"

    assert host_config_of(task)["LogConfig"] == {"Type": "", "Config": {"max-size": "1m"}}
    assert "LogConfig" not in host_config_of(make_task("t1"))


def test_privileges_become_security_options() -> None:
    privileges = pb.Privileges(no_new_privileges=True)
    privileges.selinux_context.user = "u"
    privileges.seccomp.mode = "unconfined"

    assert host_config_of(make_task("t1", privileges=privileges))["SecurityOpt"] == [
        "no-new-privileges",
        "seccomp=unconfined",
        "label=user:u",
    ]


def test_assigned_generic_resources_are_in_the_environment() -> None:
    task = make_task("t1")
    for value in ("gpu-1", "gpu-2"):
        task.assigned_generic_resources.add().named.CopyFrom(pb.NamedGenericResource(kind="gpu", value=value))

    assert "DOCKER_RESOURCE_GPU=gpu-1,gpu-2" in config_of(task)["Env"]


def test_a_container_gets_task_identity_variables_unless_the_user_overrides_them() -> None:
    task = make_task("t1", slot=3, env=["SWARMLET_NODE_ID=mine"], secrets=[pb.SecretReference()])

    assert config_of(task)["Env"] == [
        "SWARMLET_TASK_ADDRESS=0.0.0.0",
        "SWARMLET_TASK_ID=t1",
        "SWARMLET_TASK_SLOT=3",
        "SWARMLET_TASK_NAME=web.3.t1",
        "SWARMLET_SERVICE_NAME=web",
        "SWARMLET_NODE_HOSTNAME=host1",
        "SWARMLET_SECRETS_DIR=/run/secrets",
        "SWARMLET_CONFIGS_DIR=/",
        "SWARMLET_NODE_ID=mine",
    ]


def test_generic_resources_are_read_from_the_engine() -> None:
    reported: list[dict[str, Any]] = [
        {"NamedResourceSpec": {"Kind": "gpu", "Value": "UUID1"}},
        {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 3}},
    ]

    named, discrete = reported_by_engine(reported)

    assert (named.named.kind, named.named.value) == ("gpu", "UUID1")
    assert (discrete.discrete.kind, discrete.discrete.value) == ("ssd", 3)


def test_malformed_host_entry_is_rejected() -> None:
    with pytest.raises(TaskRejected, match="invalid host entry 'db'"):
        config_of(make_task("t1", hosts=["db"]))


def test_ingress_ports_are_dialled_at_the_containers_address_and_host_ports_reported() -> None:
    task = make_task("t1")
    task.endpoint.ports.add(target_port=8080, published_port=80)
    task.endpoint.ports.add(target_port=80, publish_mode=pb.PUBLISH_MODE_HOST)

    endpoint, over_ipv6 = endpoint_addresses(task, RUNNING)
    status = port_status(task, RUNNING)

    assert (endpoint.address, endpoint.port, endpoint.target_port) == ("172.17.0.5", 8080, 8080)
    assert status is not None
    assert [port.published_port for port in status.ports] == [32768]
    assert (over_ipv6.is_ipv6_only, over_ipv6.port, over_ipv6.host_ports) == (True, 80, status.ports)


def test_the_engine_does_not_publish_the_routers_ports_on_ipv6() -> None:
    task = make_task("t1")
    task.endpoint.spec.is_router = True
    task.endpoint.ports.add(target_port=80, published_port=80, publish_mode=pb.PUBLISH_MODE_HOST)

    bindings = config_of(task)["HostConfig"]["PortBindings"]

    assert bindings == {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "80"}]}


def test_a_containers_port_is_published_on_each_host_port_that_leads_to_it() -> None:
    task = make_task("t1")
    for number in (8080, 0, 8081):
        task.endpoint.ports.add(target_port=80, published_port=number, publish_mode=pb.PUBLISH_MODE_HOST)
    published = [
        {"HostIp": address, "HostPort": number}
        for number in ("8080", "32768", "8081")
        for address in ("0.0.0.0", "::")
    ]

    status = port_status(task, {"NetworkSettings": {"Ports": {"80/tcp": published}}})

    assert host_config_of(task)["PortBindings"] == {
        "80/tcp": [{"HostPort": "8080"}, {"HostPort": ""}, {"HostPort": "8081"}]
    }
    assert status is not None
    assert [port.published_port for port in status.ports] == [8080, 32768, 8081]


def test_container_that_does_not_run_has_no_address() -> None:
    task = make_task("t1")
    task.endpoint.ports.add(target_port=8080)

    assert endpoint_addresses(task, {}) == []
    assert port_status(task, {}) is None


def test_a_seccomp_or_apparmor_profile_applies_only_in_custom_mode() -> None:
    privileges = pb.Privileges()
    privileges.seccomp.CopyFrom(pb.SeccompOptions(mode="default", profile=b"{}"))
    privileges.apparmor.CopyFrom(pb.AppArmorOptions(profile="weak"))
    without = host_config_of(make_task("t1", privileges=privileges))
    privileges.seccomp.mode = privileges.apparmor.mode = "custom"

    assert "SecurityOpt" not in without
    assert host_config_of(make_task("t1", privileges=privileges))["SecurityOpt"] == [
        "seccomp={}",
        "apparmor=weak",
    ]


def test_the_swap_limit_includes_the_memory_limit_as_engines_expect() -> None:
    task = make_task("t1")
    limited = task.spec.resources
    limited.limits.memory_bytes = 100
    assert "MemorySwap" not in host_config_of(task)

    for requested, counted in ((0, 100), (20, 120), (-1, -1)):
        limited.swap_bytes = requested
        assert host_config_of(task)["MemorySwap"] == counted
