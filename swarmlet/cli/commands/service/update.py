"""Applies the flags of `service update` to a service's spec.

Works on the spec as read from the cluster; lists are kept sorted where Docker sorts them, so that
an update without changes does not replace tasks.
"""

from __future__ import annotations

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
    Given,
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


def changed_beside_rollback(given: Given) -> bool:
    """Whether a flag is given that cannot be combined with --rollback."""
    return any(value not in (None, ()) for flag, value in given.items() if flag not in _ALLOWED_WITH_ROLLBACK)


def apply_update(spec: pb.ServiceSpec, given: Given, assigned_ports: Sequence[pb.PortConfig] = ()) -> None:
    """Applies the flags of `service update` to `spec`, in place. Raises CliError for impossible changes.

    `assigned_ports` are the spec's ports with the numbers that the cluster chose.
    """
    task = spec.task_template
    container = task.container_spec
    _update_map(spec.labels, given, "label")
    if given["force"]:
        task.force_update += 1
    _update_container(container, given)
    set_resources(task.resources, given)
    _update_generic_resources(task, given)
    set_restart(task, given)
    if given["single_writer"] is not None:
        clear_default_writer(spec)
    _update_placement(task, given)
    _update_networks(task, given)
    _update_mode(spec, given)
    set_rollouts(spec, given)
    set_budget(spec, given)
    set_given(spec, given, SERVICE)
    set_backup(spec, given)
    set_given(spec.endpoint_spec, given, {"endpoint_mode": "mode"})
    if given["publish_add"] or given["publish_rm"]:
        _update_ports(spec.endpoint_spec, given, assigned_ports)
    if _touched(given, "route"):
        update_routes(spec.endpoint_spec, given["route_add"], given["route_rm"])
    set_log_driver(task, given)


def asks_for_revision(service: pb.Service, given: Given) -> bool:
    """Whether the flags ask for something that tasks get only if the updated service's rollout completes.

    The spec of a paused update may have had it already, so the flags are tried on the spec from before.
    """
    if given["image"] is not None or given["rollback"] or service.update_status.state not in PAUSED:
        return True
    before = service.previous_spec if service.HasField("previous_spec") else service.spec
    after = deepcopy(before)
    # A port or route that the flags remove may be gone from that spec too.
    with suppress(CliError):
        apply_update(after, given)
    return classify(before, after) in (Change.RELEASE, Change.PLACEMENT)


def unmatched_removals(spec: pb.ServiceSpec, given: Given) -> Iterator[tuple[str, int]]:
    """Yields (flag, index of the value) for each --*-rm value that matches nothing in `spec`.

    Leaves out those for which `apply_update` raises an error.
    """
    nothing = {flag: () if isinstance(value, tuple) else None for flag, value in given.items()}

    def after_removing(flag: str, text: str) -> pb.ServiceSpec:
        left = pb.ServiceSpec()
        left.CopyFrom(spec)
        apply_update(left, {**nothing, flag: (text,)})
        return left

    for flag in given.keys() - {"generic_resource_rm", "publish_rm", "route_rm", "placement_pref_rm"}:
        if flag.endswith("_rm") and given[flag]:
            # Some lists are sorted even if there is nothing to remove.
            as_before = after_removing(flag, "")
            for position, text in enumerate(given[flag]):
                if after_removing(flag, text) == as_before:
                    yield flag, position


def _update_container(container: pb.ContainerSpec, given: Given) -> None:
    _update_map(container.labels, given, "container_label")
    _update_map(container.sysctls, given, "sysctl")
    set_given(container, given, CONTAINER)
    set_privileges(container, given)
    if _touched(given, "device"):
        _update_keyed(container.privileges.devices, given, "device", lambda d: d.path_in_container)
    if given["args_given"] is not None:
        _replace_items(container.args, given["args_given"])
    if given["entrypoint"] is not None:
        _replace_items(container.command, given["entrypoint"])
    _update_keyed(container.env, given, "env", lambda entry: entry.partition("=")[0])
    _update_keyed(container.mounts, given, "mount", lambda m: m.target, lambda m: (m.source, m.target))
    _update_keyed(container.ulimits, given, "ulimit", lambda u: u.name, lambda u: u.name)
    _update_files(container.secrets, given, "secret")
    _update_files(container.configs, given, "config")
    _update_set(container.groups, given, "group")
    _update_set(container.dns_config.nameservers, given, "dns")
    _update_set(container.dns_config.search, given, "dns_search")
    _update_set(container.dns_config.options, given, "dns_option")
    _update_hosts(container, given)
    set_health(container, given)
    _update_capabilities(container, given)


