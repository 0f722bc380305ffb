"""Every key that a Compose file may have changes the plan, or is named in a warning or a refusal."""

import json
import re
from copy import deepcopy
from dataclasses import replace
from functools import cache, reduce

import pytest
import yaml

from swarmlet.compose import field_types as types
from swarmlet.compose import routes, schema, syntax
from swarmlet.compose.build import build_arguments
from swarmlet.compose.build_section import with_build
from swarmlet.compose.convert import convert
from swarmlet.compose.limits import read_file
from swarmlet.compose.project import Source, read
from swarmlet.compose.up.loading import schema as project_schema
from swarmlet.compose.up.swarm.deployed import Deployed
from swarmlet.compose.up.translation import translate
from swarmlet.compose.validation import validate
from swarmlet.compose.yaml_loader import ComposeError
from tests.unit.compose.up.temporary_projects import an_application, write

SCHEMAS = {"up": project_schema.FILE, "deploy": schema.FILE, "deploy --build": with_build(schema.FILE)}
WITHOUT_MEANING = {"version", "services.web.expose.0", "services.web.expose"}
"""They have no effect in Docker Compose either."""
REFUSALS = (
    *("cannot be carried out", "is not supported", "conflicting parameters", "are incompatible"),
    *("is for containers of Windows", "only configs can", "secrets have no drivers"),
)
"""Other errors may only mean that a value here is wrong."""
FILES = {
    "a": "A=1",
    "b": "A='2'",
    "users": "ada:{SHA}GpHWL3ymc5liWkNopqtdSjuqYHM=",
    "one.yml": "services: {base: {image: base, user: '${A-one}', env_file: a}, other: {image: other}}",
    "two.yml": "services: {base: {image: two}}",
    "sub/a": "A=3",
    "folder/file": "text",
    "folder/inner/file": "text",
}
BASE = """
    services: {web: {image: web}, db: {image: db}}
    networks: {net: {}}
    volumes: {data: {}}
    secrets: {key: {file: users}, other: {file: a}}
    configs: {key: {file: users}, other: {file: a}}
"""
NAMES = {"services": "web", "networks": "net", "volumes": "data", "secrets": "key", "configs": "key"}
NAMES |= {"depends_on": "db", "models": "model", "ulimits": "nofile"}

