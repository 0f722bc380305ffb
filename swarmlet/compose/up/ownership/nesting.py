"""Makes a mounted subfolder the same folder for the services that mount a folder around it.

The subfolder has a volume, and each of those services gets a mount of it. Where that would move a deployed
service, or files that a program has in use, the two stay apart, and a notice says how to join them.
"""

import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple, Protocol

from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.up.kinds import LOCAL, Kind, Mount
from swarmlet.compose.up.loading.reader import Application
from swarmlet.compose.up.names import service_name
from swarmlet.compose.up.swarm.deployed import Deployed
from swarmlet.rules.commands.notices import Notice
from swarmlet.rules.data.project_files import INNER_LABEL

INNER = "x-inner"
"""Marks a mount that takes over what the data folder around it has at that place."""
SECONDARY = "x-secondary"
"""Marks an added mount of a data folder that another service mounts for writing, and so owns."""


class Sources(Protocol):
    """The part of `sources.Sources` that nesting uses."""

    mounts: dict[str, list[Mount]]
    kinds: dict[Path, Kind]
    chosen: dict[Path, Kind]

    def is_local(self, mount: Mount) -> bool: ...

    def relative(self, path: Path) -> str: ...

    def uses(self, path: Path) -> list[tuple[str, Mount]]: ...

    def covered(self, service: str, mount: Mount) -> set[Path]: ...

    def volume_name(self, path: Path) -> str: ...

    def is_single_file(self, path: Path) -> bool: ...


class _Place(NamedTuple):
    """The container path at which a service sees a subfolder through the mount of an outer folder."""

    service: str
    mount: Mount
    """A mount of the path at that place."""
    outer: Path


