"""Notices when the host loses the address that this node advertises, for example with a new DHCP lease.

A node whose address the user did not specify moves to the new one; a manager does so only if the host has no
other. Any other node reports that it is unavailable, since nothing would reach its tasks. An address that was
never on the host, such as a router's, is ignored.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace

import structlog

from swarmlet.api.errors import InvalidArgument
from swarmlet.network.proxy.port_probes import can_bind, is_here
from swarmlet.node.config import DaemonConfig
from swarmlet.node.host.advertise import listen_address, with_current_address, with_data_path
from swarmlet.node.state.directory import Membership, StateDir
from swarmlet.node.swarm import SwarmNode
from swarmlet.transport.addresses import host_of, is_unspecified, join_address, split_address

CHECK_SECONDS = 1.0
CONNECT_SECONDS = 2.0
GONE_SECONDS = 5.0
"""How long the address may be missing, as while an interface is configured again."""

log = structlog.get_logger(__name__)


def save_if_moved(state: StateDir, before: Membership, now: Membership) -> Membership:
    """Saves the membership `now` if it differs from `before`, and returns it as saved.

    The node's agent and manager report a new address to the other nodes.
    """
    if now.advertise_addr != before.advertise_addr:
        log.warning(
            "this node has a new address", old_address=before.advertise_addr, new_address=now.advertise_addr
        )
        # At once: the daemon may be stopped, and the address lost, before the next check.
        now = replace(now, was_local=is_here(host_of(now.advertise_addr)))
    if now != before:
        state.save_membership(now)
    return now


async def with_start_address(membership: Membership, config: DaemonConfig) -> Membership:
    """Returns the membership with the address at which the node starts. Raises as `with_current_address`.

    Without flags, that is the host's only address. But at a boot, a tunnel may come later than the daemon. So
    a node that loses an address of its host must reach another manager from the new one. An only manager has
    nobody to ask, and remembers the address that it had.
    """
    current = with_current_address(membership, config)
    host = host_of(current.advertise_addr)
    is_named = config.advertise_addr or current.chosen_beside is not None
    if is_named and current.was_local and can_bind(host):
        # With ip_nonlocal_bind, release 0.10 has recorded a router's address as the host's own.
        current = replace(current, was_local=is_here(host))
    has_flag = (
        config.advertise_addr
        or current.chosen_interface
        or not is_unspecified(host_of(listen_address(membership, config)))
    )
    others = [manager for manager in membership.managers if manager != membership.advertise_addr]
    is_guess = not has_flag and membership.was_local and host != host_of(membership.advertise_addr)
    if is_guess and others and await _source_towards(others) != host:
        return with_data_path(membership, "", config)
    if is_guess and not others and current.advertise_addr != membership.former_addr:
        return replace(current, former_addr=membership.advertise_addr)
    return current


async def watch_address(
    current: Callable[[], SwarmNode | None],
    config: DaemonConfig,
    move: Callable[[SwarmNode, str], Awaitable[None]],
) -> None:
    """Moves the node, or marks it unavailable, whenever its host loses the advertised address.

    Runs until cancelled. `move` restarts the node at another address.
    """
    loop = asyncio.get_running_loop()
    seen_at = loop.time()
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        swarm = current()
        if swarm is None or not _has_lost_address(swarm):
            seen_at = loop.time()
            if swarm is not None:
                swarm.agent.set_unavailable_reason("")
        elif address := await _new_address(swarm, config):
            await move(swarm, address)
        elif loop.time() - seen_at >= GONE_SECONDS:
            swarm.agent.set_unavailable_reason(
                f"its host no longer has the address {host_of(swarm.membership.advertise_addr)}: give it "
                "back, or restart the daemon, if necessary with another --advertise-addr"
            )


def _has_lost_address(swarm: SwarmNode) -> bool:
    """Whether the host had the advertised address, and lacks it now. Records when the host first has it."""
    if is_here(host_of(swarm.membership.advertise_addr)):
        if not swarm.membership.was_local:
            swarm.remember(replace(swarm.membership, was_local=True))
        return False
    # An only manager reaches itself without it, as on a laptop that has left its network.
    is_alone = swarm.manager is not None and len(swarm.manager.raft.members) < 2
    return swarm.membership.was_local and not is_alone


async def _new_address(swarm: SwarmNode, config: DaemonConfig) -> str:
    """Returns the node's new advertise address; empty if a user chose the old one, or there is no other."""
    membership = swarm.membership
    if config.advertise_addr or membership.chosen_interface or swarm.manager is not None:
        # The address that a restart would choose. The flag may name an interface that has none for a moment.
        with suppress(InvalidArgument):
            address = (await with_start_address(membership, config)).advertise_addr
            return "" if address == membership.advertise_addr else address
        return ""
    if membership.chosen_beside == "" or not is_unspecified(host_of(listen_address(membership, config))):
        return ""
    host = await _source_towards(membership.managers)
    return host and join_address(host, split_address(membership.advertise_addr)[1])


async def _source_towards(managers: Sequence[str]) -> str:
    """Returns the source IP of a connection to the first manager that accepts one; empty if none does."""
    loop = asyncio.get_running_loop()
    for manager in managers:
        with suppress(OSError):
            async with asyncio.timeout(CONNECT_SECONDS):
                transport, _ = await loop.create_connection(asyncio.Protocol, *split_address(manager))
            host = str(transport.get_extra_info("sockname")[0])
            transport.close()
            return host
    return ""
