"""Flags against the bodies that Docker's own client (28.2, API 1.50) sends for them."""

import base64
from pathlib import Path
from typing import Any

import pytest

from swarmlet.api import pb
from swarmlet.api.docker_json import to_docker
from swarmlet.api.ports import parse_port
from swarmlet.cli.output.pretty import pretty_service
from tests.builders import a_secret
from tests.unit.cli.fakes import SERVICE_ID, FakeDaemon, service


def sent(daemon: FakeDaemon, *args: str) -> dict[str, Any]:
    result = daemon.run("service", "create", "-d", *args)
    assert result.exit_code == 0, result.output
    return to_docker(daemon.asked(pb.CreateServiceRequest)[-1].spec)


def changed(daemon: FakeDaemon, spec: pb.ServiceSpec, *args: str) -> dict[str, Any]:
    daemon.services["x"] = pb.Service(id="x", spec=spec, version=pb.Version(index=1))
    result = daemon.run("service", "update", "-d", *args, "x")
    assert result.exit_code == 0, result.output
    return to_docker(daemon.asked(pb.UpdateServiceRequest)[-1].spec)


def test_a_minimal_spec_has_the_same_empty_sections_as_dockers(daemon: FakeDaemon) -> None:
    assert sent(daemon, "--name", "web", "nginx") == {
        "Name": "web",
        "Labels": {},
        "TaskTemplate": {
            "ContainerSpec": {"Image": "nginx:latest", "Init": False, "DNSConfig": {}},
            "Resources": {"Limits": {}, "Reservations": {}},
            "Placement": {},
            "ForceUpdate": 0,
        },
        "Mode": {"Replicated": {}},
        "EndpointSpec": {"Mode": "vip"},
    }


def test_update_and_restart_flags_reach_the_spec(daemon: FakeDaemon) -> None:
    spec = sent(
        daemon,
        *("--update-parallelism", "2", "--update-delay", "1s", "--update-order", "start-first"),
        *(
            "--update-monitor",
            "3s",
            "--update-failure-action",
            "rollback",
            "--update-max-failure-ratio",
            ".25",
        ),
        *("--rollback-delay", "2s"),
        *("--restart-condition", "on-failure", "--restart-delay", "1m30s", "--restart-max-attempts", "3"),
        "nginx:1",
    )

    assert spec["UpdateConfig"] == {
        "Parallelism": 2,
        "Delay": 1_000_000_000,
        "FailureAction": "rollback",
        "Monitor": 3_000_000_000,
        "MaxFailureRatio": 0.25,
        "Order": "start-first",
    }
    assert spec["RollbackConfig"] == {
        "Parallelism": 1,
        "Delay": 2_000_000_000,
        "FailureAction": "pause",
        "Monitor": 5_000_000_000,
        "MaxFailureRatio": 0,
        "Order": "stop-first",
    }
    assert spec["TaskTemplate"]["RestartPolicy"] == {
        "Condition": "on-failure",
        "Delay": 90_000_000_000,
        "MaxAttempts": 3,
    }


