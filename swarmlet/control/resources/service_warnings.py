"""Warnings about settings of a service that will not do what users expect: update orders and host entries."""

from collections.abc import Iterator

from swarmlet.api import pb
from swarmlet.placement.overlap import Act, why_never_overlaps, why_no_overlap
from swarmlet.rules.data.writers import rollout_configs, several_writers_setting, why_one_writer
from swarmlet.rules.services.budget import allows_no_stop
from swarmlet.store.tables import Tables


def order_warnings(view: Tables, spec: pb.ServiceSpec, before: pb.ServiceSpec | None) -> list[str]:
    """Returns the warnings about the spec's update order, except those that `before` had too."""
    earlier_warnings = set() if before is None else set(_order_warnings(view, before))
    return [warning for warning in _order_warnings(view, spec) if warning not in earlier_warnings]


def _order_warnings(view: Tables, spec: pb.ServiceSpec) -> Iterator[str]:
    """Yields a warning if start-first will be ignored, or the disruption budget blocks all updates."""
    starts_first = any(
        config.order == pb.UPDATE_ORDER_START_FIRST for config in rollout_configs(spec).values()
    )
    one_writer = why_one_writer(spec)
    if starts_first and one_writer and not spec.task_template.placement.single_writer:
        yield (
            f"despite start-first, a task of service {spec.name} stops before its successor starts: "
            f"{one_writer}. If two may write there at once, say so with {several_writers_setting(spec)}"
        )
    if allows_no_stop(spec):
        task = pb.Task(spec=spec.task_template)
        obstacle = why_never_overlaps(view, spec, task)
        if reason := obstacle or why_no_overlap(view, spec, task, Act.UPDATE):
            other = "" if obstacle else ", or use --update-order start-first"
            yield (
                f"with --max-unavailable 0, no update can replace a running task of service {spec.name}: "
                f"{reason}. Allow 1{other}"
            )


def shadowed_host_warnings(before: pb.ContainerSpec, after: pb.ContainerSpec) -> list[str]:
    """Returns a warning for each name that gains an address and keeps its old one, as with --host-add."""
    old = _addresses(before)
    return [
        f"host {name} keeps its address {min(kept_addresses)} beside {min(addresses - kept_addresses)}, and "
        "programs may go on using it. If that is not intended, remove it with "
        f"--host-rm {name}:{min(kept_addresses)}"
        for (name, is_ipv6), addresses in _addresses(after).items()
        if (kept_addresses := addresses & old.get((name, is_ipv6), set())) and kept_addresses != addresses
    ]


def _addresses(container: pb.ContainerSpec) -> dict[tuple[str, bool], set[str]]:
    """Returns the addresses by name and by whether they are IPv6. Entries are "IP HOST [ALIAS...]"."""
    addresses_by_name: dict[tuple[str, bool], set[str]] = {}
    for address, *names in filter(None, map(str.split, container.hosts)):
        for name in names:
            addresses_by_name.setdefault((name, ":" in address), set()).add(address)
    return addresses_by_name
