"""What nodes of one swarm agree on while they run different versions of Swarmlet.

All managers apply one log and must come to the same state by it. So a manager may write
only what all the others can apply as it does itself. Every version knows features up to
a level and says so; the leader raises the swarm's level, an entry of the log like any
other, once all managers know the next (`manager.features`). What is new is used from that
entry on, and a version that does not know the level stops there, instead of diverging.
"""

from __future__ import annotations

from swarmlet.api.errors import FailedPrecondition

FEATURE_LEVEL = 10
"""The highest feature level that this version knows.

It rises by one with every change of what entries of the log do: a new kind of object, change or
command, or another rule of `Store.apply` for those that there are, the uniqueness of names
and references between objects among them; and with another form of the snapshots that managers
send each other. Until the swarm has that level (`Tables.feature_level`), nothing of the kind
is written, and the old rules hold.

A field of a spec that needs a level has it in the proto: `field_marks.require_features` checks that.
Fields that are only stored need no level: managers that do not know them keep them. Nor do messages
between managers and agents, as both ignore what they do not know; where that is not enough, a
node's description says which level its version knows.

1: the first that there is; it asks for nothing that versions before it do not do.
2: volume claims; networks with the drivers of plugins.
3: controlled deployments, their history and authors; routes and certificates; more kinds of networks.
4: secrets and configs that change with their services; secrets as variables; single writers; backups of
   volumes; files of Compose projects; pushed images; options of routes, trusted proxies, wildcards, the DNS
   challenge and external account binding.
5: project folders that keep what tasks write; backups of databases, and their rehearsals.
6: claims for paths of a node; one-off tasks with settings of their own; mounted files of a project that keep
   what tasks save.
7: disruption budgets; causes beside the texts of errors.
8: records of work that has several steps; node certificates that begin with their root; steps of the leader's
   clock.
9: last good revisions.
10: the overlay filter; updates of a node that list only the volumes that were added or removed.
"""
VOLUME_CLAIMS_LEVEL = 2
NETWORK_PLUGINS_LEVEL = 2
DEPLOYMENTS_LEVEL = 3
ROUTES_LEVEL = 3
NETWORK_OPTIONS_LEVEL = 3
IPV6_PORTS_LEVEL = 3
VOLUME_SAFEGUARDS_LEVEL = 4
BACKUPS_LEVEL = 4
SECRET_VARIABLES_LEVEL = 4
DEFERRED_DATA_LEVEL = 4
ROUTE_OPTIONS_LEVEL = 4
PROJECT_FILES_LEVEL = 4
PUSHED_IMAGES_LEVEL = 4
DNS_CHALLENGE_LEVEL = 4
"""Also external account binding, and routes for wildcards."""
ROUTE_TRAFFIC_LEVEL = 4
"""The router's access log and login, routes that move between services, and hooks under routed names."""
PORT_CHECKS_LEVEL = 4
"""Agents of this level report a task as running only once the ports of its routes are open."""
PROJECT_FOLDERS_LEVEL = 5
DATABASE_BACKUPS_LEVEL = 5
DEPLOYMENT_RECORDS_LEVEL = 5
"""Managers of this level store with a revision which deployment has made it."""
PATH_CLAIMS_LEVEL = 6
RUN_SPECS_LEVEL = 6
SAVED_FILES_LEVEL = 6
COMPOSE_IMPORT_LEVEL = 6
REBALANCE_RESULTS_LEVEL = 7
"""Leaders of this level store how a rebalance has ended, so a command can wait for that."""
CAUSES_LEVEL = 7
"""Leaders of this level store a cause beside an error's text. An older one would change only the text."""
DATA_FOLDERS_LEVEL = 7
"""Nodes of this level keep an image's files out of a project's data folders, and join nested ones.

They also report the first write to an empty volume at once, and not only when its task ends.
"""
CLOCK_STEPS_LEVEL = 8
"""Leaders of this level record the steps of their clocks, and count the tasks of each slot."""
WORK_LEVEL = 8
STOP_SETTINGS_LEVEL = 8
"""Nodes of this level stop a task by the settings that come with the order to stop."""
SIGNING_TIME_LEVEL = 8
"""Nodes of this level read when their certificate was signed, and managers can sign their own.

Older ones count its age from its start, and would renew one that begins with its root without end.
"""
LAST_GOOD_LEVEL = 9
"""Leaders of this level maintain `Service.last_good`. An older one would let it become stale."""
MEASURED_MEMORY_LEVEL = 9
"""Nodes of this level keep the leader's figures of their memory up to date."""
BOUND_VOLUMES_LEVEL = 10
"""Nodes of this level restore a volume whose driver options bind a folder."""
VOLUME_DIFFERENCES_LEVEL = 10
RIVAL_RUNS_LEVEL = 10
"""Leaders of this level run a single writer's `service_spec` without `accepts_second_writer`."""


class VersionTooOld(FailedPrecondition):
    """The swarm uses features that this version does not know, so this manager must stop."""


def require_level(used: int, supported_level: int = FEATURE_LEVEL) -> None:
    """Raises VersionTooOld for a state that only a newer version can read."""
    if used > supported_level:
        raise VersionTooOld(
            f"the state of the swarm has feature level {used}, and the version of Swarmlet on this node "
            f"knows none above {supported_level}: install a newer one here"
        )


def require_feature(what: str, needed: int, level: int) -> None:
    """Raises FailedPrecondition while the swarm's `level` is below the one that `what` needs."""
    if level < needed:
        raise FailedPrecondition(
            f"{what} needs feature level {needed}, and the swarm has {level}: "
            'upgrade all managers first; "swarmlet node ls" shows their versions'
        )