def test_container_flags_reach_the_spec(daemon: FakeDaemon) -> None:
    daemon.secrets = [a_secret("key", id="k1")]
    spec = sent(
        daemon,
        *("-e", "A=1", "-e", "B=2", "-e", "A=3", "--container-label", "c=d", "--hostname", "h", "-u", "u:g"),
        *("--mount", "type=bind,source=/a,target=/b,readonly,bind-propagation=rslave"),
        *("--mount", "type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=1770"),
        *("--health-cmd", "true x", "--health-interval", "5s", "--health-retries", "3"),
        *("--host", "a:1.2.3.4", "--dns", "8.8.8.8", "-w", "/w", "--entrypoint", 'a "b c"'),
        *(
            "--tty",
            "--read-only",
            "--init",
            "--ulimit",
            "nofile=1:2",
            "--cap-add",
            "NET_ADMIN",
            "--cap-drop",
            "all",
        ),
        *("--sysctl", "a.b=1", "--stop-grace-period", "20s", "--stop-signal", "SIGINT"),
        *("--secret", "source=key,target=k,mode=0400", "nginx:1", "run", "--tty=false"),
    )

    assert spec["TaskTemplate"]["ContainerSpec"] == {
        "Image": "nginx:1",
        "Labels": {"c": "d"},
        "Command": ["a", "b c"],
        "Args": ["run", "--tty=false"],
        "Hostname": "h",
        "Env": ["B=2", "A=3"],
        "Dir": "/w",
        "User": "u:g",
        "Init": True,
        "StopSignal": "SIGINT",
        "TTY": True,
        "ReadOnly": True,
        "Mounts": [
            {
                "Type": "bind",
                "Source": "/a",
                "Target": "/b",
                "ReadOnly": True,
                "BindOptions": {"Propagation": "rslave"},
            },
            {"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 1048576, "Mode": 1016}},
        ],
        "StopGracePeriod": 20_000_000_000,
        "Healthcheck": {"Test": ["CMD-SHELL", "true x"], "Interval": 5_000_000_000, "Retries": 3},
        "Hosts": ["1.2.3.4 a"],
        "DNSConfig": {"Nameservers": ["8.8.8.8"]},
        "Secrets": [
            {
                "File": {"Name": "k", "UID": "0", "GID": "0", "Mode": 256},
                "SecretID": "k1",
                "SecretName": "key",
            }
        ],
        "Sysctls": {"a.b": "1"},
        "CapabilityAdd": ["CAP_NET_ADMIN"],
        "CapabilityDrop": ["ALL"],
        "Ulimits": [{"Name": "nofile", "Hard": 2, "Soft": 1}],
    }


def test_publish_accepts_a_host_ip_and_a_source_address_mode(daemon: FakeDaemon) -> None:
    spec = sent(
        daemon,
        *("-p", "published=8080,target=80,source=preserve,host_ip=192.0.2.1"),
        *("-p", "127.0.0.1:8081:81/udp", "-p", "target=82,source=masquerade", "nginx:1"),
    )

    assert spec["EndpointSpec"]["Ports"] == [
        {
            "Protocol": "tcp",
            "TargetPort": 80,
            "PublishedPort": 8080,
            "PublishMode": "ingress",
            "HostIP": "192.0.2.1",
            "Source": "preserve",
        },
        {
            "Protocol": "udp",
            "TargetPort": 81,
            "PublishedPort": 8081,
            "PublishMode": "ingress",
            "HostIP": "127.0.0.1",
        },
        {"Protocol": "tcp", "TargetPort": 82, "PublishMode": "ingress"},
    ]


def test_placement_resource_port_and_network_flags_reach_the_spec(daemon: FakeDaemon) -> None:
    spec = sent(
        daemon,
        *("--replicas", "3", "-p", "8080:80", "-p", "published=53,target=53,protocol=udp,mode=host"),
        *("-p", "7000-7001:5", "--network", "name=back,alias=x", "--endpoint-mode", "dnsrr"),
        *("--constraint", "node.role==manager", "--placement-pref", "spread=node.labels.dc"),
        *(
            "--replicas-max-per-node",
            "2",
            "--limit-cpu",
            ".5",
            "--limit-memory",
            "512m",
            "--reserve-memory",
            "1g",
        ),
        *("--log-driver", "json-file", "--log-opt", "max-size=1m", "nginx:1"),
    )

    assert spec["Mode"] == {"Replicated": {"Replicas": 3}}
    assert spec["EndpointSpec"] == {
        "Mode": "dnsrr",
        "Ports": [
            {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"},
            {"Protocol": "udp", "TargetPort": 53, "PublishedPort": 53, "PublishMode": "host"},
            {"Protocol": "tcp", "TargetPort": 5, "PublishedPort": 7000, "PublishMode": "ingress"},
            {"Protocol": "tcp", "TargetPort": 5, "PublishedPort": 7001, "PublishMode": "ingress"},
        ],
    }
    task = spec["TaskTemplate"]
    assert task["Placement"] == {
        "Constraints": ["node.role==manager"],
        "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.dc"}}],
        "MaxReplicas": 2,
    }
    assert task["Resources"] == {
        "Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 536_870_912},
        "Reservations": {"MemoryBytes": 1_073_741_824},
    }
    assert task["LogDriver"] == {"Name": "json-file", "Options": {"max-size": "1m"}}
    assert task["Networks"] == [{"Target": "back", "Aliases": ["x"]}]


