"""Applies the flags of `service update` to a service's spec.

Works on the spec as read from the cluster; lists are kept sorted where Docker sorts them, so that
an update without changes does not replace tasks.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, MutableSequence, Sequence
from contextlib import suppress
from copy import deepcopy
from operator import attrgetter
from typing import Any, NamedTuple

from swarmlet.api import pb
from swarmlet.api.jobs import job_of
from swarmlet.api.modes import is_job
from swarmlet.api.ports import parse_port
from swarmlet.api.updatestate import PAUSED
from swarmlet.cli.commands.service.privileges import set_privileges
from swarmlet.cli.commands.service.routes import update_routes
from swarmlet.cli.commands.service.spec import (
    CONTAINER,
    PLACEMENT,
    SERVICE,
    Flags,
    key_values,
    set_autoscale,
    set_backup,
    set_budget,
    set_health,
    set_log_driver,
    set_resources,
    set_restart,
    set_rollouts,
    set_schedule,
)
from swarmlet.cli.output.tasks import host_port
from swarmlet.client.errors import CliError
from swarmlet.client.requests import set_given
from swarmlet.rules.data.writers import clear_default_writer
from swarmlet.rules.services.privileges import ALL_CAPABILITIES, capabilities
from swarmlet.rules.services.scaling import set_replicas
from swarmlet.rules.services.spec_changes import Change, classify
from swarmlet.util.fields import LONG_SYNTAX, parse_fields

_ALLOWED_WITH_ROLLBACK = ("rollback", "detach", "quiet", "wait_timeout", "dry_run", "exit_code", "template")


def changed_beside_rollback(flags: Flags) -> bool:
    """Whether a flag is given that cannot be combined with --rollback."""
    return any(value not in (None, ()) for flag, value in flags.items() if flag not in _ALLOWED_WITH_ROLLBACK)


def apply_update(spec: pb.ServiceSpec, flags: Flags, assigned_ports: Sequence[pb.PortConfig] = ()) -> None:
    """Applies the flags of `service update` to `spec`, in place. Raises CliError for impossible changes.

    `assigned_ports` are the spec's ports with the numbers that the cluster chose.
    """
    task = spec.task_template
    container = task.container_spec
    _update_map(spec.labels, flags, "label")
    if flags["force"]:
        task.force_update += 1
    _update_container(container, flags)
    set_resources(task.resources, flags)
    _update_generic_resources(task, flags)
    set_restart(spec, flags)
    if flags["single_writer"] is not None:
        clear_default_writer(spec)
    _update_placement(task, flags)
    _update_networks(task, flags)
    _update_mode(spec, flags)
    set_rollouts(spec, flags)
    set_budget(spec, flags)
    set_given(spec, flags, SERVICE)
    set_backup(spec, flags)
    set_given(spec.endpoint_spec, flags, {"endpoint_mode": "mode"})
    if flags["publish_add"] or flags["publish_rm"]:
        _update_ports(spec.endpoint_spec, flags, assigned_ports)
    if _touched(flags, "route"):
        update_routes(spec.endpoint_spec, flags["route_add"], flags["route_rm"])
    set_log_driver(task, flags)


def asks_for_revision(service: pb.Service, flags: Flags) -> bool:
    """Whether the flags ask for something that tasks get only if the updated service's rollout completes.

    The spec of a paused update may have had it already, so the flags are tried on the spec from before.
    """
    if flags["image"] is not None or flags["rollback"] or service.update_status.state not in PAUSED:
        return True
    before = service.previous_spec if service.HasField("previous_spec") else service.spec
    after = deepcopy(before)
    # A port or route that the flags remove may be gone from that spec too.
    with suppress(CliError):
        apply_update(after, flags)
    return classify(before, after) in (Change.RELEASE, Change.PLACEMENT)


def unmatched_removals(spec: pb.ServiceSpec, flags: Flags) -> Iterator[tuple[str, int]]:
    """Yields (flag, index of the value) for each --*-rm value that matches nothing in `spec`.

    Leaves out those for which `apply_update` raises an error.
    """
    nothing = {flag: () if isinstance(value, tuple) else None for flag, value in flags.items()}

    def after_removing(flag: str, text: str) -> pb.ServiceSpec:
        reduced_spec = pb.ServiceSpec()
        reduced_spec.CopyFrom(spec)
        apply_update(reduced_spec, {**nothing, flag: (text,)})
        return reduced_spec

    for flag in flags.keys() - {"generic_resource_rm", "publish_rm", "route_rm", "placement_pref_rm"}:
        if flag.endswith("_rm") and flags[flag]:
            # Some lists are sorted even if there is nothing to remove.
            as_before = after_removing(flag, "")
            for position, text in enumerate(flags[flag]):
                if after_removing(flag, text) == as_before:
                    yield flag, position


def _update_container(container: pb.ContainerSpec, flags: Flags) -> None:
    _update_map(container.labels, flags, "container_label")
    _update_map(container.sysctls, flags, "sysctl")
    set_given(container, flags, CONTAINER)
    set_privileges(container, flags)
    if _touched(flags, "device"):
        _update_keyed(container.privileges.devices, flags, "device", lambda d: d.path_in_container)
    if flags["args_given"] is not None:
        _replace_items(container.args, flags["args_given"])
    if flags["entrypoint"] is not None:
        _replace_items(container.command, flags["entrypoint"])
    _update_keyed(container.env, flags, "env", lambda entry: entry.partition("=")[0])
    _update_keyed(container.mounts, flags, "mount", lambda m: m.target, lambda m: (m.source, m.target))
    ulimit_flags = {**flags, "ulimit_rm": tuple(key_values(flags["ulimit_rm"]))}
    _update_keyed(container.ulimits, ulimit_flags, "ulimit", lambda u: u.name, lambda u: u.name)
    _update_files(container.secrets, flags, "secret")
    _update_files(container.configs, flags, "config")
    _update_set(container.groups, flags, "group")
    _update_set(container.dns_config.nameservers, flags, "dns")
    _update_set(container.dns_config.search, flags, "dns_search")
    _update_set(container.dns_config.options, flags, "dns_option")
    _update_hosts(container, flags)
    set_health(container, flags)
    _update_capabilities(container, flags)


def _touched(flags: Flags, name: str) -> bool:
    """Whether --NAME-add or --NAME-rm is given."""
    return bool(flags[f"{name}_add"] or flags[f"{name}_rm"])


def _replace_items(target: MutableSequence[Any], items: Iterable[Any]) -> None:
    item_list = list(items)
    del target[:]
    target.extend(item_list)


def _update_map(field: MutableMapping[str, str], flags: Flags, name: str) -> None:
    """Applies --NAME-rm and then --NAME-add to a map, such as labels."""
    for key in key_values(flags[f"{name}_rm"]):
        field.pop(key, None)
    field.update(key_values(flags[f"{name}_add"]))


def _update_keyed(
    field: MutableSequence[Any],
    flags: Flags,
    name: str,
    key: Callable[[Any], str],
    order: Callable[[Any], Any] | None = None,
) -> None:
    """Applies --NAME-rm and --NAME-add to a list whose entries `key` identifies. `order` sorts it."""
    if not _touched(flags, name):
        return
    removed = set(flags[f"{name}_rm"])
    entries = {key(entry): entry for entry in field if key(entry) not in removed}
    entries.update({key(entry): entry for entry in flags[f"{name}_add"]})
    _replace_items(field, sorted(entries.values(), key=order) if order else entries.values())


def _update_files(field: MutableSequence[Any], flags: Flags, name: str) -> None:
    """Adds and removes secrets or configs. They are removed by name or id; one may be in several files."""
    if not _touched(flags, name):
        return
    name_of, name_and_id = attrgetter(f"{name}_name"), attrgetter(f"{name}_name", f"{name}_id")
    removed = set(flags[f"{name}_rm"]) - {""}
    kept_references = [reference for reference in field if removed.isdisjoint(name_and_id(reference))]
    files = {
        (name_of(reference), reference.file.name): reference
        for reference in (*kept_references, *flags[f"{name}_add"])
    }
    _replace_items(field, files.values())


def _update_set(field: MutableSequence[str], flags: Flags, name: str) -> None:
    """Applies --NAME-add and --NAME-rm to a sorted list of distinct strings."""
    if _touched(flags, name):
        _replace_items(field, sorted({*field, *flags[f"{name}_add"]} - set(flags[f"{name}_rm"])))


def _update_hosts(container: pb.ContainerSpec, flags: Flags) -> None:
    """Adds and removes host entries.

    Entries are "IP HOST [ALIAS...]"; a removal names a host, or a host and its address.
    """
    if not _touched(flags, "host"):
        return
    removals = [entry.partition(":")[::2] for entry in flags["host_rm"]]
    kept_hosts: list[str] = []
    for entry in container.hosts:
        address, *names = entry.split()
        names = [n for n in names if not any(n == host and ip in ("", address) for host, ip in removals)]
        if names:
            kept_hosts.append(" ".join((address, *names)))
    _replace_items(container.hosts, dict.fromkeys((*kept_hosts, *flags["host_add"])))


def _update_capabilities(container: pb.ContainerSpec, flags: Flags) -> None:
    """Applies --cap-add and --cap-drop.

    Adding what was dropped only undoes the drop, and the other way round; adding wins.
    """
    if not (flags["cap_add"] or flags["cap_drop"]):
        return
    adding, dropping = capabilities(flags["cap_add"]), capabilities(flags["cap_drop"])
    added = set() if "RESET" in adding else capabilities(container.capability_add)
    dropped = set() if "RESET" in dropping else capabilities(container.capability_drop)
    adding, dropping = adding - {"RESET"}, dropping - {"RESET"} - adding
    undone_adds, undone_drops = added & dropping, dropped & adding
    added = (added - undone_adds) | (adding - undone_drops)
    dropped = (dropped - undone_drops) | (dropping - undone_adds)
    _replace_items(container.capability_add, _capability_list(added))
    _replace_items(container.capability_drop, _capability_list(dropped))


def _capability_list(names: set[str]) -> list[str]:
    """Returns the capabilities sorted, or only "ALL" if that is among them."""
    return [ALL_CAPABILITIES] if ALL_CAPABILITIES in names else sorted(names)


def _update_generic_resources(task: pb.TaskSpec, flags: Flags) -> None:
    if not _touched(flags, "generic_resource"):
        return
    resources = task.resources.reservations.generic_resources
    kinds = {r.discrete.kind: r for r in resources}
    for kind in flags["generic_resource_rm"]:
        if kind not in kinds:
            raise CliError(f"could not find generic-resource `{kind}` to remove it")
        del kinds[kind]
    kinds.update({r.discrete.kind: r for r in flags["generic_resource_add"]})
    _replace_items(resources, [kinds[kind] for kind in sorted(kinds)])


def _update_placement(task: pb.TaskSpec, flags: Flags) -> None:
    if _touched(flags, "constraint"):
        removed = set(map(_compact, flags["constraint_rm"]))
        kept_constraints = {c for c in task.placement.constraints if _compact(c) not in removed}
        added = set(flags["constraint_add"]) - set(flags["constraint_rm"])
        _replace_items(task.placement.constraints, sorted(kept_constraints | added))
    set_given(task.placement, flags, PLACEMENT)
    if _touched(flags, "placement_pref"):
        descriptors = {p.spread.spread_descriptor for p in flags["placement_pref_rm"]}
        others = [p for p in task.placement.preferences if p.spread.spread_descriptor not in descriptors]
        _replace_items(task.placement.preferences, [*others, *flags["placement_pref_add"]])


def _compact(constraint: str) -> str:
    """Normalizes a constraint: `node.role == worker` is written with and without spaces."""
    return re.sub(r"\s*([=!]=)\s*", r"\1", constraint.strip())


def _update_networks(task: pb.TaskSpec, flags: Flags) -> None:
    if not _touched(flags, "network"):
        return
    removed = set(flags["network_rm"])
    kept_networks = [network for network in task.networks if network.target not in removed]
    # A network that is there twice is refused by the cluster, which knows its name.
    networks = (*kept_networks, *flags["network_add"])
    _replace_items(task.networks, sorted(networks, key=lambda network: str(network.target)))


def _update_mode(spec: pb.ServiceSpec, flags: Flags) -> None:
    """Applies --replicas, --autoscale, --max-concurrent and the --cron* flags."""
    mode = spec.mode
    kind = mode.WhichOneof("mode")
    if flags["replicas"] is not None:
        set_replicas(spec, flags["replicas"], "replicas can only be used with replicated mode")
    if flags["autoscale"] is not None:
        set_autoscale(mode, flags["autoscale"])
    if flags["max_concurrent"] is not None:
        if kind != "replicated_job":
            raise CliError("max-concurrent can only be used with replicated-job mode")
        mode.replicated_job.max_concurrent = flags["max_concurrent"]
    if is_job(mode) and flags["cron"] == "":
        job_of(mode).ClearField("schedule")
    else:
        set_schedule(mode, flags)


def _update_ports(endpoint: pb.EndpointSpec, flags: Flags, assigned: Sequence[pb.PortConfig]) -> None:
    """Applies --publish-rm and --publish-add, and sorts the ports as Docker does."""

    def identity(port: pb.PortConfig) -> tuple[int, int, int, int]:
        return port.published_port, port.target_port, port.protocol, port.publish_mode

    kept_ports = without(endpoint.ports, flags["publish_rm"], assigned)
    added = [port for flag in flags["publish_add"] for port in flag]
    # A port on all addresses replaces the same port on single ones, and the other way round.
    replaced = {(identity(port), not port.host_ip) for port in added}
    kept_ports = [port for port in kept_ports if (identity(port), bool(port.host_ip)) not in replaced]
    ports = {(identity(port), port.host_ip): port for port in (*kept_ports, *added)}

    def in_dockers_order(port: pb.PortConfig) -> str:
        protocol, mode = pb.PortProtocol.Name(port.protocol), pb.PublishMode.Name(port.publish_mode)
        return f"{port.published_port}:{port.target_port}/{protocol}/{mode}"

    _replace_items(endpoint.ports, sorted(ports.values(), key=in_dockers_order))


class PortSelector(NamedTuple):
    """The ports that one --publish-rm flag selects."""

    text: str
    ports: Sequence[pb.PortConfig]
    is_mode_given: bool

    def among(self, ports: Mapping[int, pb.PortConfig], named: pb.PortConfig) -> set[int]:
        """Returns the keys of the `ports` that match `named`, which is one of this flag's ports.

        A bare number matches target ports, or published ports if no target port has it.
        """
        matching_keys = {number for number, port in ports.items() if self._matches_port(named, port)}
        if matching_keys or named.published_port:
            return matching_keys
        published = pb.PortConfig()
        published.CopyFrom(named)
        published.published_port = named.target_port
        for number, port in ports.items():
            published.target_port = port.target_port
            if self._matches_port(published, port):
                matching_keys.add(number)
        return matching_keys

    def _matches_port(self, named: pb.PortConfig, port: pb.PortConfig) -> bool:
        return (
            (named.target_port, named.protocol) == (port.target_port, port.protocol)
            and named.published_port in (0, port.published_port)
            and named.host_ip in ("", port.host_ip)
            and (not self.is_mode_given or named.publish_mode == port.publish_mode)
            and named.source in (pb.PORT_SOURCE_MASQUERADE, port.source)
        )


def parse_named_ports(text: str) -> PortSelector:
    """Parses a selector of ports, in the same forms as `parse_port`."""
    fields = parse_fields(text) if LONG_SYNTAX.search(text) else ()
    return PortSelector(text, parse_port(text), any(field.lower().startswith("mode=") for field in fields))


def without(
    ports: Sequence[pb.PortConfig], removals: Iterable[PortSelector], assigned: Sequence[pb.PortConfig]
) -> list[pb.PortConfig]:
    """The ports that are left after the removals.

    `assigned` has the same ports with the numbers that the cluster chose; empty before it has
    chosen. Raises CliError for a port that is not published.
    """
    listed_ports = assigned if len(assigned) == len(ports) else ports
    # By target and by published number, since both lists may be ranges of thousands.
    candidates: dict[int, dict[int, pb.PortConfig]] = {}
    for position, port in enumerate(listed_ports):
        for number in (port.target_port, port.published_port):
            candidates.setdefault(number, {})[position] = port
    removed: set[int] = set()
    for removal in removals:
        for named in removal.ports:
            matched = removal.among(candidates.get(named.published_port or named.target_port, {}), named)
            if not matched:
                raise CliError(f"port {removal.text} is not published; {_format_ports(listed_ports)}")
            removed |= matched
    return [port for number, port in enumerate(ports) if number not in removed]


def _format_ports(ports: Sequence[pb.PortConfig]) -> str:
    if not ports:
        return "the service publishes none"
    in_host_mode = {False: "", True: " (host)"}
    texts = [host_port(p) + in_host_mode[p.publish_mode == pb.PUBLISH_MODE_HOST] for p in ports]
    return f"the service publishes {', '.join(texts)}"
