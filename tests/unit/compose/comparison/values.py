"""Random values for every key of a project's schema, in their short and long forms.

Each key has only a few values, so that two files often name the same entry.
"""

from swarmlet.compose import field_types as types
from swarmlet.compose import syntax

ENV_FILES = ("a.env", "b.env", "c.env")
LABEL_FILES = ("a.labels", "b.labels")
VARIABLES = ("A", "B", "C")
NAMES = {"services": "web", "networks": "net", "volumes": "data", "secrets": "key", "configs": "key"}
NAMES |= {"depends_on": "db", "models": "model", "ulimits": "nofile"}
"""The name of the object that is varied in each mapping of named objects."""

_ADDRESSES = ["10.5.0.2", "10.5.0.3"]
_HOOKS = [[{"command": ["a"]}], [{"command": ["b"], "user": "u"}]]
_DEVICE = {"source": "/dev/a", "target": "/dev/x", "permissions": "r"}
_BY_PATH = {
    "additional_contexts": [{"a": "./one"}, {"b": "./two"}, ["a=./two"]],
    "annotations": [{"a": "1"}, {"b": "2"}, ["a=3"]],
    "aux_addresses": [{"a": "10.5.0.8"}, {"a": "10.5.0.9"}, {"b": "10.5.0.7"}],
    "backup.cron": ["0 3 * * *", "0 4 * * *"],
    "blkio_config": [{"weight": 300}, {"device_read_bps": [{"path": "/dev/a", "rate": "1mb"}]}],
    "build.ssh": [["default"], ["a=/one"], {"a": "/two"}],
    "build.no_cache_filter": [["a"], ["b"]],
    "cgroup": ["host", "private"],
    "context": [".", "./one", "../two", "https://example.invalid/a.git"],
    "develop": [{"watch": [{"path": f"/{name}", "action": "rebuild"}]} for name in "ab"],
    "devices.0": ["/dev/a", "/dev/a:/dev/x", "/dev/b:/dev/x:rw", _DEVICE],
    "dns.0": _ADDRESSES,
    "env_file.0": [*ENV_FILES, {"path": "raw.env", "format": "raw"}, {"path": "no.env", "required": False}],
    "expose.0": ["80", 80, "81/udp"],
    "external": [True, True, False, {"name": "outer"}],
    "extra_hosts": [["a:10.5.0.2"], ["a=10.5.0.3", "b=[::2]"], {"a": "10.5.0.2"}, {"b": _ADDRESSES}],
    "gateway": ["10.5.0.1", "10.5.0.254"],
    "gpus.0": [{"count": 1}, {"driver": "a", "device_ids": ["0"]}, {"count": "all", "options": {"a": "b"}}],
    "ip_range": ["10.5.1.0/24", "10.5.2.0/24"],
    "ipv4_address": _ADDRESSES,
    "key.environment": VARIABLES,
    "key.file": ["./one", "two", "/three", "~/four"],
    "label_file.0": LABEL_FILES,
    "links.0": ["db", "db:one", "cache"],
    "models.model": [{"model_var": "A"}, {"endpoint_var": "B"}],
    "network_mode": ["host", "none", "service:db"],
    "platform": ["linux/amd64", "linux/arm64"],
    "platforms.0": ["linux/amd64", "linux/arm64"],
    "ports.0.host_ip": ["127.0.0.1", "0.0.0.0"],
    "ports.0.published": [80, "80", 81],
    "ports.0.target": [80, 81],
    "post_start": _HOOKS,
    "pre_stop": _HOOKS,
    "profiles.0": ["on", "off"],
    "provider": [{"type": "a"}, {"type": "b", "options": {"a": "1"}}],
    "pull_policy": ["always", "never", "if_not_present"],
    "reservations.devices.0": [{"capabilities": ["gpu"]}, {"capabilities": ["gpu"], "count": 1}],
    "routes.0": ["a.example.com:80", "b.example.com:80"],
    "selinux": ["z", "Z"],
    "storage_opt": [{"size": "1G"}, {"size": "2G"}, {"a": "b"}],
    "subnet": ["10.5.0.0/16", "10.6.0.0/16"],
    "test": ["a b", ["CMD", "a"], ["NONE"]],
    "tmpfs.0": ["/run", "/run:size=1m", "/run:size=2m", "/tmp"],
    "volumes.0.image": [{"subpath": "a"}],
    "volumes.0.source": ["data", "spare"],
    "volumes.0.target": ["/data", "/data/", "/other"],
    "volumes.0.type": ["volume", "volume", "bind", "tmpfs"],
    "volumes_from.0": ["db", "db:ro", "cache"],
    "web.restart": ["no", "always", "on-failure:3"],
    "x-swarmlet.data.0": ["/one", "/two"],
    "x-swarmlet.files.0": ["/one", "/two"],
    "x-swarmlet.devices.0": [_DEVICE, {**_DEVICE, "target": "/dev/y"}],
    "x-swarmlet.gpus": [[{"count": 1}], [{"count": 2}]],
    "x-swarmlet.memswap_limit": ["1024", "2048"],
    **dict.fromkeys(("configs.0.source", "secrets.0.source"), ("key", "spare")),
    **dict.fromkeys(("configs.0.target", "secrets.0.target"), ("key", "/key", "/run/secrets/key", "other")),
    **dict.fromkeys(("uid", "gid"), ("1", "2")),
    **dict.fromkeys(("attach", "oom_kill_disable"), (True, False)),
    **dict.fromkeys(("cpu_count", "cpu_percent", "cpu_rt_period", "cpu_rt_runtime", "cpu_shares"), (0, 1, 2)),
    **dict.fromkeys(("gw_priority", "priority"), (0, 1, 2)),
    **dict.fromkeys(("device_cgroup_rules", "external_links", "link_local_ips"), (["one"], ["two"])),
}
"""By the end of a key's path, its values, where those of its type will not do."""
_SHORT_FORMS = {
    "build": [".", "./one"],
    "configs.0": ["key", "spare"],
    "secrets.0": ["key", "spare"],
    "depends_on": [["db"], ["cache"], ["db", "cache"]],
    "web.models": [["model"]],
    "web.gpus": ["all"],
    "ports.0": [80, "80", "80:80", "81:80", "80:80/udp", "127.0.0.1:80:80", "0.0.0.0:80:80", "80-81:80-81"],
    "volumes.0": ["/data", "data:/data", "spare:/data/:ro", "./one:/data", "~/two:/other:z", "/srv:/other"],
    "web.networks": [["net"], ["spare"], ["default", "net"]],
}
_BY_TYPE = {
    syntax.Command: ["a", "b 'c d'", ["e", "f g"]],
    syntax.Ulimit: [1, 2, {"soft": 3, "hard": 4}],
    types.Flag: [True, False],
    types.FileMode: ["0400", "0440"],
    types.Integer: [0, 1, 2],
    types.Decimal: [0, 0.5, 0.25],
    types.Duration: ["0s", "7s", "1m30s"],
    types.Size: [0, "8m", "1g", 8388608],
    types.Processors: [0, "0.5", 2],
}
_SINGLE = ("config", "configs", "devices", "ports", "secrets", "tmpfs", "volumes")
"""Lists that get one entry from each layer. Compose mixes up entries of one file that replace each other."""
_REQUIRED = {
    "discrete_resource_spec": ("kind",),
    "depends_on.db": ("condition",),
    "ports.0": ("target",),
    "volumes.0": ("source", "target"),
}
"""What Compose needs, beyond what the schema does."""