def test_env_flags_override_environment_files(daemon: FakeDaemon, tmp_path: Path) -> None:
    (tmp_path / "env").write_text("# note\nX=1\n  Y=a b\nHOME_THAT_IS_NOT_SET\n\n")

    spec = sent(daemon, "--env-file", str(tmp_path / "env"), "-e", "X=2", "nginx:1")

    assert spec["TaskTemplate"]["ContainerSpec"]["Env"] == ["Y=a b", "X=2"]


@pytest.mark.parametrize(
    ("args", "text"),
    [
        (("--limit-memory", "x"), '--limit-memory must be a size such as 512m or 2g, not "x"'),
        (
            ("--update-delay", "x"),
            '--update-delay must be a duration such as 10s, 1m30s or 500ms, not "x"',
        ),
        (
            ("-p", "target=1,source=x"),
            'invalid argument "target=1,source=x" for "-p, --publish" flag: '
            "invalid source value (x): must be either 'masquerade' or 'preserve'",
        ),
        (
            ("-p", "target=1,host_ip=x"),
            'invalid argument "target=1,host_ip=x" for "-p, --publish" flag: '
            "invalid host_ip (x): value must be an IP address",
        ),
        (
            ("-p", "x"),
            'invalid argument "x" for "-p, --publish" flag: invalid containerPort: x: '
            "write numbers from 1 to 65535, such as 8080:80",
        ),
        (
            ("--publish", "published=x,target=1"),
            'invalid argument "published=x,target=1" for "-p, --publish" flag: '
            "invalid published port (x): value must be an integer: invalid syntax: "
            "write numbers from 1 to 65535, such as 8080:80",
        ),
        (
            ("--replicas", "x"),
            '--replicas must be a whole number, 0 or more, not "x"',
        ),
        (
            ("--limit-cpu", "x"),
            '--limit-cpu must be a number of processors such as 0.5 or 2, not "x"',
        ),
        (
            ("--mount", '"a'),
            'invalid argument "\\"a" for "--mount" flag: parse error: unexpected end of data',
        ),
        (
            ("--mount", "x"),
            """invalid argument "x" for "--mount" flag: invalid field 'x' must be a key=value pair""",
        ),
        (
            ("--ulimit", "nofiles=9"),
            'invalid argument "nofiles=9" for "--ulimit" flag: invalid ulimit type: nofiles',
        ),
        (("--name",), "flag needs an argument: --name"),
        (("-e",), "flag needs an argument: 'e' in -e"),
        (("--nope",), "unknown flag: --nope"),
        (("-z",), "unknown shorthand flag: 'z' in -z"),
        (
            ("--tty=may",),
            '--tty must be true or false, not "may"',
        ),
    ],
)
def test_invalid_flags_exit_with_125_and_the_reason(
    daemon: FakeDaemon, args: tuple[str, ...], text: str
) -> None:
    result = daemon.run("service", "create", *args)

    assert result.exit_code == 125
    assert result.stderr == (
        f"{text}\n\nUsage:  swarmlet service create [OPTIONS] IMAGE [COMMAND] [ARG...]\n\n"
        "Run 'swarmlet service create --help' for more information\n"
    )
    assert daemon.requests == []


@pytest.mark.parametrize(
    ("args", "text"),
    [
        (
            ("--mode", "global", "--replicas", "3"),
            "replicas can only be used with replicated or replicated-job mode",
        ),
        (("--no-healthcheck", "--health-retries", "1"), "--no-healthcheck conflicts with --health-* options"),
        (
            ("--mode", "replicated-job", "--update-order", "stop-first"),
            "update and rollback configuration is not",
        ),
        (("--env-file", "/nowhere/env"), "open /nowhere/env: No such file or directory"),
        (("--env-file", "/dev/zero"), "open /dev/zero: the file is too large: at most 8 MiB are read"),
        (("--mode", "x"), "Unknown mode: x"),
    ],
)
def test_flags_that_contradict_each_other_are_refused(
    daemon: FakeDaemon, args: tuple[str, ...], text: str
) -> None:
    result = daemon.run("service", "create", *args, "nginx")

    assert result.exit_code == 1
    assert result.stderr.startswith(text)
    assert daemon.requests == []