VOLUME = "volumes: [{type: volume, source: data, target: /data}]"
ANONYMOUS = "volumes: [{type: volume, target: /data}]"
BIND = "volumes: [{type: bind, source: /srv, target: /data, read_only: true}]"
FOLDER = "volumes: [{type: bind, source: ./folder, target: /srv}]"
ROUTE = "{host: a.test, path: /a, port: 80"
CRON = "deploy: {mode: replicated-job}, x-swarmlet: {cron: '0 3 * * *'}"
BACKUP = VOLUME + ", x-swarmlet: {backup: {cron: '0 3 * * *'"
SERVICE_CONTEXTS = {
    "build": ["build: {context: folder}"],
    "build.secrets": ["build: {context: folder, secrets: [{source: key}]}"],
    "configs": ["configs: [{source: key}]"],
    "credential_spec": ["configs: [{source: key}]"],
    "configs.0.x-writable": ["configs: [{source: key, x-archive-part: 1}]"],
    "cpu_period": ["cpu_quota: 1000", ""],
    "cpu_quota": ["", "cpus: 2"],
    "cpus": ["", "deploy: {resources: {limits: {cpus: 2}}}"],
    "depends_on": ["depends_on: {db: {condition: service_started}}"],
    "depends_on.db.condition": ["depends_on: {db: {condition: service_healthy}}"],
    "deploy.resources.reservations.devices": [
        "deploy: {resources: {reservations: {devices: [{capabilities: [gpu]}]}}}"
    ],
    "deploy.resources.reservations.generic_resources": [
        "deploy: {resources: {reservations: {generic_resources: "
        "[{discrete_resource_spec: {kind: ssd, value: 1}}]}}}"
    ],
    "devices": ["devices: [{source: /dev/null}]"],
    "env_file": ["env_file: [{path: b}]"],
    "env_file.0.required": ["env_file: [{path: missing}]"],
    "extends": ["extends: {service: base, file: one.yml}"],
    "gpus": ["gpus: [{}]"],
    "memswap_limit": ["mem_limit: 6m"],
    "networks": ["networks: {net: {}}"],
    "ports": ["ports: [{target: 80, published: 80}]"],
    "pre_start": ["pre_start: [{command: migrate}]"],
    "restart": ["", "deploy: {restart_policy: {condition: none}}"],
    "secrets": ["secrets: [{source: key}]"],
    "volumes": [VOLUME, FOLDER],
    "volumes.0.bind": [BIND, FOLDER, VOLUME],
    "volumes.0.source": [VOLUME],
    "volumes.0.tmpfs": ["volumes: [{type: tmpfs, target: /data}]", VOLUME],
    "volumes.0.type": [ANONYMOUS],
    "volumes.0.volume": [VOLUME, ANONYMOUS],
    "volumes.0.x-swarmlet": [BIND, FOLDER, VOLUME],
    "x-swarmlet.autoscale": ["x-swarmlet: {autoscale: {min: 1, max: 9, cpu: 50}}, "
                             "deploy: {resources: {reservations: {cpus: 1}}}"],
    "x-swarmlet.backup": [BACKUP + "}}"],
    "x-swarmlet.backup.restore_command": [BACKUP + ", command: dump}}"],
    **{f"x-swarmlet.{key}": [CRON] for key in (*schema.SCHEDULE.fields, "max_concurrent")},
    "x-swarmlet.data": [FOLDER],
    "x-swarmlet.devices": ["x-swarmlet: {devices: [{source: /dev/null}]}"],
    "x-swarmlet.files": [FOLDER],
    "x-swarmlet.gpus": ["x-swarmlet: {gpus: [{}]}"],
    "x-swarmlet.max_unavailable_group": ["x-swarmlet: {max_unavailable: 1}"],
    "x-swarmlet.memswap_limit": ["mem_limit: 6m"],
    "x-swarmlet.pre_start": ["x-swarmlet: {pre_start: [{command: migrate}]}"],
    "x-swarmlet.pre_start_timeout": ["pre_start: [{command: migrate}]"],
    "x-swarmlet.routes": [f"x-swarmlet: {{routes: [{ROUTE}}}]}}"],
    "x-swarmlet.routes.0.forward_auth_headers": [
        f"x-swarmlet: {{routes: [{ROUTE}, forward_auth: 'db:80/check'}}]}}"
    ],
    "x-swarmlet.routes.0.redirect_to": ["x-swarmlet: {routes: [{host: a.test, redirect_to: 'https://b.test'}]}"],
    "x-swarmlet.sticky_wait": ["x-swarmlet: {sticky_volumes: true}"],
    "x-swarmlet.update_canary_wait": ["x-swarmlet: {update_canary: 1}"],
}  # fmt: skip
NETWORK = "services: {web: {networks: [net]}}, networks: {net: "
MOUNTED = f"services: {{web: {{{VOLUME}}}}}, volumes: {{data: "
SECRET = "services: {web: {secrets: [key]}}, secrets: {key: "
CONFIG = "services: {web: {configs: [key]}}, configs: {key: "
OTHER_ORIGINS = ("external: true", "environment: SET")
CONTEXTS = {
    **{f"services.web.{key}": [f"services: {{web: {{{each}}}}}" for each in contexts]
       for key, contexts in SERVICE_CONTEXTS.items()},
    "services.web.depends_on.db.required": [
        "services: {web: {depends_on: {db: {condition: service_healthy}}}, db: {profiles: [other]}}"
    ],
    "include": ["include: [{path: one.yml}]"],
    "networks": [NETWORK + "{}}", NETWORK + "{external: true}}"],
    "networks.net.ipam.driver": [NETWORK + "{driver: macvlan}}", NETWORK + "{external: true}}"],
    "networks.net.x-swarmlet": [NETWORK + "{driver: macvlan}}", NETWORK + "{external: true}}"],
    "networks.net.external": [NETWORK + "{}}"],
    "networks.net.ipam.config": [NETWORK + "{ipam: {config: [{subnet: 10.5.0.0/16}]}}}"],
    "volumes": [MOUNTED + "{}}", MOUNTED + "{external: true}}"],
    "volumes.data.external": [MOUNTED + "{}}"],
    "secrets": [SECRET + "{}}", SECRET + "{external: true}}"],
    "secrets.key.external": [SECRET + "{}}"],
    "secrets.key.file": [SECRET + "{}}", *(f"{SECRET}{{file: , {each}}}}}" for each in OTHER_ORIGINS)],
    "configs": [CONFIG + "{}}", CONFIG + "{external: true}}"],
    "configs.key.external": [CONFIG + "{}}"],
    "configs.key.file": [CONFIG + "{}}", *(f"{CONFIG}{{file: , {each}}}}}" for each in OTHER_ORIGINS)],
    "x-swarmlet": [f"services: {{web: {{{FOLDER}}}}}"],
}  # fmt: skip
"""By the beginning of a key's path, what else the file has. The key is tried with each entry."""
VALUES = {
    "additional_contexts": {"a": "sub"},
    "allow": "10.0.0.0/8",
    "aux_addresses": {"a": "10.5.0.9"},
    "backup.cron": "0 4 * * *",
    "autoscale.interval": "7s",
    "basic_auth": "key",
    "bind.create_host_path": False,
    "bind.recursive": "disabled",
    "build.context": "sub",
    "cap_add": "NET_ADMIN",
    "cap_drop": "NET_ADMIN",
    "constraints": "node.role==worker",
    "credential_spec.config": "key",
    "cron_timezone": "Europe/Berlin",
    "data": "./folder/inner",
    "database": "postgres",
    "devices.0.permissions": "r",
    "devices.0.source": "/dev/zero",
    "dns": "10.0.0.2",
    "enable_ipv4": False,
    "env_file": "b",
    "env_file.0.path": "a",
    "extends.file": "two.yml",
    "extends.service": "other",
    "extra_hosts": "a:10.0.0.2",
    "file": "b",
    "files": "./folder/inner",
    "forward_auth": "db:80/check",
    "gateway": "10.5.0.1",
    "host": "b.test",
    "host_ip": "127.0.0.1",
    "include.0.path": "two.yml",
    "ip_range": "10.5.1.0/24",
    "ipv4_address": "10.5.0.2",
    "isolation": "default",
    "key.environment": "SET",
    "label_file": "a",
    "links": "db:database",
    "max_failure_ratio": 0.5,
    "network_mode": "host",
    "platform": "linux/arm64",
    "project_directory": "sub",
    "pull_policy": "always",
    "redirect_to": "https://c.test",
    "required": False,
    "routes.0.path": "/b",
    "security_opt": "no-new-privileges",
    "source": "other",
    "spread": "node.labels.zone",
    "stop_signal": "SIGINT",
    "subnet": "10.6.0.0/16",
    "target": "/other",
    "template_driver": "golang",
    "timezone": "Europe/Berlin",
    "tmpfs": "/run",
    "volumes.0.source": "",
    "volumes.0.type": "tmpfs",
    "volumes_from": "container:a",
    "web.restart": "always",
    "x-swarmlet.create_host_path": [True, False],
    "x-swarmlet.cron": "0 4 * * *",
    "x-swarmlet.recursive": "disabled",
}
"""By the end of a key's path, a value where any of its type will not do."""
BY_TYPE = {
    syntax.External: [True],
    syntax.Ulimit: [5],
    types.Flag: [True, False],
    types.FileMode: [0o400],
    types.Integer: [3],
    types.Duration: ["7m"],
    types.Size: ["7m"],
    types.Processors: ["0.5"],
    types.Pairs: [{"a": "b"}],
}


