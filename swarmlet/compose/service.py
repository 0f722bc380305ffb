"""Converts one service of a project to Docker's API: the JSON that Docker's client would send."""

import re
from collections.abc import Mapping
from typing import Any

from swarmlet.compose import IMAGE_LABEL, schema
from swarmlet.compose.project import Project
from swarmlet.registry.reference import with_tag
from swarmlet.rules.services.privileges import capabilities

DEFAULT_NETWORK = "default"
PREDEFINED_NETWORKS = ("bridge", "default", "host", "none")
"""Networks that every node has; tasks have no DNS names there."""

_MOUNT_OPTIONS = {"volume": "volume", "bind": "bind", "npipe": "bind", "tmpfs": "tmpfs", "cluster": "cluster"}
"""The key with options that a type of mount may have."""
_RESTART = re.compile(r"(no|always|unless-stopped|on-failure)(?::(\d{1,9}))?")
DEFAULT_FILE = {"UID": "0", "GID": "0", "Mode": 0o444}
_JOB_MODES = ("replicated-job", "global-job")
_MODES_BY_KEY = {
    "autoscale": ("replicated",),
    "max_concurrent": ("replicated-job",),
    **dict.fromkeys(schema.SCHEDULE.fields, _JOB_MODES),
}


RESTARTED_ANYWAY = (
    "a swarm replaces tasks that end, whatever `restart: no` says: "
    "write `none` or `on-failure` as the condition in deploy.restart_policy"
)


def ends_by_itself(service: Mapping[str, Any]) -> bool:
    """Whether the service's tasks may complete. Without a restart policy in the file, it runs once."""
    deploy = service.get("deploy", {})
    if deploy.get("mode", "").endswith("-job"):
        return True
    if "restart_policy" in deploy:
        return deploy["restart_policy"].get("condition") in ("none", "on-failure")
    return service.get("restart", "no").partition(":")[0] in ("no", "on-failure")