def full_spec() -> pb.ServiceSpec:
    spec = service().spec
    container = spec.task_template.container_spec
    container.env.extend(["A=1", "B=2"])
    container.hosts.extend(["1.2.3.4 a", "1.2.3.4 b"])
    container.capability_add.append("CAP_NET_ADMIN")
    container.capability_drop.append("CAP_SYS_TIME")
    container.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="v", target="/v")
    container.healthcheck.test.extend(["CMD-SHELL", "x"])
    spec.labels["x"] = "y"
    spec.task_template.placement.constraints.append("node.role==manager")
    spec.endpoint_spec.ports.add(target_port=80, published_port=8080)
    return spec


def test_update_keeps_fields_that_no_flag_sets(daemon: FakeDaemon) -> None:
    assert changed(daemon, full_spec()) == to_docker(full_spec())


def test_update_adds_and_removes_by_key(daemon: FakeDaemon) -> None:
    spec = changed(
        daemon,
        full_spec(),
        *("--image", "nginx:2", "--force", "--env-add", "A=9", "--env-rm", "B", "--args", 'q "r s"'),
        *("--label-rm", "x", "--label-add", "n=m", "--host-rm", "a", "--host-add", "c:5.6.7.8"),
        *("--publish-rm", "80", "--publish-add", "8081:80", "--mount-rm", "/v"),
        *("--constraint-rm", "node.role==manager", "--constraint-add", "a==b"),
    )

    container = spec["TaskTemplate"]["ContainerSpec"]
    assert container["Image"] == "nginx:2"
    assert container["Env"] == ["A=9"]
    assert container["Args"] == ["q", "r s"]
    assert container["Hosts"] == ["1.2.3.4 b", "5.6.7.8 c"]
    assert "Mounts" not in container
    assert spec["Labels"] == {"n": "m"}
    assert spec["TaskTemplate"]["ForceUpdate"] == 1
    assert spec["TaskTemplate"]["Placement"] == {"Constraints": ["a==b"]}
    assert spec["EndpointSpec"]["Ports"] == [
        {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8081, "PublishMode": "ingress"}
    ]


@pytest.mark.parametrize(("flag", "field"), [("--args", "Args"), ("--entrypoint", "Command")])
def test_a_command_is_split_as_in_a_compose_file(daemon: FakeDaemon, flag: str, field: str) -> None:
    spec = changed(daemon, full_spec(), flag, r'sh -c "echo \$HOME"')

    assert spec["TaskTemplate"]["ContainerSpec"][field] == ["sh", "-c", "echo $HOME"]


def test_a_constraint_is_removed_regardless_of_whitespace(daemon: FakeDaemon) -> None:
    spec = changed(daemon, full_spec(), "--constraint-rm", "node.role == manager")

    assert "Constraints" not in spec["TaskTemplate"].get("Placement", {})


@pytest.mark.parametrize(
    ("flag", "there", "missing"),
    [
        ("--env-rm", "A", "A=1"),
        ("--mount-rm", "/v", "v"),
        ("--constraint-rm", "node.role==manager", "node.role==worker"),
        ("--label-rm", "x", "z"),
        ("--host-rm", "a", "1.2.3.4"),
    ],
)
def test_removing_a_value_that_is_not_set_is_reported(
    daemon: FakeDaemon, flag: str, there: str, missing: str
) -> None:
    daemon.services["x"] = pb.Service(id="x", spec=full_spec(), version=pb.Version(index=1))

    result = daemon.run("service", "update", "-d", flag, there, flag, missing, "x")

    assert result.exit_code == 0
    assert result.stderr == f"{flag} {missing}: the service has none, so nothing is removed\n"


def test_adding_a_dropped_capability_only_cancels_the_drop(daemon: FakeDaemon) -> None:
    container = changed(daemon, full_spec(), "--cap-add", "SYS_TIME", "--cap-drop", "NET_ADMIN")[
        "TaskTemplate"
    ]["ContainerSpec"]

    assert "CapabilityAdd" not in container
    assert "CapabilityDrop" not in container


def test_boolean_flags_can_be_turned_off(daemon: FakeDaemon) -> None:
    spec = full_spec()
    spec.task_template.container_spec.tty = True
    spec.task_template.container_spec.init = True

    container = changed(daemon, spec, "--tty=false", "--init=false", "--no-healthcheck")["TaskTemplate"][
        "ContainerSpec"
    ]

    assert "TTY" not in container
    assert container["Init"] is False
    assert container["Healthcheck"] == {"Test": ["NONE"]}