def keys_of(kind, path=()):
    """Yields the path and the type of each key that has no keys inside; an ignored one has no type."""
    kind = routes._LONG_FORM if isinstance(kind, routes.Route) else getattr(kind, "record", kind)
    if isinstance(kind, types.Record):
        for key, inner in kind.fields.items():
            yield from keys_of(inner, (*path, key))
        yield from (((*path, key), None) for key in kind.unused if key not in kind.fields)
    elif isinstance(kind, types.Named):
        yield from keys_of(kind.item, (*path, NAMES[path[-1]]))
    elif isinstance(kind, types.Items):
        yield from keys_of(kind.item, (*path, 0))
    else:
        yield path, kind


def values_for(name, kind):
    ends = [end for end in VALUES if f".{name}".removesuffix(".0").endswith(f".{end}")]
    if ends and not (isinstance(kind, types.Integer) and ends == ["target"]):
        value = VALUES[max(ends, key=len)]
        if not isinstance(kind, types.Word) or value in kind.words:
            return value if isinstance(value, list) else [value]
    if isinstance(kind, types.Word):
        return kind.words[::-1]
    return next((values for base, values in BY_TYPE.items() if isinstance(kind, base)), ["text"])


def contexts_of(name):
    beginning = max((each for each in CONTEXTS if f"{name}.".startswith(f"{each}.")), key=len, default=None)
    return CONTEXTS.get(beginning, [""])


