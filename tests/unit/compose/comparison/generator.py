"""Generates a project from a seed: layers that set the same keys, and files in which these layers meet."""

import json
from dataclasses import dataclass, field, replace
from functools import reduce
from random import Random
from typing import Any

from swarmlet.compose.field_types import Pairs
from swarmlet.compose.syntax import FileReferences, Hosts, Ports, Unique
from swarmlet.compose.up.loading.schema import FILE
from tests.unit.compose.comparison import values

_STRUCTURE = {"version", "include", "models", "x-swarmlet"}
"""Sections that the layouts set, or that Compose does not take from all files."""
_NOT_IN_COMPOSE = {"cgroupns_mode", "volume_driver"}
KEYS = [
    steps
    for steps in values.keys_of(FILE)
    if steps[0][0][0] not in _STRUCTURE and not {"extends", *_NOT_IN_COMPOSE} & set(steps[-1][0])
]
"""Seeds take these in turn, so that any `len(KEYS)` seeds in a row vary every key."""
_FREQUENT = [
    steps
    for steps in KEYS
    if steps[-1][0][-1] in ("env_file", "environment", "volumes", "ports", "name", "external")
]
_SPELLINGS = {
    "cpus": ("limits", "cpus"),
    "mem_limit": ("limits", "memory"),
    "mem_reservation": ("reservations", "memory"),
    "pids_limit": ("limits", "pids"),
    "scale": ("deploy", "replicas"),
}
"""Keys of a service, and the end of their other spelling's path."""
_MEETINGS = ("other", "other", "other", "repeated", "empty", "null", "!reset", "!override")
_LEFT_OUT = {
    (("name",), "!reset"),
    (("configs", "key", "environment"), "!reset"),
    (("configs", "key", "file"), "empty"),
    (("secrets", "key", "file"), "empty"),
}
"""Compose takes the name despite the tag, and gives these objects a source that `up` refuses here."""
_SECTIONS = ("networks", "volumes", "secrets", "configs")


@dataclass
class Project:
    files: dict[str, str] = field(default_factory=dict)
    flags: list[str] = field(default_factory=list)
    variables: dict[str, str] = field(default_factory=dict)

    def __str__(self):
        texts = "".join(f"# {name}\n{text.rstrip()}\n" for name, text in self.files.items())
        return f"{texts}# flags {self.flags}, variables {self.variables}"


@dataclass(frozen=True)
class _Tagged:
    tag: str
    value: Any


def generate(seed):
    random = Random(seed)
    keys = [KEYS[seed % len(KEYS)], *random.sample(_FREQUENT, random.randint(0, 1))]
    keys = [*{steps[-1][0]: steps for steps in keys}.values()]
    layers = [{} for _ in range(random.choice((2, 2, 3)))]
    # Not in three: if the second contradicts the other spelling, it wins here, and Compose needs a third.
    if len(layers) == 2:
        keys += [steps for steps in KEYS if steps[-1][0][-2:] == _SPELLINGS.get(keys[0][-1][0][-1])]
    for steps in keys:
        first = _value(random, steps)
        layers[0] = _joined(layers[0], first)
        for number in range(1, len(layers)):
            layers[number] = _joined(layers[number], _later(random, steps, first, number))
    return _Layout(random, dict(steps[-1] for steps in keys)).project(layers)


def _value(random, steps, innermost=...):
    """Returns a file's content that sets the last of the steps, or a short form on the way there."""
    (path, kind), *rest = steps
    if not rest:
        return {path[-1]: values.value_of(random, kind, path) if innermost is ... else innermost}
    if values.short_forms(path) and random.random() < 0.3:
        return {path[-1]: random.choice(values.short_forms(path))}
    return {path[-1]: values.required_keys(random, kind, path) | _value(random, rest, innermost)}


