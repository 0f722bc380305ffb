"""Moves one host from a Docker swarm to Swarmlet: `swarm init` and `node add` with `--leave-docker-swarm`.

A record on the host keeps what Docker knew of it until the move is complete, so that an interrupted command
can be run again when the host no longer reaches a manager of Docker's.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, fields
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, fail_with
from swarmlet.client.losses import ALLOW_FLAG, refuse_data_loss
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import warn
from swarmlet.client.stalled import not_running
from swarmlet.migration.engine import Engine, Json
from swarmlet.migration.swarm import departure, importer
from swarmlet.migration.swarm.conflicts import conflicts
from swarmlet.migration.swarm.plan import MigrationPlan, make_plan, unfinished_update
from swarmlet.migration.swarm.secrets import read_secrets
from swarmlet.migration.swarm.source import DockerSwarm, hostname_of, is_manager, read_swarm
from swarmlet.provision import enroll
from swarmlet.provision.host import Host, Refused, hosts_from
from swarmlet.provision.waiting import wait_until

RECORD_FILE = "/opt/swarmlet/docker-node.json"
SNAPSHOT_FILE = "/run/swarmlet-docker-swarm.json"
"""In memory: the state of a Docker swarm of one host, with its secrets, between leaving and importing it."""
_START_TIMEOUT_SECONDS = 180.0
_TWO_MANAGERS = (
    "the swarm has two managers, and cannot be changed if either fails: "
    'add a third with "swarmlet node promote", or "swarmlet node demote" one'
)


@dataclass
class Record:
    node: Json
    """The node as Docker had it before the move."""
    network: Json
    """Docker's addresses of the node, and the swarm's address pool and VXLAN port."""
    services: list[str]
    """The services with data that wait only for this host."""
    is_last: bool
    is_drained: bool = False


class MovingHost(Host):
    """A host whose engine may still be in a Docker swarm while Swarmlet is installed."""

    def check_new(self) -> None:
        """Checks the host for a new installation, but accepts an engine in a Docker swarm."""
        self._facts.pop("docker_swarm", None)
        super().check_new()

    def say(self, text: str) -> None:
        """Prints progress, except the warning that the engine is in a Docker swarm."""
        if "the engine is in a Docker swarm" not in text:
            super().say(text)


def requested_move(hosts: Sequence[Host], flags: Mapping[str, Any]) -> Move | None:
    """Returns the move that a command's flags ask for, if any. Raises CliError."""
    if not flags["leave_docker_swarm"]:
        if flags["docker_manager"] or flags["allow_data_loss"]:
            flag = "--docker-manager" if flags["docker_manager"] else ALLOW_FLAG
            raise CliError(f"{flag} needs --leave-docker-swarm")
        return None
    if len(hosts) > 1:
        raise CliError("--leave-docker-swarm moves one host at a time")
    return Move(hosts[0], flags)


