"""Every setting that a flag of `service create` makes can be written in a file, and exports write it."""

import shlex
from copy import deepcopy

import pytest
from google.protobuf.message import Message

from swarmlet.api import pb
from swarmlet.api.defaults import with_defaults
from swarmlet.cli.commands.service.change import create
from swarmlet.cli.commands.service.spec import build_spec
from swarmlet.compose.export import describe
from swarmlet.control.validation.service_spec import fill_defaults
from tests.unit.compose.compose_files import a_stack
from tests.unit.compose.up.temporary_projects import translated

NO_SETTINGS = {"--detach", "--quiet", "--wait-timeout", "--no-resolve-image", "--with-registry-auth"}
"""The commands that deploy files have flags for the same."""
OTHER_FLAGS = {"--help", "--name", "--env-file", "--credential-spec"}
"""The name is the service's key, `env_file` gives variables, and a credential spec is refused."""
OWN_VOLUME = "source=shop_data,target=/data,volume-label=com.docker.stack.namespace=shop"
BACKUP = f"--mount {OWN_VOLUME} --backup-cron '0 3 * * *'"
BIND = "--mount type=bind,source=/srv,target=/srv,ro,bind-propagation=rprivate,bind-create-src"
CRON = (
    "--cron '0 3 * * *' --cron-concurrency replace --cron-missed run --cron-timeout 1h "
    "--cron-timezone Europe/Berlin"
)
SETTINGS = [
    "--autoscale min=1,max=3,cpu=70,interval=5s,window=1m --reserve-cpu 1 --reserve-memory 8m",
    f"{BACKUP} --backup-command dump --backup-restore-command load --backup-timeout 1m",
    f"{BACKUP} --backup-database postgres --backup-timezone Europe/Berlin",
    f"{BACKUP} --backup-stop",
    "--cap-add NET_ADMIN --cap-drop CHOWN",
    "--config source=site,target=/site,uid=1,gid=2,mode=0400",
    "--constraint node.role==worker --placement-pref spread=node.labels.zone --replicas-max-per-node 2",
    "--container-label a=b --label c=d --env E=f --group staff --host db:10.0.0.5 --hostname web",
    "--device /dev/null:/dev/other:r",
    "--dns 10.0.0.2 --dns-option ndots:1 --dns-search example.com",
    "--endpoint-mode dnsrr --no-port-check",
    "--entrypoint 'sh -c' --user nobody --workdir /srv --init --read-only --tty --isolation default",
    "--follow-image 5m --generic-resource ssd=1 --oom-score-adj -5 --sysctl net.core.somaxconn=9",
    "--gpus all",
    "--gpus driver=a,device=b,capabilities=compute,options=c=d",
    "--health-cmd true --health-interval 1s --health-retries 2 --health-timeout 3s",
    "--health-start-interval 4s --health-start-period 5s",
    "--limit-cpu 0.5 --limit-memory 8m --limit-pids 9 --ulimit nofile=1:2",
    "--limit-memory 8m --memory-swap 2m",
    "--limit-memory 8m --memory-swap 0",
    "--limit-memory 8m --memory-swap -1",
    "--log-driver syslog --log-opt tag=web",
    "--max-unavailable 0 --max-unavailable-group all",
    "--max-unavailable 1 --replicas 2",
    "--memory-swappiness 0",
    "--mode global",
    f"--mode global-job {CRON}",
    f"--mode replicated-job {CRON}",
    "--mode replicated-job --replicas 6 --max-concurrent 2",
    f"{BIND},consistency=cached",
    *(f"{BIND},bind-recursive={word}" for word in ("disabled", "writable", "readonly")),
    f"--mount {OWN_VOLUME},volume-nocopy,volume-subpath=a,volume-driver=b,volume-opt=c=d",
    f"--mount {OWN_VOLUME},volume-label=a=b",
    "--mount type=tmpfs,target=/run,tmpfs-size=1m,tmpfs-mode=700",
    "--network name=front,alias=shop,driver-opt=a=b",
    "--no-healthcheck",
    *(f"--{flag}={value}" for flag in ("pin-volumes", "single-writer") for value in ("true", "false")),
    "--pre-start 'migrate --all' --pre-start-timeout 1m",
    "--privileged",
    "--publish published=53,target=54,protocol=udp,mode=host,host_ip=127.0.0.1",
    "--publish published=80,target=81,source=preserve",
    "--restart-condition on-failure --restart-delay 0s --restart-max-attempts 3 --restart-window 1m",
    "--restart-max-delay 1m",
    "--route a.test/a:80,allow=10.0.0.0/8,basic-auth=staff,header=A:b,protocol=https,sticky,strip-path",
    "--route a.test:80,forward-auth=login:80/check,forward-auth-header=User --route b.test,redirect-to=https://a.test",
    "--secret source=key,target=other,uid=1,gid=2,mode=0400,env=KEY",
    "--security-opt no-new-privileges --security-opt seccomp=unconfined --security-opt apparmor=mine",
    "--security-opt label=disable --security-opt systempaths=unconfined",
    " ".join(f"--security-opt label={part}:a" for part in ("user", "role", "type", "level")),
    "--sticky-volumes --sticky-wait 0s",
    "--stop-grace-period 0s --stop-signal SIGINT",
    "--update-canary 1 --update-canary-wait 1m",
    *(
        f"--{kind}-delay 1s --{kind}-failure-action continue --{kind}-max-failure-ratio 0.5 "
        f"--{kind}-monitor 2s --{kind}-order start-first --{kind}-parallelism {number}"
        for kind in ("update", "rollback")
        for number in (0, 2)
    ),
]
CONTAINER = "task_template.container_spec."
WITHOUT_FLAGS = (
    *("name", "networks.", "endpoint_spec.is_router", "mode.replicated.stopped_replicas"),
    *(f"task_template.{each}" for each in ("force_update", "runtime", "has_default_", "placement.platforms")),
    *(f"task_template.resources.{each}" for each in ("limits.generic", "reservations.pids")),
    "task_template.resources.reservations.generic_resources.named",
    *(CONTAINER + each for each in ("image", "args", "pull_auth", "privileges.credential_spec")),
    *(CONTAINER + each for each in ("secrets.secret_id", "configs.config_id", "configs.runtime")),
    *(
        f"{CONTAINER}{kind}.file.{each}"
        for kind in ("secrets", "configs")
        for each in ("archive", "writable")
    ),
    # Only files have these.
    *(CONTAINER + each for each in ("open_stdin", "mounts.tmpfs_options.options")),
    *(f"pre_start.steps.{each}" for each in ("image", "command", "env", "dir", "user", "privileged")),
    "endpoint_spec.ports.name",
    # Both name the path of a file, which an export does not have.
    CONTAINER + "privileges.seccomp.profile",
)
"""The beginnings of the fields of a spec that SETTINGS need not have."""