def _later(random, steps, first, number):
    """Returns a later layer that meets the first one at the key, or at a mapping around it."""
    meeting = random.choice(_MEETINGS)
    if meeting == "repeated":
        return first
    if random.random() < 0.35:
        steps = steps[: random.randint(min(2, len(steps)), len(steps))]
    path, kind = steps[-1]
    value = values.value_of(random, kind, path)
    if path == ("services", "web"):
        value = {"image": "other"}
    if (path, meeting) in _LEFT_OUT:
        meeting = "other"
    # Compose resets one entry only of a mapping that it has not turned into a list, as merging does.
    earlier = _at(first, path)
    is_mapping = number == 1 and isinstance(earlier, dict) and None not in earlier.values()
    has_entries = is_mapping or not isinstance(kind, Pairs | Hosts)
    if meeting == "empty":
        value = type(value)()
    elif meeting == "null":
        value = None
    elif meeting == "!reset" and isinstance(value, dict) and has_entries and random.random() < 0.5:
        value = {name: _Tagged(meeting, None) for name in value}
    elif meeting.startswith("!"):
        value = _Tagged(meeting, value)
    return _value(random, steps, value)


def _untagged(value):
    return value.value if isinstance(value, _Tagged) else value


def _at(content, path):
    return reduce(lambda value, key: value.get(key) if isinstance(value, dict) else None, path, content)


def _joined(one, other):
    if not (isinstance(one, dict) and isinstance(other, dict)):
        return other
    return one | {key: _joined(one.get(key), value) for key, value in other.items()}


