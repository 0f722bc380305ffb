"""The steps of `compose import`: reads the project, and copies its data with `migration.compose`."""

from collections.abc import Mapping, Sequence
from typing import Any

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.cli.commands.compose import project
from swarmlet.cli.commands.compose.edits import first_line
from swarmlet.cli.commands.compose.up import read_swarm
from swarmlet.client import attention
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.work import CommandRecord
from swarmlet.compose.up.loading.reader import Application
from swarmlet.compose.up.swarm.deployed import Deployed
from swarmlet.compose.up.translation import Translation, translate
from swarmlet.migration.compose import transfer
from swarmlet.migration.compose.discovery import Discovery
from swarmlet.migration.compose.importer import Importer
from swarmlet.migration.compose.old_server import OldServer
from swarmlet.migration.compose.placement import Swarm
from swarmlet.rules.commands.notices import Notice
from swarmlet.rules.data.storage import is_shared
from swarmlet.rules.data.volumes import is_path


@attention.block()
def import_project(
    client: Client, application: Application, address: str, keys: Sequence[str], flags: Mapping[str, Any]
) -> None:
    """Copies a project's data from the Docker Compose server at `address` into the swarm.

    `keys` are the services that the user has named. Raises SwarmletError and CliError.
    """
    name = application.origin.name
    application.project.findings.check()
    record = CommandRecord.on_stack(client, name, is_partial=True)
    translation, omissions = _translate(application, keys, read_swarm(client, name).deployed)
    chosen = client.get(pb.Node, flags["node"]) if flags["node"] else None
    server = OldServer(address, name)
    with server.opened(), record:
        discovery = Discovery(server, translation, flags["from_project"] or name, flags["from_directory"])
        discovery.search(keys)
        discovery.omissions += omissions
        nodes = client.find(pb.Node)
        old_node_id = transfer.find_old_node(client, server, nodes)
        swarm = Swarm(nodes, client.find(pb.Volume), old_node_id, client.find(pb.Task))
        plan = []
        for placed in swarm.place(discovery.items, chosen):
            if is_path(placed.key.name) and is_shared(placed.node, placed.key.name):
                discovery.omissions.append(
                    f"{placed.item}: it is on a shared file system on {placed.hostname}"
                )
            else:
                plan.append(placed)
        importer = Importer(record.client, server, discovery.project, plan, flags["replace"])
        if flags["dry_run"]:
            importer.preview()
        elif plan:
            importer.carry_out(swarm, record)
    attention.add(Notice(f"NOT brought: {omission}") for omission in discovery.omissions)
    if not plan:
        raise CliError(f"{server} has no data that can be brought for project {name}")
    if not flags["dry_run"]:
        importer.conclude()


def _translate(
    application: Application, keys: Sequence[str], deployed: Deployed
) -> tuple[Translation, list[str]]:
    """Translates the named services, or else those of all profiles. Also returns what that leaves out."""
    if keys or not application.inactive:
        return translate(application, deployed), []
    try:
        whole = project.read([*application.project.section("services"), *application.inactive])
        whole.project.findings.check()
        return translate(whole, deployed), []
    except SwarmletError as error:
        names = ", ".join(sorted(application.inactive))
        omission = (
            f"the data of services with a profile ({names}), unless you give --profile: {first_line(error)}"
        )
        return translate(application, deployed), [omission]
