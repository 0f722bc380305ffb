"""The remedies that refusals print. `tests/sim/stories/data/test_remedies.py` carries each of them out."""

import shlex
from itertools import count

from swarmlet.api import pb
from swarmlet.rules.data.volumes import SHARED, VolumeKey, is_path, volume_argument
from swarmlet.store.tables import Tables

COPIED_EARLY = "was copied while it was still in use"
NO_DATA = "--pin-volumes=false (pin_volumes: false) says that it does not matter"


def how_to_pin(service: str) -> str:
    return f'"swarmlet service update --pin-volumes {service}" (pin_volumes: true below x-swarmlet)'


def how_to_stop(service: str) -> str:
    return f'stop it with "swarmlet service scale {service}=0"'


def how_to_declare(volume: str) -> str:
    """Says how a stack's volume gets this name and no other settings, whatever its earlier files say."""
    where = "in the last Compose file, and in an included one that declares it"
    return f"write \"!override {{name: '{volume}'}}\" for the volume {where}"


def how_to_copy(view: Tables, old: str, old_node_id: str, new: str, new_node_id: str) -> str:
    """Says how the data of one volume or path gets into another, so that the swarm knows it is there."""
    source = view.hostname(old_node_id) or "NODE"
    target = view.hostname(new_node_id) or "NODE"
    if is_path(new):
        return f"copy the data to {new} on {target}, and say so with {how_to_claim(view, new, new_node_id)}"
    receive = f"swarmlet volume import --node {target} {new} -"
    if is_path(old):
        pack = f"tar -C {shlex.quote(old)} -cf - ."
        copy = f'copy the data with "ssh {source} {shlex.quote(pack)} | {receive}"'
    else:
        copy = f'copy the data with "swarmlet volume export --node {source} {old} | {receive}"'
    if new in (view.nodes.get(new_node_id) or pb.Node()).description.volumes.names:
        return f'remove what is in the way with "swarmlet volume rm --node {target} {new}", and {copy}'
    return copy


def how_to_claim(view: Tables, name: str, node_id: str) -> str:
    """The command that claims a volume or path on that node, and leaves the claims on other nodes alone."""
    numbers = {claim.spec.node_id: claim.spec.replica for claim in view.volume_claims.find("name", name)}
    free = next(number for number in count(SHARED) if number not in numbers.values())
    key = VolumeKey(name, numbers.get(node_id, free) if is_path(name) else SHARED)
    return f'"swarmlet volume claim {volume_argument(key)} {view.hostname(node_id) or "NODE"}"'