class Nesting:
    """Shares mounted subfolders with the services that mount a folder around them.

    Outer folders must be classified and shared before the paths in them.
    """

    def __init__(self, sources: Sources, application: Application, deployed: Deployed) -> None:
        self._sources = sources
        self._deployed = deployed
        self._layout = deployed.layout
        self._services = application.all_services
        self._names = {key: service_name(application.origin.name, key) for key in self._services}
        self.notices: dict[str, list[Notice]] = {}
        """By service: the subfolders that it does not share."""

    def earlier_paths(self) -> set[Path]:
        """Returns the subfolders whose volumes a service has had inside one of its present mounts.

        Their data is part of that folder, also once no other service mounts them.
        """
        subfolders = set()
        for service, mounts in self._sources.mounts.items():
            earlier = self._layout.mounts_of(self._names[service])
            for mount in filter(self._sources.is_local, mounts):
                outer = PurePosixPath(mount.get("target", ""))
                for target in (inner for inner in earlier if outer in PurePosixPath(inner).parents):
                    path = Path(mount["source"], PurePosixPath(target).relative_to(outer))
                    volume = earlier[target]
                    is_seen = self._sources.covered(service, mount).isdisjoint({path, *path.parents})
                    is_own = volume == self._sources.volume_name(path) and not self._sources.is_single_file(
                        path
                    )
                    if is_own and is_seen and self._may_have_data(volume, Path(mount["source"])):
                        subfolders.add(path)
        return subfolders

    def _may_have_data(self, volume: str, outer: Path) -> bool:
        """Whether a subfolder's volume may hold data, and so must stay mounted.

        An empty volume gives way to the project's files, but stays in a data folder.
        """
        if (folder := self._deployed.folders.get(volume)) is not None:
            return folder.is_written
        return not (self._sources.relative(outer) in self._deployed.sources and self._layout.is_empty(volume))

    def has_outer_writer(self, path: Path) -> bool:
        """Whether a service may write to the path through a folder around it, which then shares it."""
        writers = (location for location in self._places(path) if not location.mount["read_only"])
        return any(self._outer_kind(location) is Kind.FOLDER for location in writers) or self.is_in_data(path)

    def is_in_data(self, path: Path) -> bool:
        """Whether the path is a subfolder of a data folder that a service writes to, and can be shared."""
        places = self._places_in_data(path)
        # `run --volume` sends what this computer has.
        is_declared = any(not mount.get(LOCAL) for _, mount in self._sources.uses(path))
        is_written = any(not location.mount["read_only"] for location in places)
        return is_declared and is_written and not self._steps_to_join(path, places)

    def share(self, path: Path) -> None:
        """Gives the path, whose kind is decided, its own mount in the outer folders that must share it."""
        kind, direct_uses = self._sources.kinds[path], self._sources.uses(path)
        places = list(self._places(path))
        if kind is Kind.FILES and path in self._sources.chosen:
            for location in (location for location in places if self._outer_kind(location) is not Kind.FILES):
                self._sources.mounts[location.service].append(location.mount)
            return
        if self._sources.is_single_file(path):
            # A mount of its own would keep a program from replacing the file in its folder.
            return
        has_owner = kind is Kind.DATA and any(not mount.get("read_only") for _, mount in direct_uses)
        marks = {SECONDARY: True} if has_owner else {}
        self._share_in_data(path, marks)
        # Nobody has asked for these mounts, whereas a folder that is listed as data is pinned on purpose.
        is_optional = has_owner or not (direct_uses or path in self._sources.chosen)
        for location in places if kind is not Kind.FILES else ():
            between = (
                self._sources.kinds.get(parent) for parent in path.parents if location.outer in parent.parents
            )
            if self._outer_kind(location) is Kind.DATA or (
                Kind.DATA in between and not self._was_mounted(path, location)
            ):
                continue
            if is_optional and (
                remedy := self._how_to_add(path, location, [service for service, _ in direct_uses])
            ):
                self._note_not_shared(path, location, remedy)
            else:
                self._sources.mounts[location.service].append({**location.mount, **marks})

    def _share_in_data(self, path: Path, marks: Mapping[str, Any]) -> None:
        """Mounts the path inside the data folders that contain it, or adds a notice on how to share it.

        A new volume hides what the outer one has at that place, so the node must move that into it.
        """
        sources = self._sources
        places, direct_uses = self._places_in_data(path), sources.uses(path)
        if sources.kinds[path] is Kind.FILES:
            is_declared = any(not mount.get(LOCAL) for _, mount in direct_uses)
            steps = self._steps_to_join(path, places) if is_declared else []
            for location in (location for location in places if steps and not location.mount["read_only"]):
                self._note_not_shared(path, location, _how_to_share(steps))
            return
        if not direct_uses and sources.volume_name(path) not in self._deployed.volumes:
            return
        written = list(self._declared_places(path))
        steps = self._steps_to_join(path, [*places, *written])
        for location in places:
            if steps and not self._was_mounted(path, location):
                self._note_not_shared(path, location, _how_to_share(steps))
            else:
                sources.mounts[location.service].append(self._as_inner(path, location, marks))
        for location in written:
            mounts = sources.mounts[location.service]
            if self._was_mounted(path, location) or not steps:
                mounts[mounts.index(location.mount)] = self._as_inner(path, location, {})
            elif self._writers(path, [location]):
                mounts.remove(location.mount)
                self._note_not_shared(path, location, _how_to_share(steps))

    def _as_inner(self, path: Path, location: _Place, marks: Mapping[str, Any]) -> Mount:
        """Returns the place's mount with `marks` and INNER added.

        A mount that was deployed without that label is unchanged: a new label would replace the tasks.
        """
        name = self._names[location.service]
        is_deployed = name in self._layout.specs and self._was_mounted(path, location)
        is_inner = not is_deployed or self._layout.has_label(name, location.mount["target"], INNER_LABEL)
        return {**location.mount, **marks, INNER: True} if is_inner else location.mount

    def _steps_to_join(self, path: Path, places: Sequence[_Place]) -> list[str]:
        """Returns what the user must do before the data folders of these places can share the path."""
        lacking = [location for location in places if not self._was_mounted(path, location)]
        if not lacking:
            return []
        outer = {self._sources.volume_name(location.outer) for location in lacking}
        unable = sorted({*map(self._layout.unable_node, outer)} - {""})
        steps = [f"run Swarmlet as root on {node}" for node in unable]
        services = [
            *(location.service for location in places),
            *(name for name, _ in self._sources.uses(path)),
        ]
        steps += self._moves(path, services, first=min(outer))
        if writers := self._writers(path, lacking):
            keys = sorted(key for key, name in self._names.items() if name in writers)
            can_stop = all(self._layout.specs[name].mode.HasField("replicated") for name in writers)
            words = f"stop {' '.join(keys)}" if can_stop and len(keys) == len(writers) else "down"
            steps.append(f'run "swarmlet compose {words}"')
        return steps

    def _writers(self, path: Path, places: Sequence[_Place]) -> set[str]:
        """The running services that may write to the path in the volumes of these outer folders."""
        volumes = {
            self._sources.volume_name(p.outer): PurePosixPath(path.relative_to(p.outer)) for p in places
        }
        return {name for location in volumes.items() for name in self._layout.writers_at(*location)}

    def _moves(self, path: Path, services: Sequence[str], first: str) -> list[str]:
        """Returns the steps that bring the volumes of these services to one node, preferably `first`'s."""
        names = {name for key in services for name in self._layout.mounts_of(self._names[key]).values()}
        homes = self._layout.homes({*names, first, self._sources.volume_name(path)})
        node = homes.get(first) or next(iter(Counter(sorted(homes.values())).most_common(1)), ("",))[0]
        return [f'run "swarmlet volume move {name} {node}"' for name in sorted(homes) if homes[name] != node]

    def _how_to_add(self, path: Path, location: _Place, owners: Sequence[str]) -> str:
        """Returns advice if mounting the path could change where the service runs; "" if it is safe."""
        if self._was_mounted(path, location):
            return ""
        service, volume = self._services[location.service], self._sources.volume_name(path)
        target = location.mount["target"]
        cover = f'"tmpfs: [{target}]"'
        if not is_pinned(service):
            return (
                f"The folder is on one node, and {location.service} may run on any. "
                "If it needs the folder, it "
                f"must be neither global nor have pin_volumes: false. If not, give it {cover}"
            )
        moves = self._moves(path, [location.service, *owners], first=volume)
        is_late = self._names[location.service] in self._layout.specs and volume in self._deployed.volumes
        constraints = {
            constraint for key in owners for constraint in _placement_constraints(self._services[key])
        }
        if not (moves or is_late or _placement_constraints(service) - constraints):
            return ""
        text = f"{shown(self._sources.relative(path))}:{target}{':ro' if location.mount['read_only'] else ''}"
        steps = [*moves, f"add {json.dumps(text, ensure_ascii=False)} to the volumes of {location.service}"]
        return (
            f"To share it, {', then '.join(steps)}. That service then runs on the folder's node. If it does "
            f"not need the folder, give it {cover}"
        )

    def _note_not_shared(self, path: Path, location: _Place, remedy: str) -> None:
        """Adds a notice, for each service involved, that the path is not shared at that place."""
        text = (
            f"{shown(self._sources.relative(path))} is NOT shared with {location.service}, which has another "
            f"folder at {location.mount['target']}"
        )
        for service in (location.service, *(name for name, _ in self._sources.uses(path))):
            self.notices.setdefault(service, []).append(Notice(text, remedy))

    def _was_mounted(self, path: Path, location: _Place) -> bool:
        """Whether the last deployment mounted the path's volume at that place."""
        mounts = self._layout.mounts_of(self._names[location.service])
        return mounts.get(location.mount["target"]) == self._sources.volume_name(path)

    def _outer_kind(self, location: _Place) -> Kind:
        return self._sources.kinds[location.outer]

    def _places_in_data(self, path: Path) -> list[_Place]:
        """Returns the places where services see the subfolder through an outer data folder."""
        places = () if self._sources.is_single_file(path) else self._places(path)
        return [location for location in places if self._outer_kind(location) is Kind.DATA]

    def _places(self, path: Path) -> Iterator[_Place]:
        """Yields the places where services see the path through an outer folder, unless a mount hides it."""
        for location, covered in self._all_places(path):
            if covered.isdisjoint({path, *path.parents}):
                yield location

    def _declared_places(self, path: Path) -> Iterator[_Place]:
        """Yields the places in data folders where the Compose file explicitly mounts the path."""
        for location, covered in self._all_places(path):
            for service, mount in self._sources.uses(path):
                is_there = (service, mount.get("target")) == (location.service, location.mount["target"])
                if is_there and self._outer_kind(location) is Kind.DATA and covered.isdisjoint(path.parents):
                    yield location._replace(mount=mount)

    def _all_places(self, path: Path) -> Iterator[tuple[_Place, set[Path]]]:
        """Yields the path's place in each mount of an outer folder, with the paths that other mounts hide."""
        for outer in path.parents:
            for service, mount in self._sources.uses(outer):
                target = str(PurePosixPath(mount.get("target", ""), path.relative_to(outer)))
                inner = {"type": "bind", "source": str(path), "target": target, LOCAL: True}
                inner["read_only"] = bool(mount.get("read_only"))
                yield _Place(service, inner, outer), self._sources.covered(service, mount)


def shown(relative: str) -> str:
    """Returns a path of the project as the Compose file has it."""
    return relative if relative.split("/")[0] in (".", "..", "~") else f"./{relative}"


def is_pinned(service: Mapping[str, Any]) -> bool:
    """Whether the service's tasks follow their volumes."""
    extension = service.get(EXTENSION, {})
    is_global = service.get("deploy", {}).get("mode", "").startswith("global")
    return not is_global and bool(extension.get("pin_volumes", "sticky_volumes" not in extension))


def _placement_constraints(service: Mapping[str, Any]) -> set[str]:
    return set(service.get("deploy", {}).get("placement", {}).get("constraints", ()))


def _how_to_share(steps: Sequence[str]) -> str:
    """Joins the steps into advice on how to share a subfolder."""
    return (
        f'To share it, {", then ".join(steps)}, and "swarmlet compose up". The files of both are then in one '
        "folder; of two with the same name, one ends in .conflict-ID"
    )