def test_the_images_health_check_can_be_turned_on_again(daemon: FakeDaemon) -> None:
    spec = full_spec()
    spec.task_template.container_spec.healthcheck.CopyFrom(pb.HealthConfig(test=["NONE"]))

    container = changed(daemon, spec, "--no-healthcheck=false")["TaskTemplate"]["ContainerSpec"]

    assert container["Healthcheck"] == {}


@pytest.mark.parametrize("other", ["--force", "--args=sleep 9"])
def test_the_rollback_flag_cannot_be_combined_with_other_flags(daemon: FakeDaemon, other: str) -> None:
    daemon.services["x"] = service()

    refused = daemon.run("service", "update", "--rollback", other, "web")
    done = daemon.run("service", "update", "-d", "--rollback", "web")

    assert refused.exit_code == 1
    assert "other flags may not be combined with --rollback" in refused.stderr
    assert done.stdout == "web\n"
    assert daemon.asked(pb.UpdateServiceRequest)[0].rollback == "previous"


def test_privilege_and_device_flags_work_as_in_docker_run(daemon: FakeDaemon, tmp_path: Path) -> None:
    profile = tmp_path / "profile.json"
    profile.write_text('{"defaultAction": "SCMP_ACT_ALLOW"}')

    spec = sent(
        daemon,
        *("--privileged", "--device", "/dev/fuse", "--device", "/dev/sda:/dev/disk:r"),
        *("--gpus", '"device=0,1",driver=nvidia', "--limit-memory", "1g", "--memory-swap", "64m"),
        *("--memory-swappiness", "10", "--security-opt", "no-new-privileges"),
        *("--security-opt", f"seccomp={profile}", "--security-opt", "apparmor=unconfined"),
        *("--security-opt", "label=user:u", "--security-opt", "label:role:r", "nginx:1"),
    )

    task = spec["TaskTemplate"]
    assert task["ContainerSpec"]["Privileges"] == {
        "NoNewPrivileges": True,
        "Privileged": True,
        "Devices": [
            {"PathOnHost": "/dev/fuse", "PathInContainer": "/dev/fuse", "CgroupPermissions": "rwm"},
            {"PathOnHost": "/dev/sda", "PathInContainer": "/dev/disk", "CgroupPermissions": "r"},
        ],
        "DeviceRequests": [{"Driver": "nvidia", "DeviceIDs": ["0", "1"], "Capabilities": ["gpu"]}],
        "Seccomp": {
            "Mode": "custom",
            "Profile": base64.b64encode(b'{"defaultAction":"SCMP_ACT_ALLOW"}').decode(),
        },
        "AppArmor": {"Mode": "disabled"},
        "SELinuxContext": {"Disable": False, "User": "u", "Role": "r", "Type": "", "Level": ""},
    }
    assert (task["Resources"]["SwapBytes"], task["Resources"]["MemorySwappiness"]) == (64 << 20, 10)


def test_an_update_limits_swap(daemon: FakeDaemon) -> None:
    limits = ("--limit-memory", "1g", "--memory-swap", "64m", "--memory-swappiness", "10")

    left = changed(daemon, service().spec, *limits)

    resources = left["TaskTemplate"]["Resources"]
    assert (resources["SwapBytes"], resources["MemorySwappiness"]) == (64 << 20, 10)


def test_an_update_removes_privileges_and_devices(daemon: FakeDaemon) -> None:
    spec = service().spec
    privileges = spec.task_template.container_spec.privileges
    privileges.privileged = privileges.no_new_privileges = True
    privileges.seccomp.mode = "unconfined"
    privileges.device_requests.add(count=-1)
    for path in ("/dev/fuse", "/dev/kvm"):
        privileges.devices.add(path_on_host=path, path_in_container=path, cgroup_permissions="r")

    left = changed(
        daemon,
        spec,
        *("--privileged=false", "--gpus", "none", "--device-rm", "/dev/fuse", "--device-add", "/dev/kvm:rw"),
        *("--security-opt", "seccomp=builtin"),
    )

    assert left["TaskTemplate"]["ContainerSpec"]["Privileges"] == {
        "NoNewPrivileges": True,
        "Seccomp": {"Mode": "default"},
        "Devices": [{"PathOnHost": "/dev/kvm", "PathInContainer": "/dev/kvm", "CgroupPermissions": "rw"}],
    }


