"""Writes a running stack as a Compose file, however it was deployed, so that it can be edited as one.

Settings that a Compose file cannot express are left out. To apply an edited file, use `changed` to find what
differs from the one written here, and change only that: this keeps those settings.
"""

import re
from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

from swarmlet.api import pb
from swarmlet.api.docker_json import to_docker
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.networks import is_node_local
from swarmlet.compose import IMAGE_LABEL, host_settings, schema
from swarmlet.compose.output import dump
from swarmlet.compose.service import DEFAULT_FILE, DEFAULT_NETWORK
from swarmlet.registry.reference import with_tag

_NOT_IN_KEYS = re.compile(r"[^a-zA-Z0-9._-]+")
_MODES = {
    "Replicated": None,
    "Global": "global",
    "ReplicatedJob": "replicated-job",
    "GlobalJob": "global-job",
}


def describe(
    stack: str,
    services: Sequence[pb.Service],
    networks: Sequence[pb.Network],
    configs: Sequence[pb.Config],
) -> str:
    """Returns the Compose file of a deployed stack.

    `networks` and `configs` must include all that the services use; configs with their data.
    """
    exporter = _Exporter(stack, services, networks, configs)
    described = {
        exporter.short(service.spec.name): exporter.service(to_docker(service.spec))
        for service in sorted(services, key=lambda service: service.spec.name)
    }
    return dump(_without_empty({"services": described, **exporter.declarations()}))


def describe_service(stack: str, spec: pb.ServiceSpec) -> dict[str, Any]:
    """Returns the Compose keys of one service, whose spec must refer to networks by name.

    The declarations of its own volumes are added as `volumes.NAME`.
    """
    networks = [
        pb.Network(id=attachment.target, spec=pb.NetworkSpec(name=attachment.target))
        for attachment in spec.task_template.networks
    ]
    exporter = _Exporter(stack, (), networks, ())
    keys = exporter.service(to_docker(spec))
    volumes = exporter.declarations()["volumes"].items()
    return keys | {
        f"volumes.{name}": volume for name, volume in volumes if volume and "external" not in volume
    }


def changed(before: Any, after: Any, current: Any) -> Any:
    """Applies the differences between `before` and `after` to `current`; all are Docker's JSON."""
    if before == after:
        return current
    if isinstance(after, list) and isinstance(before, list) and isinstance(current, list):
        return _with_entries(before, after, current)
    if not (isinstance(after, dict) and isinstance(before, dict) and isinstance(current, dict)):
        return after
    result = dict(current)
    for key in before.keys() | after.keys():
        if key not in after:
            result.pop(key, None)
        elif before.get(key) != after[key]:
            merge = _changed_variables if key == "Env" and isinstance(after[key], list) else changed
            result[key] = merge(before.get(key), after[key], current.get(key))
    return result


def _changed_variables(*lists: list[str] | None) -> list[str]:
    """Like `changed`, for lists of NAME=VALUE, which are compared by name."""
    before, after, current = (
        {entry.partition("=")[0]: entry for entry in variables or ()} for variables in lists
    )
    variables_by_name = changed(before, after, current)
    return [variables_by_name[name] for name in after | current if name in variables_by_name]


def _with_entries(before: list[Any], after: list[Any], current: list[Any]) -> list[Any]:
    """Returns `after`, with each unchanged entry replaced by its full version from `current`."""
    previous_entries, whole = ({repr(item) for item in items} for items in (before, current))
    # Lists of variables or ports are long, and their entries mostly need no search.
    partial = previous_entries - whole
    return [
        _full_entry(item, current) if isinstance(item, dict) and repr(item) in partial else item
        for item in after
    ]


def _full_entry(item: Any, current: Sequence[Any]) -> Any:
    """The entry of `current` that `item` describes, with the settings that a file cannot express."""
    return next((entry for entry in current if _is_subset(item, entry)), item)


def _is_subset(described: Any, whole: Any) -> bool:
    if not (isinstance(described, dict) and isinstance(whole, dict)):
        return bool(described == whole)
    return all(_is_subset(value, whole.get(key, {})) for key, value in described.items())