class Move:
    """The move of one host from Docker's swarm. `flags` are the command's. All methods raise CliError."""

    def __init__(self, host: Host, flags: Mapping[str, Any]) -> None:
        self._host = MovingHost(host.destination)
        self._engine = Engine(self._host)
        self._docker_manager = flags["docker_manager"]
        self._kernel_settings = not flags["no_kernel_settings"]
        self._allows_data_loss = flags["allow_data_loss"]
        self._role = "manager"
        """The host's role after the move; empty to keep the one that it has in Docker."""

    def init_swarm(
        self, options: GlobalOptions, request: pb.SwarmInitRequest, name: str
    ) -> tuple[Client, str]:
        """Takes the host out of Docker's swarm, then does `enroll.init_swarm`.

        It imports a Docker swarm of one host too, as nothing is left of that.
        """
        enroll.check_first_host(self._host, name)
        record = self._leave(None)
        if record is not None:
            _default_addresses(request, record.network)
            request.data_path_port = request.data_path_port or record.network.get("DataPathPort", 0)
            if not request.default_addr_pool and not request.subnet_size:
                request.default_addr_pool.extend(record.network.get("DefaultAddrPool") or ())
                request.subnet_size = record.network.get("SubnetSize", 0)
        client, name = enroll.init_swarm(
            options, self._host, request, name=name, kernel_settings=self._kernel_settings
        )
        if record is not None:
            self._take_over(
                client, options, record, request.availability if request.HasField("availability") else None
            )
        if record is not None and record.is_last:
            with self._host.step("import Docker's swarm"):
                if not (snapshot := self._engine.read_file(SNAPSHOT_FILE)):
                    self._engine.remove_files(RECORD_FILE)
                    raise Refused("the host was restarted before the import: deploy the stacks again")
                importer.apply_plan(client, make_plan(DockerSwarm(**snapshot)), with_registry_auth=False)
        return client, name

    def add_node(self, options: GlobalOptions, request: pb.SwarmJoinRequest, role: str) -> Client:
        """Takes the host out of Docker's swarm, then does `enroll.add_nodes`.

        Without a `role`, a manager of Docker's becomes a manager.
        """
        self._role = role
        record = self._leave(options.connect())
        if record is not None:
            _default_addresses(request, record.network)
            # Until it has its labels, which constraints may exclude.
            request.availability = pb.NODE_AVAILABILITY_PAUSE
            role = role or ("manager" if record.node["Spec"]["Role"] == "manager" else "")
        client = enroll.add_nodes(
            options, [self._host], request, role=role, kernel_settings=self._kernel_settings
        )
        if record is not None:
            self._take_over(client, options, record, None)
        return client

    def finish(self, client: Client) -> None:
        """Waits for the services that came with the host, and ends the move.

        Before the last host they may need others that have not moved, so a failure is only a warning.
        """
        record = self._read_record()
        if record is None:
            return

        def why_not() -> str:
            stalled = [
                service
                for service in not_running(client)
                if record.is_last or service.name in record.services
            ]
            return "; ".join(
                f"{name} does not run ({(task and task.status.err) or 'starting'})"
                for name, _, task in stalled
            )

        if record.is_last:
            client.update(
                pb.Cluster, None, lambda cluster: cluster.spec.labels.pop(importer.MANAGER_LABEL, None)
            )
        if why_not():
            self._host.say("waiting for the services to start")
        failure = ""
        try:
            wait_until(why_not, _START_TIMEOUT_SECONDS)
        except CliError as error:
            failure = f'{self._host} has moved, but {error}: see "swarmlet service ps"'
        self._engine.remove_files(RECORD_FILE, SNAPSHOT_FILE)
        if failure and record.is_last:
            raise CliError(failure)
        if failure:
            warn([failure], "WARNING: ")
        elif record.is_last:
            click.echo("Docker's swarm has ended, and all services run in Swarmlet.")
            click.echo('"swarmlet stack deploy --dry-run" names the edits that your files need, if any.')
            if sum(node.spec.role == pb.NODE_ROLE_MANAGER for node in client.find(pb.Node)) == 2:
                warn([_TWO_MANAGERS], "WARNING: ")
        elif record.services:
            click.echo(f"Now running in Swarmlet: {', '.join(record.services)}")
        elif importer.MANAGER_LABEL not in client.get(pb.Cluster).spec.labels:
            click.echo('Next, run "swarmlet swarm import ssh://USER@HOST" with a manager of Docker\'s swarm.')

    def _leave(self, client: Client | None) -> Record | None:
        """Takes the host out of Docker's swarm. Returns None if its move is complete.

        `client` is None for the first host.
        """
        host, engine = self._host, self._engine
        host.check()
        with host.step("check the host"):
            record = self._read_record()
            if host.membership is not None:
                return record
            info = engine.get("/info")
            state = info["Swarm"]["LocalNodeState"]
            if state == "inactive" and record is None:
                raise Refused("it is in no Docker swarm: run the command without --leave-docker-swarm")
        if state != "inactive":
            if record is not None and info["Swarm"]["NodeID"] not in ("", record.node["ID"]):
                record = None
            if record is None or not self._may_resume(client, info, record):
                record = self._drain(client, info, record)
            with host.step("stop Docker's tasks"):
                departure.wait_for_tasks(engine)
            with host.step("leave Docker's swarm"):
                if not record.is_last:
                    departure.demote(engine)
                departure.leave(engine, force=record.is_last)
                host.say("left Docker's swarm")
        with host.step("remove Docker's networks"):
            departure.clean_up(engine)
        return record

    def _may_resume(self, client: Client | None, info: Json, record: Record) -> bool:
        """Returns whether the steps up to the drain are done, and have not been undone since."""
        if client is None and record.is_last and not self._engine.read_file(SNAPSHOT_FILE):
            return False
        # A demoted host may know no manager any more.
        with suppress(CliError):
            node = self._find_manager(client, info).get(f"/nodes/{record.node['ID']}")
            return record.is_drained and node["Spec"]["Availability"] == "drain"
        return record.is_drained

    def _drain(self, client: Client | None, info: Json, earlier: Record | None) -> Record:
        """Checks the move, installs Swarmlet, and only then drains the host in Docker's swarm.

        Returns the record that it has written on the host.
        """
        host, engine = self._host, self._engine
        host.check_new()
        with host.step("check Docker's swarm"):
            manager = self._find_manager(client, info)
            self._check(client, manager, read_swarm(manager), info)
        host.install(kernel_settings=self._kernel_settings)
        with host.step("drain the host"):
            # Again: the installation takes minutes, in which tasks may have moved.
            swarm = read_swarm(manager)
            plan, record = self._check(client, manager, swarm, info)
            record.node = earlier.node if earlier is not None else record.node
            if client is not None:
                importer.update_waiting(client, plan)
            elif record.is_last:
                self._save_snapshot(swarm)
            engine.write_file(RECORD_FILE, asdict(record))
            departure.keep_unnamed_volumes(engine)
            host.say("draining it in Docker's swarm")
            departure.drain(engine, manager, swarm, plan, record.node)
            record.is_drained = True
            engine.write_file(RECORD_FILE, asdict(record))
        return record

    def _find_manager(self, client: Client | None, info: Json) -> Engine:
        """Returns the engine of a Docker manager: this host, --docker-manager, or the import's source."""
        if info["Swarm"].get("ControlAvailable"):
            return self._engine
        if info["Swarm"]["LocalNodeState"] == "locked":
            raise Refused('its engine is locked: run "docker swarm unlock" there')
        labels = client.get(pb.Cluster).spec.labels if client is not None else {}
        for host in hosts_from(filter(None, [self._docker_manager or labels.get(importer.MANAGER_LABEL)])):
            if is_manager(manager := Engine(host)):
                return manager
        addresses = (
            remote["Addr"].rpartition(":")[0] for remote in info["Swarm"].get("RemoteManagers") or ()
        )
        raise Refused(
            "it is a worker of Docker's swarm: name a manager of that swarm with --docker-manager USER@HOST "
            f"(it knows {', '.join(addresses) or 'none'}). "
            'If that swarm has ended, run "docker swarm leave" there, and add it without --leave-docker-swarm'
        )

    def _check(
        self, client: Client | None, manager: Engine, swarm: DockerSwarm, info: Json
    ) -> tuple[MigrationPlan, Record]:
        """Checks that the host can leave now, and returns the plan and the move's record. Raises CliError."""
        node = next((member for member in swarm.nodes if member["ID"] == info["Swarm"]["NodeID"]), None)
        if node is None:
            raise Refused(f"it is no node of the Docker swarm of {manager.host}: see --docker-manager")
        if (hostname := hostname_of(node)) != self._host.hostname:
            raise Refused(f'Docker knows it as {hostname}: run "systemctl restart docker" there')
        nodes = client.find(pb.Node) if client is not None else []
        plan = make_plan(swarm, nodes)
        joined = {member.description.hostname for member in nodes}
        is_last = departure.is_last(swarm, plan, node, joined)
        if node.get("ManagerStatus"):
            departure.check_quorum(swarm.nodes, node["ID"])
        departure.check_containers(self._engine)
        local = {name for name, hosts in plan.hosts.items() if hostname in hosts}
        if client is not None:
            importer.check_hostnames(client, swarm)
            fail_with(conflicts(client, plan, joined))
            # The drain would start their tasks anew, from a spec that may not work.
            updates = {service["Spec"]["Name"]: unfinished_update(service) for service in swarm.services}
            fail_with([f"service {name}: {reason}" for name, reason in updates.items() if reason])
            _check_imported(client, manager, swarm, plan, None if is_last else local)
        elif problems := [str(problem) for problem in plan.problems if is_last or problem.kind == "service"]:
            raise Refused("\n- ".join(["this could not be imported afterwards:", *problems]))
        departure.check_role(swarm, plan, node, self._role, nodes)
        if not self._allows_data_loss:
            refuse_data_loss(departure.unnamed_losses(self._engine, hostname), ALLOW_FLAG)
        state = self._engine.read_file(f"{info['DockerRootDir']}/swarm/docker-state.json") or {}
        cluster = manager.get("/swarm")
        network = {
            key: cluster[key] for key in ("DataPathPort", "DefaultAddrPool", "SubnetSize") if key in cluster
        }
        network |= {"AdvertiseAddr": info["Swarm"]["NodeAddr"], "DataPathAddr": state.get("DataPathAddr", "")}
        is_imported = client is not None or is_last
        services = sorted(name for name in local if is_imported and plan.hosts[name] <= {hostname, *joined})
        return plan, Record(node, network, services, is_last)

    def _save_snapshot(self, swarm: DockerSwarm) -> None:
        """Saves a one-host Docker swarm with its secrets to the host's tmpfs, for the later import."""
        (node,) = (member for member in swarm.nodes if member.get("ManagerStatus"))
        if node["Spec"]["Availability"] == "drain" and self._engine.read_file(SNAPSHOT_FILE):
            return
        if self._engine.shell("stat -f -c %T /run").strip() != b"tmpfs":
            raise Refused("/run is no tmpfs, and the secrets must not be written to a disk: mount one there")
        read_secrets(self._engine, swarm.secrets)
        self._engine.write_file(
            SNAPSHOT_FILE, {field.name: getattr(swarm, field.name) for field in fields(swarm)}
        )

    def _take_over(
        self,
        client: Client,
        options: GlobalOptions,
        record: Record,
        availability: pb.NodeAvailability.ValueType | None,
    ) -> None:
        """Gives the node its former labels and availability, and releases the services that wait for it."""
        previous_spec = from_docker(pb.NodeSpec, record.node["Spec"])

        def edit(node: pb.Node) -> None:
            node.spec.labels.update({**previous_spec.labels, **node.spec.labels})
            node.spec.availability = previous_spec.availability if availability is None else availability

        with self._host.step("copy its labels"):
            client.update(pb.Node, enroll.node_id_of(options, self._host), edit)
            importer.release_services(client, hostname_of(record.node))

    def _read_record(self) -> Record | None:
        content = self._engine.read_file(RECORD_FILE)
        return None if content is None else Record(**content)