def _touched(given: Given, name: str) -> bool:
    """Whether --NAME-add or --NAME-rm is given."""
    return bool(given[f"{name}_add"] or given[f"{name}_rm"])


def _replace_items(target: MutableSequence[Any], items: Iterable[Any]) -> None:
    kept = list(items)
    del target[:]
    target.extend(kept)


def _update_map(field: MutableMapping[str, str], given: Given, name: str) -> None:
    """Applies --NAME-rm and then --NAME-add to a map, such as labels."""
    for key in key_values(given[f"{name}_rm"]):
        field.pop(key, None)
    field.update(key_values(given[f"{name}_add"]))


def _update_keyed(
    field: MutableSequence[Any],
    given: Given,
    name: str,
    key: Callable[[Any], str],
    order: Callable[[Any], Any] | None = None,
) -> None:
    """Applies --NAME-rm and --NAME-add to a list whose entries `key` identifies. `order` sorts it."""
    if not _touched(given, name):
        return
    removed = set(given[f"{name}_rm"])
    entries = {key(entry): entry for entry in field if key(entry) not in removed}
    entries.update({key(entry): entry for entry in given[f"{name}_add"]})
    _replace_items(field, sorted(entries.values(), key=order) if order else entries.values())


def _update_files(field: MutableSequence[Any], given: Given, name: str) -> None:
    """Adds and removes secrets or configs. They are removed by name; one may be in several files."""
    if not _touched(given, name):
        return
    name_of = attrgetter(f"{name}_name")
    kept = [reference for reference in field if name_of(reference) not in given[f"{name}_rm"]]
    files = {
        (name_of(reference), reference.file.name): reference for reference in (*kept, *given[f"{name}_add"])
    }
    _replace_items(field, files.values())


def _update_set(field: MutableSequence[str], given: Given, name: str) -> None:
    """Applies --NAME-add and --NAME-rm to a sorted list of distinct strings."""
    if _touched(given, name):
        _replace_items(field, sorted({*field, *given[f"{name}_add"]} - set(given[f"{name}_rm"])))


def _update_hosts(container: pb.ContainerSpec, given: Given) -> None:
    """Adds and removes host entries.

    Entries are "IP HOST [ALIAS...]"; a removal names a host, or a host and its address.
    """
    if not _touched(given, "host"):
        return
    removals = [entry.partition(":")[::2] for entry in given["host_rm"]]
    kept: list[str] = []
    for entry in container.hosts:
        address, *names = entry.split()
        names = [n for n in names if not any(n == host and ip in ("", address) for host, ip in removals)]
        if names:
            kept.append(" ".join((address, *names)))
    _replace_items(container.hosts, dict.fromkeys((*kept, *given["host_add"])))


def _update_capabilities(container: pb.ContainerSpec, given: Given) -> None:
    """Applies --cap-add and --cap-drop.

    Adding what was dropped only undoes the drop, and the other way round; adding wins.
    """
    if not (given["cap_add"] or given["cap_drop"]):
        return
    adding, dropping = capabilities(given["cap_add"]), capabilities(given["cap_drop"])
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


def _update_generic_resources(task: pb.TaskSpec, given: Given) -> None:
    if not _touched(given, "generic_resource"):
        return
    resources = task.resources.reservations.generic_resources
    kinds = {r.discrete.kind: r for r in resources}
    for kind in given["generic_resource_rm"]:
        if kind not in kinds:
            raise CliError(f"could not find generic-resource `{kind}` to remove it")
        del kinds[kind]
    kinds.update({r.discrete.kind: r for r in given["generic_resource_add"]})
    _replace_items(resources, [kinds[kind] for kind in sorted(kinds)])