class _Exporter:
    """Converts service specs to Compose keys, and collects declarations for the objects that they use."""

    def __init__(
        self,
        stack: str,
        services: Sequence[pb.Service],
        networks: Sequence[pb.Network],
        configs: Sequence[pb.Config],
    ) -> None:
        self._stack = stack
        self._service_names = {service.spec.name for service in services}
        self._networks = {network.id: network for network in networks}
        self._configs = {config.spec.name: config for config in configs}
        self._declarations: dict[str, dict[str, Any]] = {
            kind: {} for kind in ("networks", "volumes", "secrets", "configs")
        }
        self._names: dict[tuple[str, str], str] = {}
        """The full names of the declared objects, by their section and key."""

    def short(self, name: str) -> str:
        """Returns the name without the stack's prefix."""
        return name.removeprefix(f"{self._stack}_")

    def declarations(self) -> dict[str, Any]:
        """Returns the top-level sections that declare the networks, volumes, secrets and configs."""
        if self._declarations["networks"].get(DEFAULT_NETWORK, self) is None:
            # Every stack has it without a declaration.
            del self._declarations["networks"][DEFAULT_NETWORK]
        return {kind: dict(sorted(section.items())) for kind, section in self._declarations.items()}

    def _declare(self, kind: str, name: str, described: Mapping[str, Any]) -> str:
        """Declares an object, as `described`, and returns its name in the file."""
        # A volume's name may be a template.
        short = _NOT_IN_KEYS.sub("_", self.short(name))
        # The external "data" and the stack's own "shop_data" are different objects.
        while self._names.setdefault((kind, short), name) != name:
            short += "_"
        is_named = described.get("external") or name != f"{self._stack}_{short}"
        self._declarations[kind][short] = {**({"name": name} if is_named else {}), **described} or None
        return short

    def service(self, spec: Mapping[str, Any]) -> dict[str, Any]:
        """Converts a service's spec in Docker's JSON to Compose keys, and declares the objects it uses."""
        template = spec["TaskTemplate"]
        container = template.get("ContainerSpec", {})
        return _without_empty(
            {
                "image": _image(container.get("Image", ""), spec["Labels"].get(IMAGE_LABEL, "")),
                **schema.SERVICE.to_file(container),
                "ports": [
                    schema.PORT.to_file(port) for port in spec.get("EndpointSpec", {}).get("Ports", ())
                ],
                "networks": self._attachments(template.get("Networks", ()), spec["Name"]),
                "volumes": [self._volume(mount) for mount in container.get("Mounts", ())],
                "secrets": self._files("secrets", container.get("Secrets", ())),
                "configs": self._files("configs", container.get("Configs", ())),
                **schema.DNS.to_file(container.get("DNSConfig", {})),
                "labels": _without_stack_labels(container.get("Labels", {})),
                "logging": schema.LOGGING.to_file(template.get("LogDriver", {})),
                "deploy": _deploy_section(spec, template),
                schema.EXTENSION: _extension({**spec, "Routes": self._routes(spec)}, template),
            }
        )

    def _routes(self, spec: Mapping[str, Any]) -> list[Any]:
        """Returns the routes, with their secrets and login services named as in the file."""
        routes: list[Any] = deepcopy(spec.get("EndpointSpec", {}).get("Routes", []))
        for options in (route.get("Options", {}) for route in routes):
            if secret := options.get("BasicAuth"):
                options["BasicAuth"] = self._declare("secrets", secret, {"external": True})
            if (auth := options.get("ForwardAuth")) and auth["Service"] in self._service_names:
                auth["Service"] = self.short(auth["Service"])
        return routes

    def _attachments(self, attachments: Sequence[Mapping[str, Any]], service: str) -> dict[str, Any] | None:
        """Declares the service's networks and returns its `networks` key; None for just the default."""
        attachments_by_name = {}
        for attachment in attachments:
            network = self._networks.get(attachment["Target"])
            if network is None:
                continue
            spec = network.spec
            described = {
                "attachable": spec.attachable,
                "internal": spec.internal_only,
                "driver": spec.driver_configuration.name if is_node_local(network) else "",
                "driver_opts": dict(spec.driver_configuration.options),
                schema.EXTENSION: _without_empty({"config_from": spec.config_from.network}),
            }
            is_declared_here = spec.labels.get(STACK_LABEL) == self._stack
            name = self._declare(
                "networks", spec.name, _without_empty(described) if is_declared_here else {"external": True}
            )
            aliases = [alias for alias in attachment.get("Aliases", ()) if alias != self.short(service)]
            attachments_by_name[name] = (
                _without_empty({"aliases": aliases, "driver_opts": attachment.get("DriverOpts")}) or None
            )
        return (
            None
            if [*attachments_by_name] == [DEFAULT_NETWORK] and not attachments_by_name[DEFAULT_NETWORK]
            else attachments_by_name
        )

    def _volume(self, mount: Mapping[str, Any]) -> dict[str, Any]:
        """Converts a mount to an entry of `volumes`, and declares its named volume."""
        kind, source = mount["Type"], mount.get("Source", "")
        options = mount.get("VolumeOptions", {})
        if kind == "volume" and source:
            is_declared_here = options.get("Labels", {}).get(STACK_LABEL) == self._stack
            driver = options.get("DriverConfig", {})
            labels = _without_stack_labels(options.get("Labels", {}))
            described = _without_empty(
                {"driver": driver.get("Name"), "driver_opts": driver.get("Options"), "labels": labels}
            )
            source = self._declare("volumes", source, described if is_declared_here else {"external": True})
        extension = host_settings.bind_options_to_file(mount.get("BindOptions", {}))
        return schema.MOUNT.to_file({**mount, "Source": source}) | _without_empty(
            {schema.EXTENSION: extension}
        )

    def _files(self, kind: str, references: Sequence[Mapping[str, Any]]) -> list[Any]:
        """Converts secret or config references to Compose entries, and declares the objects."""
        compose_entries: list[Any] = []
        for reference in references:
            file = reference.get("File")
            if file is None:
                continue
            name = reference["ConfigName" if kind == "configs" else "SecretName"]
            declaration = self._own_config(name) if kind == "configs" else None
            short = self._declare(kind, name, declaration or {"external": True})
            defaults = {**DEFAULT_FILE, "Name": short}
            details = schema.FILE_REFERENCE.to_file({k: v for k, v in file.items() if v != defaults.get(k)})
            if variables := reference.get("Env"):
                details[schema.EXTENSION] = {"env": variables}
            compose_entries.append({"source": short, **details} if details else short)
        return compose_entries

    def _own_config(self, name: str) -> dict[str, Any] | None:
        """Returns the declaration of one of the stack's configs; None for others, and for binary data."""
        config = self._configs.get(name)
        if config is None or config.spec.labels.get(STACK_LABEL) != self._stack:
            return None
        try:
            text = config.spec.data.decode()
        except UnicodeDecodeError:
            return None
        labels, driver = _without_stack_labels(config.spec.labels), config.spec.templating.name
        return {"content": text, **_without_empty({"labels": labels, "template_driver": driver})}