@pytest.mark.parametrize(
    ("flag", "value", "text"),
    [
        ("--device", "fuse", 'invalid argument "fuse" for "--device" flag: bad format for path: fuse'),
        ("--gpus", "some", 'invalid count (some): value must be either "all" or an integer'),
        ("--gpus", "1,count=2", "gpu request key 'count' can be specified only once"),
        ("--security-opt", "systempaths=none", 'invalid --security-opt: "systempaths=none"'),
        ("--security-opt", "seccomp=/no/such", "opening seccomp profile (/no/such) failed: No such file"),
    ],
)
def test_invalid_values_of_privilege_flags_are_refused(
    daemon: FakeDaemon, flag: str, value: str, text: str
) -> None:
    result = daemon.run("service", "create", flag, value, "nginx")

    assert result.exit_code != 0
    assert text in result.output


def test_an_update_applies_max_concurrent_and_health_start_interval(daemon: FakeDaemon) -> None:
    spec = service().spec
    spec.mode.replicated_job.total_completions = 5

    left = changed(daemon, spec, "--max-concurrent", "2", "--health-start-interval", "1s")

    assert left["Mode"]["ReplicatedJob"]["MaxConcurrent"] == 2
    assert left["TaskTemplate"]["ContainerSpec"]["Healthcheck"]["StartInterval"] == 1_000_000_000


def test_a_new_image_clears_the_platforms_of_the_old_one(daemon: FakeDaemon) -> None:
    spec = service().spec
    spec.task_template.placement.platforms.add(os="linux", architecture="arm64")

    left = changed(daemon, spec, "--image", "nginx:2")

    assert left["TaskTemplate"]["Placement"] == {}


def test_autoscale_can_be_set_with_bounds_and_removed(daemon: FakeDaemon) -> None:
    created = daemon.run("service", "create", "-d", "--autoscale", "min=2,max=10,cpu=70", "nginx")
    mode = daemon.services[SERVICE_ID].spec.mode.replicated
    assert created.exit_code == 0
    assert (mode.replicas, mode.autoscale) == (2, pb.Autoscale(min=2, max=10, cpu_percent=70))

    daemon.run("service", "update", "-d", "--autoscale", "off", SERVICE_ID)

    mode = daemon.services[SERVICE_ID].spec.mode.replicated
    assert (mode.replicas, mode.HasField("autoscale")) == (2, False)


def test_autoscale_accepts_an_interval_and_a_window(daemon: FakeDaemon) -> None:
    bounds = "min=2,max=10,cpu=70,interval=5s,window=1m"
    daemon.run("service", "create", "-d", "--autoscale", bounds, "nginx")

    spec = daemon.services[SERVICE_ID].spec
    autoscale = spec.mode.replicated.autoscale
    assert (autoscale.interval_ns, autoscale.window_ns) == (5 * 10**9, 60 * 10**9)
    assert " Interval:\t5s\n Window:\t1m0s\n" in pretty_service(pb.Service(spec=spec))


def test_autoscale_needs_all_of_its_fields(daemon: FakeDaemon) -> None:
    refused = daemon.run("service", "create", "-d", "--autoscale", "max=10", "nginx")

    assert "write min=2,max=10,cpu=70 or off" in refused.stderr


def test_volume_pinning_can_be_turned_on_and_off_per_service(daemon: FakeDaemon) -> None:
    spec = sent(daemon, "--pin-volumes", "--sticky-wait", "1m", "nginx:1")
    assert spec["TaskTemplate"]["Placement"] == {"PinVolumes": True, "StickyWait": 60_000_000_000}

    given = daemon.asked(pb.CreateServiceRequest)[-1].spec
    spec = changed(daemon, given, "--pin-volumes=false", "--sticky-wait", "0s")

    assert spec["TaskTemplate"]["Placement"] == {"PinVolumes": False, "StickyWait": 0}