def _check_imported(
    client: Client, manager: Engine, swarm: DockerSwarm, plan: MigrationPlan, only: set[str] | None
) -> None:
    """Raises Refused if a service of `only` has not been imported, and warns of images that differ.

    If `only` is None, checks all services, secrets and configs.
    """
    refused = {problem.name for problem in plan.problems if problem.kind == "service"}
    services = refused | {spec.name for spec in plan.specs.services} if only is None else only
    needed = {f"service {name}" for name in services}
    if only is None:
        needed |= {f"secret {secret['Spec']['Name']}" for secret in swarm.secrets}
        needed |= {f"config {spec.name}" for spec in plan.specs.configs}
    if missing := sorted(needed - importer.existing_objects(client)):
        raise Refused(
            f"this swarm lacks {', '.join(missing)}: "
            f'run "swarmlet swarm import {manager.host.destination.url}", '
            "or remove from Docker's swarm what you do not need"
        )
    images = {
        service.spec.name: service.spec.task_template.container_spec.image
        for service in client.find(pb.Service)
    }
    for spec in (spec for spec in plan.specs.services if spec.name in services):
        if (image := spec.task_template.container_spec.image) != images[spec.name]:
            warn([f"WARNING: service {spec.name} has {image} in Docker, and {images[spec.name]} here"])


def _default_addresses(request: pb.SwarmInitRequest | pb.SwarmJoinRequest, network: Json) -> None:
    """Defaults the request's addresses to those that Docker used, which firewalls already allow."""
    request.advertise_addr = request.advertise_addr or network["AdvertiseAddr"]
    request.data_path_addr = request.data_path_addr or network["DataPathAddr"]