def settings_of(message, path=""):
    """Yields the fields that are set, each with its value, or with each of its values."""
    for field, value in message.ListFields():
        is_map = field.message_type and field.message_type.GetOptions().map_entry
        for item in value.items() if is_map else value if field.is_repeated else [value]:
            if isinstance(item, Message) and item.DESCRIPTOR.fields:
                yield from settings_of(item, f"{path}{field.name}.")
            else:
                yield path + field.name, str(item)


def fields_of(descriptor, path=""):
    for field in descriptor.fields:
        inner = field.message_type
        if inner and inner.fields and not inner.GetOptions().map_entry:
            yield from fields_of(inner, f"{path}{field.name}.")
        else:
            yield path + field.name


def spec_of(flags):
    given = create.make_context("create", [*shlex.split(flags), "--name", "shop_web", "web"]).params
    return build_spec(given, "web", ())


def in_effect(spec):
    spec = deepcopy(spec)
    fill_defaults(spec)
    return set(settings_of(with_defaults(pb.Service(spec=spec)).spec))


def test_the_test_cases_cover_every_flag_and_spec_field():
    flags = {max(option.opts, key=len) for option in create.params if option.opts[0].startswith("-")}
    given = {word.partition("=")[0] for each in SETTINGS for word in shlex.split(each)}
    reached = {name for each in SETTINGS for name, _ in settings_of(spec_of(each))}
    fields = fields_of(pb.ServiceSpec.DESCRIPTOR)

    assert flags - given - NO_SETTINGS - OTHER_FLAGS == set()
    assert {name for name in fields if not name.startswith(WITHOUT_FLAGS)} - reached == set()


@pytest.mark.integration
@pytest.mark.parametrize("flags", SETTINGS)
def test_an_exported_file_reproduces_the_flag_settings_as_a_stack_and_as_a_project(flags, tmp_path):
    spec = spec_of(flags)
    wanted = in_effect(spec) - in_effect(spec_of(""))
    network = pb.Network(id="front", spec={"name": "front"})

    text = describe("shop", [pb.Service(spec=spec)], [network], [])

    assert wanted
    assert wanted - in_effect(a_stack(text).services["web"]) == set()
    assert wanted - in_effect(translated(tmp_path, text).stack.services["web"]) == set()