def _without_empty(values: Mapping[str, Any]) -> dict[str, Any]:
    """Leaves out keys with empty values."""
    return {key: value for key, value in values.items() if value not in (None, "", [], {}, False)}


def _image(image: str, deployed: str) -> str:
    """The image as in the stack's own file, without the digest, if the service still runs that one."""
    return deployed if deployed and image.partition("@")[0] == with_tag(deployed) else image


def _without_stack_labels(labels: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in labels.items() if not name.startswith("com.docker.stack.")}


def _deploy_section(spec: Mapping[str, Any], template: Mapping[str, Any]) -> dict[str, Any]:
    ((mode, settings),) = spec["Mode"].items()
    replicas = settings.get("Replicas", settings.get("TotalCompletions"))
    section = _without_empty(
        {
            "mode": _MODES[mode],
            "endpoint_mode": "dnsrr" if spec.get("EndpointSpec", {}).get("Mode") == "dnsrr" else None,
            "labels": _without_stack_labels(spec["Labels"]),
            **schema.DEPLOY.to_file({**spec, **template}),
        }
    )
    return section if replicas is None else {"replicas": replicas, **section}


def _extension(spec: Mapping[str, Any], template: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the service's `x-swarmlet` section."""
    ((_, settings),) = spec["Mode"].items()
    section = {
        **spec,
        **{gate + key: value for gate in ("Canary", "PreStart") for key, value in spec.get(gate, {}).items()},
        **spec.get("DisruptionBudget", {}),
        **settings,
        **settings.get("Schedule", {}),
        **template.get("RestartPolicy", {}),
        **template.get("Placement", {}),
    }
    if "Autoscale" in section:
        section["Autoscale"] = {"Min": 0, **section["Autoscale"]}
    if section.get("MaxConcurrent") == section.get("TotalCompletions"):
        # Without the key, `replicas` is both.
        section.pop("MaxConcurrent", None)
    return schema.EXTRAS.to_file(section) | host_settings.to_file(template)