class ServiceConverter:
    """Converts one service. Every method returns a part of its JSON; None leaves it out."""

    def __init__(self, project: Project, name: str, *, must_complete: bool = False) -> None:
        """Prepares to convert the service. `must_complete`: whether others wait for its completion."""
        self._project = project
        self._name = name
        self._must_complete = must_complete
        self._service: Mapping[str, Any] = project.section("services")[name]
        self._deploy: Mapping[str, Any] = self._service.get("deploy", {})
        self._extension: Mapping[str, Any] = self._service.get(schema.EXTENSION, {})
        self._extras = schema.EXTRAS.to_api(self._extension)

    def spec(self) -> dict[str, Any]:
        """Returns the service's spec in Docker's JSON.

        Contradictions and undefined references are added to the project's findings.
        """
        labels = self._project.labels(self._deploy.get("labels"))
        deploy = schema.DEPLOY.to_api(self._deploy)
        return {
            "Name": f"{self._project.stack}_{self._name}",
            "Labels": {**labels, IMAGE_LABEL: self._service.get("image", "")},
            "TaskTemplate": {
                "ContainerSpec": self._container(),
                "Resources": deploy.get("Resources", {}),
                "RestartPolicy": self._restart_policy(deploy.get("RestartPolicy")),
                "Placement": {
                    **deploy.get("Placement", {}),
                    **{
                        key: self._extras.get(key)
                        for key in ("PinVolumes", "SingleWriter", "StickyVolumes", "StickyWait")
                    },
                },
                "LogDriver": schema.LOGGING.to_api(self._service.get("logging", {})) or None,
                "Networks": self._networks(),
            },
            "Mode": self._mode(),
            "Backup": self._extras.get("Backup"),
            "FollowImage": self._extras.get("FollowImage"),
            "NoPortCheck": self._extras.get("NoPortCheck"),
            "UpdateConfig": deploy.get("UpdateConfig"),
            "RollbackConfig": deploy.get("RollbackConfig"),
            "EndpointSpec": {
                "Mode": self._deploy.get("endpoint_mode"),
                "Ports": self._ports(),
                "Routes": self._routes(),
            },
            "Canary": _non_empty_or_none(
                Tasks=self._extras.get("CanaryTasks"), Wait=self._extras.get("CanaryWait")
            ),
            "DisruptionBudget": self._disruption_budget(),
            "PreStart": _non_empty_or_none(
                Steps=self._pre_start(), Timeout=self._extras.get("PreStartTimeout")
            ),
        }

    def _refuse(self, text: str, *keys: str) -> None:
        """Records an error at the given keys below this service."""
        path = ("services", self._name, *keys)
        self._project.refuse(path, f"service {self._name}: {text}")

    def _disruption_budget(self) -> dict[str, Any] | None:
        limit, group = self._extras.get("MaxUnavailable"), self._extras.get("Group")
        if limit is None and group:
            self._refuse("max_unavailable_group needs max_unavailable", "x-swarmlet", "max_unavailable_group")
        return None if limit is None else {"MaxUnavailable": limit, "Group": group}

    def _container(self) -> dict[str, Any]:
        service = self._service
        added = capabilities(service.get("cap_add", ()))
        if {"test", "disable"} <= service.get("healthcheck", {}).keys():
            self._refuse("test and disable can't be set at the same time", "healthcheck")
        return {
            "Image": with_tag(service.get("image", "")),
            "Labels": self._project.labels(service.get("labels")),
            **schema.SERVICE.to_api(service),
            "Privileges": {"CredentialSpec": self._credential_spec()},
            "Mounts": self._mounts(),
            "DNSConfig": schema.DNS.to_api(service) or None,
            "Secrets": self._files("secrets"),
            "Configs": [*self._files("configs"), *self._runtime_configs()],
            "CapabilityAdd": sorted(added),
            "CapabilityDrop": sorted(capabilities(service.get("cap_drop", ())) - added),
        }

    def _mode(self) -> dict[str, Any]:
        mode = self._deploy.get("mode", "replicated")
        replicas = self._deploy.get("replicas")
        for key, modes in _MODES_BY_KEY.items():
            if key in self._extension and mode not in modes:
                self._refuse(f"{key} can only be used with {' or '.join(modes)} mode", schema.EXTENSION, key)
        if mode.startswith("global"):
            if replicas is not None:
                self._refuse(
                    "replicas can only be used with replicated or replicated-job mode", "deploy", "replicas"
                )
            return {"Global": {}} if mode == "global" else {"GlobalJob": {"Schedule": self._cron_schedule()}}
        if mode == "replicated":
            autoscale = self._extras.get("Autoscale")
            if autoscale and replicas is None:
                replicas = autoscale["Min"]
            return {"Replicated": {"Replicas": replicas, "Autoscale": autoscale}}
        concurrent = self._extras.get("MaxConcurrent", replicas)
        job = {"MaxConcurrent": concurrent, "TotalCompletions": replicas, "Schedule": self._cron_schedule()}
        return {"ReplicatedJob": job}

    def _routes(self) -> list[dict[str, Any]] | None:
        """Returns the routes, with their secrets and login services named as in the swarm."""
        routes: list[dict[str, Any]] | None = self._extras.get("Routes")
        for options in (route.get("Options", {}) for route in routes or ()):
            if (secret := options.get("BasicAuth")) in self._project.section("secrets"):
                options["BasicAuth"] = self._project.name_of("secrets", secret)
            elif secret:
                self._refuse(f'undefined secret "{secret}"', schema.EXTENSION, "routes")
            auth = options.get("ForwardAuth", {})
            if auth.get("Service") in self._project.section("services"):
                auth["Service"] = f"{self._project.stack}_{auth['Service']}"
        return routes

    def _pre_start(self) -> list[dict[str, Any]]:
        if "pre_start" in self._service and "pre_start" in self._extension:
            self._refuse(f"pre_start is also below {schema.EXTENSION}: keep one of them", "pre_start")
        is_own = "pre_start" in self._service
        steps = (self._service if is_own else self._extension).get("pre_start", [])
        if any(step.get("per_replica") for step in steps):
            keys = ("pre_start",) if is_own else (schema.EXTENSION, "pre_start")
            self._refuse("pre_start runs once per rollout: per_replica is not supported", *keys)
        api_steps: list[dict[str, Any]] = schema.SERVICE.fields["pre_start"].to_api(steps)
        for step in api_steps:
            if step.get("Image"):
                step["Image"] = with_tag(step["Image"])
            if step.get("Command") == []:
                step["Command"] = [""]
        return api_steps

    def _cron_schedule(self) -> dict[str, Any] | None:
        if not self._extension.get("cron"):
            for key in schema.SCHEDULE.fields:
                if key in self._extension:
                    self._refuse(f"{key} can only be used with cron", schema.EXTENSION, key)
            return None
        return schema.SCHEDULE.to_api(self._extension)

    def _ports(self) -> list[dict[str, Any]]:
        ports = self._service.get("ports", ())
        by_number = sorted(ports, key=lambda port: int(port.get("published", 0)))
        return [schema.PORT.to_api(port) for port in by_number]

    def _networks(self) -> list[dict[str, Any]]:
        declared = self._project.section("networks")
        attachments = []
        for name, settings in (self._service.get("networks") or {DEFAULT_NETWORK: None}).items():
            if name not in declared and name != DEFAULT_NETWORK:
                self._refuse(f'undefined network "{name}"', "networks", name)
            target = self._project.name_of("networks", name)
            aliases = list((settings or {}).get("aliases", ()))
            if target not in PREDEFINED_NETWORKS:
                aliases.append(self._name)
            options = (settings or {}).get("driver_opts")
            attachments.append({"Target": target, "Aliases": aliases, "DriverOpts": options})
        return sorted(attachments, key=lambda attachment: str(attachment["Target"]))

    def _mounts(self) -> list[dict[str, Any]]:
        mounts = []
        for volume in self._service.get("volumes", ()):
            try:
                mounts.append(_mount(volume, self._project))
            except ValueError as error:
                self._refuse(str(error), "volumes")
        return mounts

    def _files(self, kind: str) -> list[dict[str, Any]]:
        """The references to secrets or configs; their ids are known once they exist."""
        word = kind.removesuffix("s")
        declared = self._project.section(kind)
        references_by_key: dict[tuple[str, int], dict[str, Any]] = {}
        for reference in self._service.get(kind, ()):
            source = reference.get("source", "")
            if source not in declared:
                self._refuse(f'undefined {word} "{source}"', kind)
                continue
            name, target = self._project.name_of(kind, source), reference.get("target") or source
            key = (target, reference.get("x-archive-part", 0))
            if key in references_by_key:
                self._refuse(f"duplicate {word} target for {name} not allowed", kind)
            references_by_key[key] = {
                f"{word.capitalize()}Name": name,
                "File": {**DEFAULT_FILE, **schema.FILE_REFERENCE.to_api(reference), "Name": target},
            }
            if variables := reference.get(schema.EXTENSION, {}).get("env"):
                references_by_key[key]["Env"] = variables
        return sorted(references_by_key.values(), key=lambda entry: str(entry[f"{word.capitalize()}Name"]))

    def _credential_spec(self) -> dict[str, Any] | None:
        settings = self._service.get("credential_spec")
        if not settings:
            return None
        if len(settings) > 1:
            both = " and ".join(f'"{key.capitalize()}"' for key in sorted(settings))
            self._refuse(f"invalid credential spec: cannot specify both {both}", "credential_spec")
        if "config" in settings:
            return {"Config": self._project.name_of("configs", settings["config"])}
        return {key.capitalize(): value for key, value in settings.items()}

    def _runtime_configs(self) -> list[dict[str, Any]]:
        """Configs that do not become files in the container."""
        source = self._service.get("credential_spec", {}).get("config")
        if not source:
            return []
        if source not in self._project.section("configs"):
            self._refuse(f'undefined config "{source}"', "credential_spec")
        return [{"ConfigName": self._project.name_of("configs", source), "Runtime": {}}]

    def _restart_policy(self, declared_policy: dict[str, Any] | None) -> dict[str, Any] | None:
        """Returns the given policy, or else the one from `restart`, with `restart_max_delay` added."""
        policy, max_delay = declared_policy or self._container_restart(), self._extras.get("MaxDelay")
        return policy if max_delay is None else {**(policy or {}), "MaxDelay": max_delay}

    def _container_restart(self) -> dict[str, Any] | None:
        """The policy from the older key `restart`."""
        text = self._service.get("restart", "no")
        match = _RESTART.fullmatch(text)
        if match is None or (match[2] and match[1] != "on-failure"):
            hint = "use one of 'no', 'always', 'on-failure', or 'unless-stopped'"
            self._refuse(f"invalid restart policy: {text}; {hint}", "restart")
            return None
        if match[1] == "no" and self._must_complete:
            return {"Condition": "none"}
        if match[1] == "no":
            if "restart" in self._service:
                self._project.warn(("services", self._name, "restart"), RESTARTED_ANYWAY)
            return None
        if match[1] == "on-failure":
            return {"Condition": "on-failure", "MaxAttempts": int(match[2] or 0)}
        return {"Condition": "any"}