class _Layout:
    """Puts layers into files: each later one overrides, extends or includes those before it."""

    def __init__(self, random, kinds_by_path):
        self._random = random
        self._paths = kinds_by_path.keys()
        self._has_keyed_entries = any(
            isinstance(kind, Pairs | Unique | Ports | FileReferences) for kind in kinds_by_path.values()
        )
        self._may_include = random.random() < 0.5
        self._project = Project()

    def project(self, layers):
        random, project = self._random, self._project
        if self._may_include:
            layers = [*map(_with_listed_variables, layers)]
        ways = (self._override, self._include if self._may_include else self._override, self._extend)
        documents = [_joined(self._context(), layers[0])]
        for number, layer in enumerate(layers[1:]):
            meet = random.choice(ways)
            documents = meet(documents, layer, f"{random.choice(('', 'sub/'))}{number}")
        names = self._write("compose", documents)
        project.flags += [f"--file={name}" for name in names]
        project.flags += [f"--env-file={name}" for name in self._env_files("") if random.random() < 0.3]
        project.variables = {name: "shell" for name in values.VARIABLES if random.random() < 0.1}
        project.variables["COMPOSE_PROFILES"] = "on"
        for folder in ("", "sub/"):
            for name in (*values.ENV_FILES, "raw.env", ".env"):
                project.files[folder + name] = values.env_file(random, folder + name)
            for name in values.LABEL_FILES:
                # Only Swarmlet lets them refer to the project's variables.
                project.files[folder + name] = values.env_file(random, folder + name, ("L", "M"))
        return project

    def _context(self):
        """Returns what the varied keys refer to, and a service that uses the varied objects."""
        sources = {
            path[0] for path in self._paths if path[2:] in (("environment",), ("content",), ("external",))
        }
        user = {"image": "user:${C:-none}", "networks": ["net", "spare"], "volumes": ["data:/a", "spare:/b"]}
        user |= {"secrets": ["key", "spare"], "configs": ["key", "spare"]}
        content = {"services": {"web": {"image": "web"}, "db": {"image": "db"}, "cache": user}}
        for section in _SECTIONS:
            declared = {"file": "/key"} if section in ("secrets", "configs") else None
            content[section] = {values.NAMES[section]: None if section in sources else declared}
            content[section]["spare"] = declared
        if any("models" in path for path in self._paths):
            content["models"] = {"model": {"model": "a"}}
        return content

    def _override(self, documents, layer, _name):
        return [*documents, layer]

    def _extend(self, documents, layer, name):
        """Makes the last document's service the base of the layer's."""
        *earlier, last = documents
        base, heir = (each.get("services", {}).get("web", {}) for each in (last, layer))
        if not (isinstance(base, dict) and isinstance(heir, dict)):
            return [*documents, layer]
        # Of three entries for one key, Compose takes the second if the third repeats the first.
        is_third = self._has_keyed_entries and (earlier or "extends" in base or "include" in last)
        if is_third and not (self._may_include and "extends" not in base and "include" not in last):
            return [*documents, layer]
        # Compose resets no entry of these lists, if the base is in the same file.
        has_lists = any(
            isinstance(_untagged(base.get(key)), list) for key in ("depends_on", "models", "networks")
        )
        needs_file = has_lists and "!" in _flow(heir)
        if needs_file and "extends" in base:
            return [*documents, layer]
        stem = name.rpartition("/")[2]
        if "extends" in base or (not needs_file and self._random.random() < 0.5):
            services = {f"base{stem}": {"image": "base", **base}, "web": {"extends": f"base{stem}", **heir}}
        else:
            first = self._random.choice(("", "", "services: {base: {user: first}}\n---\n"))
            self._project.files[f"{name}.yaml"] = first + _text({"services": {"base": base}})
            services = {"web": {"extends": {"file": f"{name}.yaml", "service": "base"}, **heir}}
        extended = {**last, "services": {**last.get("services", {}), **services}}
        if is_third:
            extended = {"include": self._write(f"{stem}-extended", [extended])}
        rest = {key: value for key, value in layer.items() if key != "services"}
        return [*earlier, extended, *([rest] if rest else [])]

    def _include(self, documents, layer, name):
        """Includes the documents, and lets the layer change or extend the result; or includes the layer."""
        random = self._random
        has_paths = any("include" in each or '"file": "' in _text(each.get("services")) for each in documents)
        if has_paths:
            name = name.rpartition("/")[2]
        way = random.choice(("later file", "same file", "extends", "included later", "both included"))
        if way == "included later":
            return [*documents, {"include": self._write(f"{name}-later", [layer])}]
        paths = self._write(f"{name}-included", documents)
        entry = {"path": paths}
        if random.random() < 0.5:
            entry["env_file"] = self._env_files(random.choice(("", "sub/")))
        if random.random() < 0.2:
            entry["project_directory"] = "."
        including = {"include": [paths[0] if entry == {"path": paths[:1]} else entry]}
        heir = layer.get("services", {}).get("web")
        if way == "extends" and isinstance(heir, dict):
            return [{**layer, **including, "services": {"heir": {"extends": "web", **heir}}}]
        if way == "both included":
            return [{"include": [*self._write(f"{name}-other", [layer]), *including["include"]]}]
        return [including | layer] if way == "same file" else [including, layer]

    def _env_files(self, folder):
        return [folder + name for name in self._random.sample(values.ENV_FILES, self._random.randint(1, 3))]

    def _write(self, stem, documents):
        """Writes the documents to one file or several, and returns the names."""
        texts = [self._with_anchors(document) for document in documents]
        if self._random.random() < 0.2:
            texts = ["---\n".join(texts)]
        if self._random.random() < 0.05:
            texts.append("# services:\n")
        names = [f"{stem}{number or ''}.yaml" for number in range(len(texts))]
        self._project.files.update(zip(names, texts, strict=True))
        return names

    def _with_anchors(self, document):
        """Returns the document's text. Its service may come from an anchor, which may be defined twice."""
        service = document.get("services", {}).get("web")
        if not isinstance(service, dict) or self._random.random() < 0.85:
            return _text(document)
        earlier = self._random.choice(("", "x-earlier: &web {user: earlier}\n"))
        text = _text({**document, "services": {**document["services"], "web": "ALIAS"}})
        alias = self._random.choice(("*web ", "{<<: *web }"))
        return f"{earlier}x-web: &web {_flow(service)}\n" + text.replace('"ALIAS"', alias)


def _with_listed_variables(layer):
    """Turns an `environment` with a null into a list: only there does Compose use an included `.env`."""
    path = ("services", "web", "environment")
    environment = _at(layer, path)
    mapping = _untagged(environment)
    if not isinstance(mapping, dict) or None not in mapping.values():
        return layer
    entries = [name if value is None else f"{name}={value}" for name, value in mapping.items()]
    entries = replace(environment, value=entries) if isinstance(environment, _Tagged) else entries
    return _joined(layer, {"services": {"web": {"environment": entries}}})


def _text(content):
    return "".join(f"{key}: {_flow(value)}\n" for key, value in (content or {}).items())


def _flow(value):
    if isinstance(value, _Tagged):
        return f"{value.tag} {_flow(value.value)}"
    if isinstance(value, dict):
        return "{" + ", ".join(f'"{key}": {_flow(item)}' for key, item in value.items()) + "}"
    return json.dumps(value)