def merged(one, other):
    if isinstance(one, list) and isinstance(other, list):
        return [merged(one[0], other[0])]
    if isinstance(one, dict) and isinstance(other, dict):
        both = one | {key: merged(one.get(key), value) for key, value in other.items()}
        return {key: value for key, value in both.items() if value is not None}
    return deepcopy(other)


def nested(path, value):
    return reduce(lambda inner, step: [inner] if step == 0 else {step: inner}, reversed(path), value)


@cache
def file_with(context):
    return merged(yaml.safe_load(BASE), yaml.safe_load(f"{{{context}}}"))


def outcome(command, folder, content):
    """The plan, or None if the file is refused; and what the command says."""
    text, variables = json.dumps(content), {"SET": "value"}
    try:
        if command == "up":
            write(folder, {"compose.yaml": text})
            application = an_application(folder, variables=variables)
            translation = translate(application, Deployed())
            project, stack, said = application.project, translation.stack, translation.ignored
        else:
            sources = [Source("compose.yaml", text)]
            project = read(sources, variables, folder, read_file, with_builds="--build" in command)
            stack, said = convert(project, "shop"), ()
            validate(project, stack)
    except ComposeError as error:
        return None, {str(error)}
    builds = [
        (build_arguments(each, "", ""), each.get("platforms"), each.get("dockerfile_inline"))
        for each in stack.builds.values()
    ]
    return (replace(stack, builds={}), builds), {*project.warnings, *said}


def is_done_or_named(before, after, path):
    (old_plan, old_texts), (plan, texts) = before, after
    new = " ".join(texts - old_texts)
    if plan is None:
        return any(refusal in new for refusal in REFUSALS)
    # A warning may name the whole section, such as `ipam`.
    keys = {path[0]} if len(path) < 3 else set(path[2:]) - {0}
    return plan != old_plan or not keys.isdisjoint(re.findall(r"[\w-]+", new))


@pytest.fixture
def folder(tmp_path):
    write(tmp_path / "shop", FILES)
    return tmp_path / "shop"


@pytest.mark.integration
@pytest.mark.parametrize("command", SCHEMAS)
def test_every_compose_key_changes_the_plan_or_is_reported(command, folder):
    without = cache(lambda context: outcome(command, folder, file_with(context)))
    silent = []
    for path, kind in keys_of(SCHEMAS[command]):
        name = ".".join(map(str, path))
        if name in WITHOUT_MEANING or ("--build" in command and "build" not in path):
            continue
        # The contexts of a key's inner keys have the key itself.
        for context in contexts_of(name.rpartition(".")[0] if kind is None else name):
            # Only `required: false` makes a file valid that was not.
            assert without(context)[0] or path[-1] == "required", (context, without(context)[1])
            files = (merged(file_with(context), nested(path, value)) for value in values_for(name, kind))
            said = set()
            for file in files:
                after = outcome(command, folder, file)
                if is_done_or_named(without(context), after, path):
                    break
                said |= after[1] - without(context)[1]
            else:
                silent.append(f"{name} beside {{{context}}}: {said or 'nothing'}")

    assert not silent, "\n".join(silent)