def test_restart_max_delay_and_sticky_volumes_can_be_set_and_unset(daemon: FakeDaemon) -> None:
    spec = sent(daemon, "--restart-max-delay", "5m", "--sticky-volumes", "nginx:1")
    assert spec["TaskTemplate"]["RestartPolicy"]["MaxDelay"] == 300_000_000_000
    assert spec["TaskTemplate"]["Placement"] == {"StickyVolumes": True}

    given = daemon.asked(pb.CreateServiceRequest)[-1].spec
    shown = pretty_service(pb.Service(spec=given))
    assert " Sticky Volumes:   true\nRestartPolicy:\n Delay:\t\t5s\n Max Delay:\t5m0s\n" in shown

    spec = changed(daemon, given, "--restart-max-delay", "0s", "--sticky-volumes=false")
    assert "MaxDelay" not in spec["TaskTemplate"]["RestartPolicy"]
    assert spec["TaskTemplate"]["Placement"] == {}


@pytest.mark.parametrize(
    ("long", "short"),
    [
        ("published=8000-8002,target=80-82", "8000-8002:80-82"),
        ("published=8000-8002,target=80", "8000-8002:80"),
        ("target=80-82", "80-82"),
    ],
)
def test_the_long_form_of_publish_accepts_port_ranges_like_the_short_form(long: str, short: str) -> None:
    expected = parse_port(f"{short}/udp")
    for port in expected:
        port.publish_mode = pb.PUBLISH_MODE_HOST

    assert parse_port(f"{long},protocol=udp,mode=host") == expected
    with pytest.raises(ValueError, match="2 published ports for 3 target ports"):
        parse_port("published=8000-8001,target=80-82")


def test_a_ulimit_of_linux_is_accepted_on_a_mac(daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("resource.RLIMIT_RTPRIO", raising=False)

    container = sent(daemon, "--ulimit", "rtprio=99", "nginx")["TaskTemplate"]["ContainerSpec"]

    assert container["Ulimits"] == [{"Name": "rtprio", "Hard": 99, "Soft": 99}]


def test_mounting_a_sibling_folder_does_not_need_the_working_directory_on_the_node(
    daemon: FakeDaemon,
) -> None:
    spec = sent(daemon, "--mount", "type=bind,src=../data,dst=/data", "nginx")

    assert spec["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Source"] == str(Path.cwd().parent / "data")


@pytest.mark.parametrize("command", ["create -d {flags} nginx", "update -d {flags} web"])
@pytest.mark.parametrize("driver", ["", "--log-driver local"])
def test_log_options_without_a_driver_get_a_warning(daemon: FakeDaemon, command: str, driver: str) -> None:
    daemon.services[SERVICE_ID] = service()

    result = daemon.run("service", *command.format(flags=f"{driver} --log-opt max-size=9m").split())

    assert result.exit_code == 0
    assert ("--log-opt is ignored without --log-driver" in result.stderr) is (not driver)


@pytest.mark.parametrize("flag", ["-u=", "-tu=", "--user="])
def test_a_flag_with_an_empty_value_leaves_the_next_word_alone(daemon: FakeDaemon, flag: str) -> None:
    container = sent(daemon, flag, "--replicas", "0", "nginx")["TaskTemplate"]["ContainerSpec"]

    assert (container["Image"], container.get("User")) == ("nginx:latest", None)


def test_a_ulimit_is_removed_with_its_value_and_a_secret_or_config_by_its_id(daemon: FakeDaemon) -> None:
    spec = service().spec
    container = spec.task_template.container_spec
    container.ulimits.add(name="nofile", soft=1024, hard=1024)
    container.secrets.add(secret_id="id1", secret_name="key")
    container.configs.add(config_id="id2", config_name="settings")

    updated = changed(daemon, spec, "--ulimit-rm", "nofile=1024", "--secret-rm", "id1", "--config-rm", "id2")

    assert not {"Ulimits", "Secrets", "Configs"} & updated["TaskTemplate"]["ContainerSpec"].keys()


def test_the_swap_limit_ends_with_the_memory_limit(daemon: FakeDaemon) -> None:
    spec = service().spec
    spec.task_template.resources.limits.memory_bytes = 64 << 20
    spec.task_template.resources.swap_bytes = 32 << 20

    assert "SwapBytes" in changed(daemon, spec, "--limit-memory", "1g")["TaskTemplate"]["Resources"]
    assert "SwapBytes" not in changed(daemon, spec, "--limit-memory", "0")["TaskTemplate"]["Resources"]
