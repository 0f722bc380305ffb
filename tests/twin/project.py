"""A project's files, and the steps that edit them. Pure.

Each file has one line that tells who wrote it: "git-N" if it is committed, "local-N" if git does not track
it, "task-N" if a container wrote it, and "image-N" if it is the image's. A step about something that is
missing does nothing, so that the shrinker may leave out any step.
"""

import hashlib
import json
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any

import yaml

type Step = tuple[str, ...]

IGNORED = (".env", "*.local", "*.out")
SUBMODULE = "theme"
"""Each folder of that name is a submodule."""
FILLED = "filled"
"""The image that has files where services mount folders."""
MIGRATION = "migrate"
"""The service that runs to its end."""
_DOCKERFILE = "ARG BASE\nFROM $BASE\nCOPY code.txt /etc/image\n"
_QUICK = {"update_config": {"monitor": "200ms"}, "rollback_config": {"monitor": "200ms"}}


@dataclass
class Service:
    image: str = "1"
    """A tag, or "build"."""
    mounts: dict[str, str] = field(default_factory=dict)
    """By target: the source, which is empty for an anonymous volume, and may end in ":ro"."""
    writes: list[str] = field(default_factory=list)
    """The targets into which the program writes whenever it starts."""
    needs: list[str] = field(default_factory=list)
    version: str = "0"
    keys: dict[str, Any] = field(default_factory=dict)
    """Other keys of the Compose file."""


@dataclass
class Project:
    services: dict[str, Service] = field(default_factory=dict)
    files: dict[str, str] = field(default_factory=dict)
    lists: dict[str, str] = field(default_factory=dict)
    """By a mounted folder or a pattern in it, the list of `x-swarmlet` that has it: "files" or "data"."""
    has_git: bool = True
    has_network: bool = False
    """Few have one: it is not compared, and costs more than all else that a container's start needs."""

    def edit(self, step: Step) -> None:
        match step:
            case ("service", name):
                self.services.setdefault(name, Service())
            case ("without-git",):
                self.has_git = False
            case ("with-network",):
                self.has_network = True
            case ("list", kind, entry):
                self.lists[entry] = kind
            case ("write", path, content):
                self.files[path] = f"T_FILE={content}\n"
            case ("remove", path):
                self.files.pop(path, None)
            case ("move", old, new):
                self.files = {new if path == old else path: text for path, text in self.files.items()}
            case (verb, name, *words):
                if name in self.services:
                    self._edit_service(name, (verb, *words))

    def _edit_service(self, name: str, step: Step) -> None:
        service = self.services[name]
        match step:
            case ("image", tag):
                service.image = tag
            case ("version", version):
                service.version = version
            case ("mount", target, source):
                service.mounts[target] = source
            case ("writes", target):
                service.writes.append(target)
            case ("needs", other):
                service.needs.append(other)
            case ("key", key, value):
                service.keys[key] = json.loads(value)
            case ("drop",):
                del self.services[name]
            case ("rename", new):
                self.services[new] = self.services.pop(name)
                for each in self.services.values():
                    each.needs = [new if need == name else need for need in each.needs]
            case _:
                raise ValueError(f"no such step: {step}")

    def dependencies(self) -> set[tuple[str, str]]:
        """Pairs of a service and one that it needs."""
        pairs = ((name, need) for name, service in self.services.items() for need in service.needs)
        return {(name, need) for name, need in pairs if need in self.services}

    def listed(self, kind: str) -> set[str]:
        """The entries of that list whose folder a service mounts."""
        sources = {text.partition(":")[0] for each in self.services.values() for text in each.mounts.values()}
        entries = (entry for entry, each in self.lists.items() if each == kind)
        return {entry for entry in entries if f"./{entry.partition('/*')[0]}" in sources}

    def mirrored(self) -> set[str]:
        """Without git, the files that no service can write to."""
        sources = (text for each in self.services.values() for text in each.mounts.values())
        writable = [text for text in sources if text.startswith(".") and not text.endswith(":ro")]
        files = () if self.has_git else self.files
        return {path for path in files if not any(map(PurePosixPath(path).is_relative_to, writable))}

    def render(self, play: str, image: str, host_folder: str) -> dict[str, str]:
        """All files of the checkout.

        The name of the `play` keeps it apart from others on the same hosts, also in its mounts' targets:
        Swarmlet would take a project with the same services and targets for this one, renamed.
        """
        volumes: dict[str, Any] = {}
        services = {}
        for name, service in self.services.items():
            mounts = []
            for target, text in service.mounts.items():
                source, colon, mode = text.partition(":")
                if source.startswith("/"):
                    source = f"{host_folder}/{play}{source}"
                elif source == "external":
                    volumes[source] = {"external": True, "name": f"{play}-external"}
                elif source.isalnum():
                    volumes[source] = {}
                mounts.append(f"{source and f'{source}:'}/{play}/{target}{colon}{mode}")
            services[name] = {**self._render_service(name, play, image), "volumes": mounts}
        document = {"services": services, "volumes": volumes}
        for kind in ("files", "data"):
            if entries := self.listed(kind):
                document.setdefault("x-swarmlet", {})[kind] = [f"./{entry}" for entry in sorted(entries)]
        text = yaml.dump(document, Dumper=yaml.CSafeDumper)
        files = {
            "compose.yaml": f"# git-{hashlib.sha256(text.encode()).hexdigest()[:6]}\n{text}",
            ".gitignore": "\n".join(["# git-0", *IGNORED, ""]),
        }
        if any(service.image == "build" for service in self.services.values()):
            files["image/Dockerfile"] = f"# git-0\n{_DOCKERFILE}"
            files["image/code.txt"] = "git-0\n"
        files |= self.files
        if self.has_git:
            return files
        return {
            path: text.replace("git-", "local-", 1) for path, text in files.items() if path != ".gitignore"
        }

    def _render_service(self, name: str, play: str, image: str) -> dict[str, Any]:
        service = self.services[name]
        build = {"context": "image", "args": {"BASE": f"{image}:1"}}
        writes = [target for target in service.writes if target in service.mounts]
        needs = sorted(need for each, need in self.dependencies() if each == name)
        tag = play if service.image == FILLED else service.image
        return {
            **({"build": build} if service.image == "build" else {"image": f"{image}:{tag}"}),
            "command": ["twin", "migrate" if name == MIGRATION else "serve", name, *writes],
            "working_dir": f"/{play}",
            "environment": {"T_VERSION": service.version, "T_DOTENV": "${T_FILE:-none}"},
            "labels": {"twin.play": play, "twin.service": name},
            "depends_on": {need: {"condition": self._condition(need)} for need in needs},
            "deploy": json.loads(json.dumps(_QUICK)),
            **({} if self.has_network else {"network_mode": "none"}),
            **service.keys,
        }

    def _condition(self, need: str) -> str:
        if need == MIGRATION:
            return "service_completed_successfully"
        return "service_healthy" if "healthcheck" in self.services[need].keys else "service_started"