def inner_types(kind, path):
    """Returns the types of the keys directly inside a value, by key. Lists have none."""
    kind = getattr(kind, "record", kind)
    if isinstance(kind, types.Named):
        return {NAMES[path[-1]]: kind.item}
    return dict(kind.fields) if isinstance(kind, types.Record) else {}


def keys_of(kind, path=()):
    """Yields each key that has no keys inside, as the paths and types that lead to it."""
    for key, inner in inner_types(kind, path).items():
        step = ((*path, key), inner)
        yield from [(step, *rest) for rest in keys_of(inner, step[0])] or [(step,)]


def short_forms(path):
    return _look_up(_SHORT_FORMS, path)


def required_keys(random, kind, path):
    """Returns the keys without which a mapping is invalid, with values."""
    names = (*getattr(getattr(kind, "record", kind), "required", ()), *_look_up(_REQUIRED, path))
    return {name: value_of(random, inner_types(kind, path)[name], (*path, name)) for name in names}


def value_of(random, kind, path):
    if values := _look_up(_BY_PATH, path):
        return random.choice(values)
    if short_forms(path) and random.random() < 0.5:
        return random.choice(short_forms(path))
    if isinstance(kind, types.Items):
        count = 1 if path[-1] in _SINGLE else random.randint(1, 2)
        items = [value_of(random, kind.item, (*path, 0)) for _ in range(count)]
        is_text = path[-1] in ("dns", "dns_search", "env_file", "label_file", "tmpfs")
        if is_text and isinstance(items[0], str) and random.random() < 0.3:
            return items[0]
        return [item for number, item in enumerate(items) if item not in items[:number]]
    if isinstance(kind, types.Pairs):
        return _pairs(random, kind, path)
    if inner := inner_types(kind, path):
        # Docker Compose drops what it does not know of an entry.
        names = [name for name in inner if not name.startswith("x-")]
        chosen = random.sample(names, min(len(names), random.randint(1, 2)))
        values = {name: value_of(random, inner[name], (*path, name)) for name in chosen}
        return required_keys(random, kind, path) | values
    if isinstance(kind, types.Word):
        return random.choice(kind.words)
    if path[-1] in ("command", "entrypoint") and not isinstance(kind, types.Text):
        return ["a"] if "x-swarmlet" in path else random.choice(_BY_TYPE[syntax.Command])
    by_type = (values for base, values in _BY_TYPE.items() if isinstance(kind, base))
    return random.choice(next(by_type, ["one", "two", "x${A:-none}"]))


def env_file(random, name, variables=VARIABLES):
    """Returns the text of an env file, whose values may refer to each other and to other files'."""
    lines = []
    for variable in random.choices(variables, k=random.randint(1, 3)):
        value = random.choice([f"={name}", f"={name}", f"={name}+${{{random.choice(variables)}}}", "=", ""])
        lines.append(f"{variable}{value}\n")
    return "".join(lines)


def _pairs(random, kind, path):
    is_mapping_only = isinstance(kind, types.Options) or path[-1] == "driver_opts" or "x-swarmlet" in path
    values = ["one", "two", "", *(() if "x-swarmlet" in path else (None, 1, "x${B:-none}"))]
    pairs = {name: random.choice(values) for name in random.sample(VARIABLES, random.randint(1, 2))}
    if is_mapping_only or random.random() < 0.5:
        return pairs
    return [name if value is None else f"{name}={value}" for name, value in pairs.items()]


def _look_up(table, path):
    """Returns the entry whose key is the longest end of the path."""
    ends = (".".join(map(str, path[start:])) for start in range(len(path)))
    return next((table[end] for end in ends if end in table), ())