def _non_empty_or_none(**values: Any) -> dict[str, Any] | None:
    return {name: value for name, value in values.items() if value} or None


def _mount(volume: Mapping[str, Any], project: Project) -> dict[str, Any]:
    """Converts a `volumes` entry to a mount.

    Raises ValueError for options of another mount type, and for an undeclared volume.
    """
    kind = volume.get("type", "volume")
    source = volume.get("source", "")
    for other in ("bind", "volume", "tmpfs"):
        if other in volume and other != _MOUNT_OPTIONS[kind]:
            raise ValueError(f"{other} options are incompatible with type {kind}")
    if kind == "tmpfs" and source:
        raise ValueError("invalid tmpfs source, source must be empty")
    if kind not in ("tmpfs", "volume") and not source:
        raise ValueError(f"invalid {kind} source, source cannot be empty")
    api_mount = {**schema.MOUNT.to_api(volume), "Type": kind}
    # Volumes without a name have no options.
    options = api_mount.pop("VolumeOptions", {})
    is_group = kind == "cluster" and source.startswith("group:")
    if kind in ("volume", "cluster") and source and not is_group:
        if source not in project.section("volumes"):
            raise ValueError(f'undefined volume "{source}"')
        api_mount["Source"] = project.name_of("volumes", source)
    if kind == "volume" and source:
        api_mount["VolumeOptions"] = {**options, **_volume_options(source, project)}
    return api_mount


def _volume_options(source: str, project: Project) -> dict[str, Any]:
    """The options from the volume's declaration."""
    declared = project.section("volumes")[source]
    if declared.get("external"):
        return {}
    driver = {"Name": declared.get("driver"), "Options": declared.get("driver_opts")}
    return {
        "Labels": project.labels(declared.get("labels")),
        "DriverConfig": driver if any(driver.values()) else None,
    }
