"""Stands in for the steps that `node reboot`, `node upgrade` and `node rm --uninstall` run on hosts."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from swarmlet.client.remote import session
from swarmlet.provision import remove, upgrade
from swarmlet.provision.host import Host
from tests.sim.harness.operators import lockstep
from tests.sim.harness.world.cluster_world import ClusterWorld

REBOOT_SECONDS = 20.0
"""Long enough for tasks to move, as they do when a host shuts down."""


@contextmanager
def hosts_without_ssh(world: ClusterWorld, gone: set[str]) -> Iterator[None]:
    """Hosts that are uninstalled are added to `gone`."""
    reboots = dict.fromkeys(world.hosts, 0)

    async def reboot(name: str) -> None:
        with world.disturbed_for(REBOOT_SECONDS):
            world.crash(name, power=True)
        # Not from the command's process: the daemon would become a part of that.
        world.loop.call_later(REBOOT_SECONDS, world.start, name)
        await asyncio.sleep(REBOOT_SECONDS)
        reboots[name] += 1

    def step(host: Host, name: str, *words: str) -> dict[str, str]:
        node = host.destination.host
        if name == "end_boot" and words == (f"boot-{reboots[node]}",):
            lockstep.block_on(lambda: reboot(node))
        facts = {"system": "Linux", "apt": "yes", "systemd": "yes", "engine": "yes"}
        return {**facts, "node": f"active,{node},simulated", "boot": f"boot-{reboots[node]}"}

    def uninstall(_options: object, host: Host, **_: object) -> None:
        gone.add(host.destination.host)

    with (
        mock.patch.object(session, "run", lambda *_, **__: session.Completed(0, b"0 root", "")),
        mock.patch.multiple(Host, _run=step, build_release=lambda _: [], activate=lambda _: None),
        mock.patch.object(remove, "_uninstall", uninstall),
        mock.patch.object(upgrade, "is_begun", lambda _: True),
    ):
        yield
