"""Keeps the constraints that name a host true when that host is renamed."""

from contextlib import suppress

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.rules.nodes.constraints import parse_constraints
from swarmlet.rules.services.updates import stored_templates
from swarmlet.store.tables import Tables
from swarmlet.store.transaction import Transaction


def note_hostname(tx: Transaction, before: pb.Node, changed: pb.Node) -> None:
    """Sets the former hostnames of `changed`, which is about to be stored with a new description.

    A node keeps an earlier name if a constraint has it, until another node goes by that name.
    """
    old, name = before.description.hostname, changed.description.hostname.casefold()
    for other in tx.view.nodes.find("former_hostname", name):
        if other.id != changed.id:
            with tx.edit(other) as former_owner:
                former_owner.former_hostnames.remove(name)
    if not old or old.casefold() == name:
        return
    namesakes = (node for node in tx.view.nodes.find("hostname", old) if node.id != changed.id)
    is_taken = any(node.status.state != pb.NODE_STATE_DOWN for node in namesakes)
    earlier = {*before.former_hostnames, *([] if is_taken else [old.casefold()])} - {name}
    changed.former_hostnames[:] = sorted(earlier & _constrained_names(tx.view))


def _constrained_names(view: Tables) -> set[str]:
    """Returns the hostnames in the constraints of all services, including those of their rollbacks."""
    templates = (template for service in view.services for template in stored_templates(service))
    names = set()
    for expression in {expression for template in templates for expression in template.placement.constraints}:
        with suppress(InvalidArgument):
            (constraint,) = parse_constraints([expression])
            if constraint.key.lower() == "node.hostname":
                names.add(constraint.value.casefold())
    return names