def _update_placement(task: pb.TaskSpec, given: Given) -> None:
    if _touched(given, "constraint"):
        removed = set(map(_compact, given["constraint_rm"]))
        kept = {c for c in task.placement.constraints if _compact(c) not in removed}
        added = set(given["constraint_add"]) - set(given["constraint_rm"])
        _replace_items(task.placement.constraints, sorted(kept | added))
    set_given(task.placement, given, PLACEMENT)
    if _touched(given, "placement_pref"):
        descriptors = {p.spread.spread_descriptor for p in given["placement_pref_rm"]}
        others = [p for p in task.placement.preferences if p.spread.spread_descriptor not in descriptors]
        _replace_items(task.placement.preferences, [*others, *given["placement_pref_add"]])


def _compact(constraint: str) -> str:
    """Normalizes a constraint: `node.role == worker` is written with and without spaces."""
    return re.sub(r"\s*([=!]=)\s*", r"\1", constraint.strip())


def _update_networks(task: pb.TaskSpec, given: Given) -> None:
    if not _touched(given, "network"):
        return
    removed = set(given["network_rm"])
    kept = [network for network in task.networks if network.target not in removed]
    # A network that is there twice is refused by the cluster, which knows its name.
    networks = (*kept, *given["network_add"])
    _replace_items(task.networks, sorted(networks, key=lambda network: str(network.target)))


def _update_mode(spec: pb.ServiceSpec, given: Given) -> None:
    """Applies --replicas, --autoscale, --max-concurrent and the --cron* flags."""
    mode = spec.mode
    kind = mode.WhichOneof("mode")
    if given["replicas"] is not None:
        set_replicas(spec, given["replicas"], "replicas can only be used with replicated mode")
    if given["autoscale"] is not None:
        set_autoscale(mode, given["autoscale"])
    if given["max_concurrent"] is not None:
        if kind != "replicated_job":
            raise CliError("max-concurrent can only be used with replicated-job mode")
        mode.replicated_job.max_concurrent = given["max_concurrent"]
    if is_job(mode) and given["cron"] == "":
        job_of(mode).ClearField("schedule")
    else:
        set_schedule(mode, given)


def _update_ports(endpoint: pb.EndpointSpec, given: Given, assigned: Sequence[pb.PortConfig]) -> None:
    """Applies --publish-rm and --publish-add, and sorts the ports as Docker does."""

    def identity(port: pb.PortConfig) -> tuple[int, int, int, int]:
        return port.published_port, port.target_port, port.protocol, port.publish_mode

    kept = without(endpoint.ports, given["publish_rm"], assigned)
    added = [port for flag in given["publish_add"] for port in flag]
    # A port on all addresses replaces the same port on single ones, and the other way round.
    replaced = {(identity(port), not port.host_ip) for port in added}
    kept = [port for port in kept if (identity(port), bool(port.host_ip)) not in replaced]
    ports = {(identity(port), port.host_ip): port for port in (*kept, *added)}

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
        found = {number for number, port in ports.items() if self._matches_port(named, port)}
        if found or named.published_port:
            return found
        published = pb.PortConfig()
        published.CopyFrom(named)
        published.published_port = named.target_port
        for number, port in ports.items():
            published.target_port = port.target_port
            if self._matches_port(published, port):
                found.add(number)
        return found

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
    shown = assigned if len(assigned) == len(ports) else ports
    # By target and by published number, since both lists may be ranges of thousands.
    candidates: dict[int, dict[int, pb.PortConfig]] = {}
    for position, port in enumerate(shown):
        for number in (port.target_port, port.published_port):
            candidates.setdefault(number, {})[position] = port
    removed: set[int] = set()
    for removal in removals:
        for named in removal.ports:
            matched = removal.among(candidates.get(named.published_port or named.target_port, {}), named)
            if not matched:
                raise CliError(f"port {removal.text} is not published; {_format_ports(shown)}")
            removed |= matched
    return [port for number, port in enumerate(ports) if number not in removed]


def _format_ports(ports: Sequence[pb.PortConfig]) -> str:
    if not ports:
        return "the service publishes none"
    in_host_mode = {False: "", True: " (host)"}
    texts = [host_port(p) + in_host_mode[p.publish_mode == pb.PUBLISH_MODE_HOST] for p in ports]
    return f"the service publishes {', '.join(texts)}"
