"""All that this release sends or decodes only for daemons and clients of the last one, 0.11.

The next release can delete this module, and stop setting these fields. They all mean "my version can", and
only 0.11 reads them:

- `Hello.takes_changes`: without it, a leader sends whole entries of the endpoint table.
- `Hello.checks_tasks`: without it, a leader does not wait for a returning node's report of its tasks.
- `SessionInfo.evicts_unhealthy`: without it, an agent stops all unhealthy tasks at once.
- `Assignments.lists_all_nodes`: without it, an agent takes every address for a node's.
- `GetWorkResponse.is_supported`: without it, a client deploys without a command record.
- `MoveVolumeRequest.takes_others`: without it, a leader moves a volume without its companions.

Two more things serve only 0.11: `manager/orchestrator/earlier_leaders.py`, which derives the records that its
leaders do not store, and the names of the modules that `node/__init__.py` lists.
"""

from copy import deepcopy

from swarmlet.api import pb


def decoded_endpoints(service: pb.ServiceEndpoints) -> pb.ServiceEndpoints:
    """Returns an entry of the endpoint table without the encodings that a leader of 0.11 applies.

    Such a leader moves IPv6 host addresses to `ipv6_ports`, writes a wildcard's "*." as "_.", and lets
    a placeholder without port and options follow some routes.
    """
    if not service.ipv6_ports and not service.routes:
        return service
    decoded = deepcopy(service)
    addresses = {(port.protocol, port.published_port): port.host_ip for port in service.ipv6_ports}
    decoded.ClearField("ipv6_ports")
    for port in decoded.ports:
        port.host_ip = addresses.get((port.protocol, port.published_port), port.host_ip)
    decoded.ClearField("routes")
    decoded.routes.extend(route for route in service.routes if route.target_port or route.HasField("options"))
    for route in decoded.routes:
        if route.host.startswith("_."):
            route.host = "*" + route.host.removeprefix("_")
    return decoded
