"""This node in its swarm: always an agent, and a manager while the node has that role.

Follows the role that the cluster wants. An error that the node cannot survive (a disk that fails to
store the managers' log) ends the daemon. The manager's code is imported where it is used: see
`manager_loader`.
"""

import asyncio
import contextlib
import random
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import structlog

from swarmlet.agent.agent import Agent
from swarmlet.agent.manager_client import ManagerClient
from swarmlet.agent.task_store import FileTaskStore
from swarmlet.api import pb
from swarmlet.api.errors import (
    AlreadyExists,
    FailedPrecondition,
    NotFound,
    SwarmletError,
    Unavailable,
    UnknownOutcome,
)
from swarmlet.api.ids import new_id
from swarmlet.api.wire import SCHEDULES_PAUSED, UNLOCK_KEY_NOT_STORED
from swarmlet.backups.dump_pipe import pipe_dump
from swarmlet.ca.identity import Identity
from swarmlet.ca.keyring import SealBroken
from swarmlet.control.serving.quorum_errors import CERTAIN_SECONDS, lost_seconds
from swarmlet.https.agent.hooks import HookRelay
from swarmlet.https.agent.routers import Routers
from swarmlet.node import manager_loader
from swarmlet.node.config import DaemonConfig
from swarmlet.node.connection_warnings import (
    certificate_remedy,
    containers_left_warning,
    no_response,
    promotion_warning,
)
from swarmlet.node.host.advertise import address_from_here, listen_address
from swarmlet.node.host.networks import network_of, table_file
from swarmlet.node.host.notice_channel import IngressChannel
from swarmlet.node.host.runtimes import memory_meter, start_cleanup, why_unresponsive
from swarmlet.node.process.memory import trim_periodically
from swarmlet.node.referrals import KnownMembers, Referrals
from swarmlet.node.role import RETRY_SECONDS, ManagerPortTaken, Promotion, RoleFollower
from swarmlet.node.security.cert_renewal import CertificateRenewer
from swarmlet.node.security.copies import CopyMark, OriginalAnswers, answers_at
from swarmlet.node.state.directory import Membership, StateDir
from swarmlet.node.state.keystore import KeyStore
from swarmlet.runtime.base import Runtime, Usage
from swarmlet.transport.addresses import split_address
from swarmlet.transport.bootstrap import AGENT_PROTOCOL
from swarmlet.transport.dialer import Dialer
from swarmlet.util.plurals import counted
from swarmlet.util.task_set import cancel, run_to_completion

if TYPE_CHECKING:
    from swarmlet.node.manager.manager import Manager

DEMOTION_SECONDS = 20.0
ENGINE_SECONDS = 10.0
REMOVAL_STALL_SECONDS = 30.0
SAVE_AGAIN_SECONDS = 10.0
REACH_SECONDS = 2.0
"""How long this node may take to answer itself."""

log = structlog.get_logger(__name__)


class SwarmNode:
    """A node's agent, network, certificate renewal and optional manager. Call `start`, then `stop`."""

    def __init__(
        self,
        *,
        config: DaemonConfig,
        state: StateDir,
        identity: Identity,
        keystore: KeyStore,
        membership: Membership,
        runtime: Runtime,
        now: Callable[[], datetime],
        rng: random.Random,
        failure: asyncio.Future[None],
    ) -> None:
        """Builds the components without starting the agent. `failure` receives the node's fatal error."""
        self._config = replace(config, listen_addr=listen_address(membership, config))
        self._state = state
        self._renewer = CertificateRenewer(
            identity=identity,
            save=keystore.save,
            managers=lambda: self.membership.managers,
            own_authority=lambda: self.manager.certificate_authority if self.manager is not None else None,
            own_signer=lambda: self.manager.sign_own_certificate if self.manager is not None else None,
            session_channel=lambda: self._link.session_channel,
            changed=self._identity_changed,
            now=now,
            rng=rng,
        )
        self.keystore = keystore
        self.membership = membership
        self._is_unsaved = asyncio.Event()
        self._now = now
        self._rng = rng
        self.manager: Manager | None = None
        self.error = ""
        """Why this node can no longer take part in the swarm, for the user; empty while it can."""
        self._copy = CopyMark(state.worker / "copy")
        self._failure = failure
        self.promotion = Promotion(lambda: self.agent.describe_again())
        self._has_raft_log = False
        """Whether the log of the manager that last failed to start has entries."""
        self._role = RoleFollower(
            certified=lambda: self.identity.role,
            has_manager=lambda: self.manager is not None,
            renew=self._prepare_role,
            begin_manager=self._start_manager,
            failed=self._note_role_failure,
        )
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_stopping = False
        self._has_had_session = asyncio.Event()
        self._leader_generation = 0
        self._was_demoted = False
        self.network = network_of(
            membership,
            config,
            state,
            runtime,
            standalone_changed=lambda: self.agent.describe_again(),
            cut_off_seconds=lambda: self.agent.cut_off_seconds,
        )
        self._dial = Dialer(lambda: self.identity, AGENT_PROTOCOL)
        self._link = ManagerClient(
            membership.managers,
            channel=lambda address: self._renewer.any_manager(self._dial_address(address)),
            dial=lambda peer, address, protocol: self._dial(peer, self._dial_address(address), protocol),
            on_managers=self._managers_changed,
            rng=rng,
            known_otherwise=self._known_managers,
        )
        self._members = KnownMembers(
            tables=table_file(state, self.network.table_after_reboot),
            path=state.worker / "members.json",
            node_id=identity.node_id,
            port=split_address(membership.advertise_addr)[1],
        )
        self._referrals = Referrals(
            identity=lambda: self.identity,
            listen_addr=self._config.listen_addr,
            members=self._members,
            session_managers=lambda: self._link.addresses if self.is_connected else (),
            cut_off_seconds=lambda: self.agent.cut_off_seconds,
            tasks=lambda: (machine.task for machine in self.agent.machines()),
        )
        self._runtime = runtime
        self.routers = Routers(HookRelay(self._link.call_hook), now)
        self.agent = Agent(
            node_id=identity.node_id,
            runtime=runtime,
            link=self._link,
            network=self.network,
            address=split_address(membership.advertise_addr)[0],
            boot_id=new_id(rng),
            journal=FileTaskStore(state.worker / "tasks"),
            hooks=self.routers,
            pipe_output=pipe_dump,
            tables=self._members,
            on_session=self._session_changed,
            tls_info=lambda: self.identity.tls_info(),
            certificate_dates=lambda: (self.identity.not_before, self.identity.not_after),
            standalone_containers=self.network.guests,
            describe_network=self._describe,
            probe_paths=self.network.probe_paths,
            notice_channel=IngressChannel(lambda: self.identity, self.network.ingress_socket),
            measure_memory=memory_meter(runtime),
            is_reboot_required=Path("/run/reboot-required").exists,
            now=now,
            rng=rng,
        )
        self.image_cleanup = start_cleanup(runtime, state, self.agent.describe_again)
        self.disk_space = runtime.disk_space

    @property
    def identity(self) -> Identity:
        """The node's present identity."""
        return self._renewer.identity

    @property
    def is_connected(self) -> bool:
        """Whether the agent has a session with the leader."""
        return self.agent.is_connected

    @property
    def has_expired(self) -> bool:
        """Whether the node's certificate has expired."""
        return self._renewer.is_expired

    async def reaches_itself(self) -> bool:
        """Whether this manager, and no other, answers at the address that it advertises."""
        address = self.membership.advertise_addr
        return await answers_at(self._dial, self.identity.node_id, address, REACH_SECONDS)

    def _dial_address(self, address: str) -> str:
        """Returns the address to dial for a manager: the local listener's for this node itself."""
        advertised_address = "" if self._copy.reason else self.membership.advertise_addr
        return address_from_here(address, advertised_address, self._config.listen_addr)

    async def task_usages(self) -> list[tuple[pb.Task, Usage]]:
        """The present resource usage of the tasks on this node."""
        return await self.agent.usages()

    async def start(self, *, is_restart: bool = False) -> None:
        """Starts the network, the manager if this node is one, and the agent.

        Raises an error that keeps the manager from starting; the agent starts without any manager.
        After a restart, a node that has no vote does not need its manager's ports.
        """
        await self.network.start()
        if self.identity.role == pb.NODE_ROLE_MANAGER and not self._copy.reason:
            try:
                await self._start_manager()
            except OriginalAnswers as error:
                await asyncio.to_thread(self._copy.set, error)
            except ManagerPortTaken as error:
                if not is_restart or not await self._has_no_vote():
                    raise
                log.warning("this node starts without its manager", reason=error.message)
        if self._copy.reason:
            self._spawn(self._stay_out_as_copy(), "agent")
            return
        self._spawn(self._run_agent(), "agent")
        self._spawn(self._role.run(), "role")
        self._spawn(self._referrals.run(), "referrals")
        self._spawn(self._renewer.run(), "certificate")
        self._spawn(self._save_managers_loop(), "notes")
        self._spawn(trim_periodically(lambda: self.manager is not None), "memory")

    async def _has_no_vote(self) -> bool:
        """Whether this manager was never filled by a leader, or the leader now certifies it as a worker."""
        from swarmlet.node.backup.repair import is_only_manager

        if is_only_manager(self.membership):
            return False
        if not self._has_raft_log:
            return True
        with contextlib.suppress(SwarmletError):
            await self._prepare_role()
        return self.identity.role == pb.NODE_ROLE_WORKER

    def _describe(self, description: pb.NodeDescription) -> None:
        self.network.describe(description)
        description.promotion_error = self.promotion.error

    def _note_role_failure(self, error: Exception) -> None:
        # Without a session, the cause is the missing leader.
        if self.is_connected:
            self.promotion.note_failure(error)

    def fill_info(self, response: pb.SwarmInfoResponse) -> None:
        """Adds this node's own information about itself and its swarm."""
        response.local_node_state = pb.LOCAL_NODE_STATE_ERROR if self.error else pb.LOCAL_NODE_STATE_ACTIVE
        response.error = self.error
        response.node_id = self.identity.node_id
        response.cluster_id = self.identity.cluster_id
        response.node_addr = split_address(self.membership.advertise_addr)[0]
        response.session_transport = self._link.transport if self.is_connected else ""
        response.certificate_expired = self.has_expired
        self.network.fill_info(response)
        if self.agent.why_not_ready:
            response.warnings.append(f"This node can run no tasks: {self.agent.why_not_ready}")
        if count := len(self.agent.unreachable_nodes):
            response.warnings.append(
                f"This node cannot reach {counted(count, 'other node')}, and sends requests "
                "to the remaining tasks of each service."
            )
        is_being_promoted = self.promotion.is_pending and self.is_connected
        if is_being_promoted:
            response.warnings.append(promotion_warning(self.promotion.error))
        if self.manager is not None:
            response.control_available = True
            response.warnings.extend(self.manager.warnings)
            response.managers.extend(self.manager.manager_addresses())
            leader = self.manager.raft.leader
            response.leader_id = leader.node_id if leader is not None else ""
            response.feature_level = self.manager.store.view.feature_level
            cluster = self.manager.store.view.cluster() or pb.Cluster()
            response.schedules_paused = cluster.HasField("recovery")
            if response.schedules_paused:
                response.warnings.append(SCHEDULES_PAUSED)
            if not self.keystore.keys.is_followed(cluster.unlock_key, cluster.version.index):
                response.warnings.append(UNLOCK_KEY_NOT_STORED)
            notifications = cluster.notifications
            response.notifies = bool(notifications.url)
            if notifications.error:
                response.warnings.append(f"The last notification could not be posted: {notifications.error}")
            response.majority_lost_seconds = lost_seconds(self.manager.raft)
            response.raft_conditions.CopyFrom(self.manager.raft.conditions())
            if leader is None and not is_being_promoted:
                from swarmlet.node.manager.own_tasks import ended_tasks_warning

                response.warnings.append(self.manager.no_leader().message)
                ended = ended_tasks_warning(self.manager.store.view, self.agent.machines())
                response.warnings.extend(filter(None, [ended]))
            response.warnings.extend(filter(None, [self._certificate_error()]))
        else:
            response.warnings.extend(filter(None, [self.without_managers()]))
            response.managers.extend(
                pb.ManagerAddress(address=address) for address in self.membership.managers
            )

    async def stop(self) -> None:
        """Stops the agent, the manager and the network. The swarm's tasks keep running."""
        self._is_stopping = True
        await cancel(*self._tasks)
        await self.agent.stop()
        await self._link.close()
        # First: a leader must not judge its own node by the silence of the agent that has just stopped.
        if self.manager is not None:
            await self.manager.stop()
        await self.network.close()
        await self._runtime.close()

    async def _run_agent(self) -> None:
        """Runs the agent, and removes all tasks if the leader rejects this node as removed or as a copy."""
        try:
            await self.agent.run()
        except asyncio.CancelledError:
            if self._is_stopping:
                raise
            # A node without an agent that nobody notices is worse than a daemon that starts again.
            raise RuntimeError("the agent was cancelled from within") from None
        except NotFound as error:
            # The leader says so from complete state: this node was removed.
            self.error = (
                f'{error.message}: run "swarmlet swarm leave --force" on it, and then '
                '"swarmlet swarm join" to let it join again as a new node'
            )
            log.error("this node was removed from the swarm; its tasks are stopped", remedy=self.error)
            await cancel(*(task for task in self._tasks if task.get_name() in ("role", "join")))
            # Nobody tells a removed node that it has left the Raft group. Without a demotion, a swarm that
            # was recreated may have removed it, and then only its log may have the old group's last changes.
            if self.manager is not None and self._is_demoted(self.manager):
                self.manager.stop_rejected()
                await self._wait_for_demotion()
            await self._tear_down()
        except AlreadyExists as error:
            await asyncio.to_thread(self._copy.set, error)
            await self._stay_out_as_copy()

    async def _stay_out_as_copy(self) -> None:
        """Reports that this server is a copy of another node's, and ends its manager, tasks and networks."""
        self.error = self._copy.advice
        log.error("this server is a copy of another node, and is refused", remedy=self.error)
        await cancel(*(task for task in self._tasks if task.get_name() in ("role", "join", "certificate")))
        self._spawn(self.agent.report_copy(), "copy")
        await self._tear_down()

    async def _tear_down(self) -> None:
        """Stops the manager, and removes this node's tasks and networks."""
        await cancel(*(task for task in self._tasks if task.get_name() == "referrals"))
        manager, self.manager = self.manager, None
        if manager is not None:
            await run_to_completion(manager.stop())
        await self.agent.remove_all_tasks()
        await self.network.clear()

    async def leave_group(self) -> str:
        """Removes this manager from the raft group if the others can do without it; call it only to leave.

        Otherwise returns a warning with the reason, for a user who wants to leave all the same.
        """
        # Its tasks may take long to end. Meanwhile it must not ask the group to let it in again.
        joining = [task for task in self._tasks if task.get_name() in ("role", "join")]
        await cancel(*joining)
        if self.manager is None or len(self.manager.raft.members) < 2:
            return ""
        from swarmlet.node.manager.membership import leave_group, left_behind_warning

        try:
            others = [address for address in self.membership.managers if address != self.manager.address]
            await leave_group(others, self.manager.raft, self._renewer.any_manager)
        except SwarmletError as error:
            log.warning("leaving the swarm without giving up this manager's vote", error=str(error))
            return left_behind_warning(self.manager.raft, error.message)
        return ""

    @property
    def _cut_off_seconds(self) -> float:
        """Returns for how long this node has lacked a leader; 0 if connected, not ready or failed."""
        # A node that is not ready has no session, even if there is a leader.
        return 0.0 if self.agent.why_not_ready or self.error else self.agent.cut_off_seconds

    def without_managers(self) -> str:
        """A warning once this node has not reached a leader for long; empty otherwise."""
        seconds = self._cut_off_seconds
        if seconds < CERTAIN_SECONDS and not self._renewer.refusal:
            return ""
        return self._certificate_error() or no_response(self.membership.managers, seconds, self._now())

    def _certificate_error(self) -> str:
        """Returns `certificate_remedy` if this node's certificate is not valid; empty otherwise."""
        return certificate_remedy(self.identity, self._now(), self._renewer.refusal)

    async def _require_worker(self) -> None:
        """Raises FailedPrecondition on a manager. Waits for one that has just been demoted."""
        is_to_be_worker = self._role.wanted == pb.NODE_ROLE_WORKER
        if self.manager is not None and (is_to_be_worker or self._is_demoted(self.manager)):
            await self._wait_for_demotion()
        if self.manager is not None:
            from swarmlet.node.manager.quorum_warnings import manager_leave_warning

            view = self.manager.store.view
            raise FailedPrecondition(manager_leave_warning(self.manager.raft, view.hostname))

    def _is_demoted(self, manager: Manager) -> bool:
        """Whether this manager knows that its own Raft group has demoted it."""
        local_node = manager.store.view.nodes.get(self.identity.node_id)
        # The group may remove this manager before its own log has applied the demotion.
        return self._was_demoted or (local_node is not None and local_node.spec.role == pb.NODE_ROLE_WORKER)

    async def _wait_for_demotion(self) -> None:
        """Waits until the manager has stopped and discarded its state, but not for ever."""
        managing = [task for task in self._tasks if task.get_name() == "manager"]
        await asyncio.wait(managing, timeout=DEMOTION_SECONDS)

    async def leave(self, *, force: bool) -> list[str]:
        """Gives up this node's vote, tasks and networks; returns warnings. Call `stop` afterwards.

        Unless forced, raises FailedPrecondition, with nothing changed, on a manager and if the engine
        does not answer.
        """
        if not force:
            await self._require_worker()
        engine_error = await why_unresponsive(self._runtime, ENGINE_SECONDS)
        if engine_error and not force:
            raise FailedPrecondition(
                f"this node cannot remove its tasks, because its engine does not answer ({engine_error}). "
                "Start the engine and try again, or use --force to leave the containers behind"
            )
        warnings = [await self.leave_group()]
        self._is_stopping = True
        await cancel(*(task for task in self._tasks if task.get_name() == "agent"))
        await self.agent.stop()
        if not engine_error and (remaining_count := await self.agent.remove_all_tasks(REMOVAL_STALL_SECONDS)):
            engine_error = f"the daemon's log has its errors for {counted(remaining_count, 'task')}"
        if engine_error:
            warnings.append(containers_left_warning(self.identity.node_id, engine_error))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ENGINE_SECONDS if engine_error else None):
                await self.network.clear()
        return list(filter(None, warnings))

    def _spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> None:
        task = asyncio.create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Forgets a finished background task, and reports its exception as the node's fatal error."""
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None and not (self._is_stopping or self._failure.done()):
            self._failure.set_exception(error)

    async def _prepare_role(self) -> None:
        """Loads the manager's code, and gets a certificate for the role that the leader wants."""
        # First, so that a node that cannot load it stays a worker by its certificate.
        await manager_loader.load()
        await self._renewer.renew()
        if self.identity.role == pb.NODE_ROLE_WORKER:
            # A manager that never started has left its files. Whether its group was replaced is not known.
            await asyncio.to_thread(self.keystore.end_manager, keep_aside=self._has_raft_log)

    async def _start_manager(self) -> None:
        await manager_loader.load()
        from swarmlet.node.backup.repair import with_remedy
        from swarmlet.node.manager.manager import Manager
        from swarmlet.raft.directory import LogDiverged
        from swarmlet.raft.snapshot import SnapshotCorrupt
        from swarmlet.raft.wal import JournalCorrupt

        try:
            manager = Manager(
                config=self._config,
                state=self._state,
                keystore=self.keystore,
                # The old key was readable on disk.
                just_locked=self._renewer.renew_soon,
                identity=lambda: self.identity,
                advertise_addr=self.membership.advertise_addr,
                read_own_logs=self.agent.read_logs,
                now=self._now,
                rng=self._rng,
            )
        except (JournalCorrupt, SnapshotCorrupt, SealBroken, LogDiverged) as error:
            raise with_remedy(error, self._state, self.membership) from error
        try:
            # First: with an expired certificate, a copy could not find out that its original answers.
            await self._renewer.sign_if_invalid(manager.sign_own_certificate)
            await self._referrals.release_port()
            await manager.start()
        except BaseException:
            self._has_raft_log = manager.raft.core.last_index > 1
            await run_to_completion(manager.stop())
            raise
        self.manager = manager
        self._spawn(self._run_manager(manager), "manager")
        if not manager.is_member:
            self._spawn(self._join_group(manager), "join")

    async def _run_manager(self, manager: Manager) -> None:
        """Runs the manager until it is removed from the Raft group, then stops it and discards its state."""
        from swarmlet.node.backup.repair import with_remedy
        from swarmlet.raft.directory import LogDiverged, note_diverged
        from swarmlet.raft.node import RaftStopped

        try:
            await manager.run()
        except RaftStopped as error:
            if not isinstance(error.__cause__, LogDiverged):
                raise
            with contextlib.suppress(OSError):
                await asyncio.to_thread(note_diverged, self._state.raft, error.__cause__)
            raise with_remedy(error.__cause__, self._state, self.membership) from error
        log.info("this node is no longer a manager")
        async with self._role.changing:
            self.manager = None
            # The next manager on this node needs its ports and files.
            await run_to_completion(manager.stop())
            # A demoted manager keeps nothing of the cluster's secrets.
            # An empty log, as after a restart, must not replace the one that was put aside before.
            superseded = manager.raft.core.was_superseded and manager.raft.core.last_index > 1
            while True:
                try:
                    await asyncio.to_thread(self.keystore.end_manager, keep_aside=superseded)
                    break
                except OSError as error:
                    log.warning("cannot put this manager's old log away yet", error=str(error))
                    await asyncio.sleep(RETRY_SECONDS)
        self._role.manager_ended()

    async def rejoin(self, address: str, token: str) -> None:
        """Renews the certificate with a join token at `address`, and saves the managers. Raises."""
        managers = await self._renewer.rejoin(address, token)
        # All the managers that this node knew may have been replaced.
        self.remember(replace(self.membership, managers=tuple(managers)))

    async def join_as_manager(self) -> None:
        """Joins the raft group; raises the reason if that fails.

        After UnknownOutcome the node must stay in the swarm, where it keeps trying.
        """
        from swarmlet.node.manager.membership import RefusedByLeader

        manager = self.manager
        assert manager is not None
        try:
            await self._try_join(manager)
        except SwarmletError as error:
            # A leader gives a vote only to a manager that has received its log.
            if isinstance(error, RefusedByLeader) or manager.raft.core.last_index <= 1:
                raise Unavailable(error.message) if isinstance(error, UnknownOutcome) else error from None
            raise UnknownOutcome(
                f"the leader has not confirmed this manager ({error.message}). The others may already need "
                'its vote, so it stays in the swarm and keeps trying: "swarmlet node ls" shows when it has '
                'joined. To give up, run "swarmlet swarm leave --force"'
            ) from error

    async def _join_group(self, manager: Manager) -> None:
        """Retries joining the Raft group until that succeeds. Stops the manager if the leader refuses it."""
        from swarmlet.node.manager.membership import RefusedByLeader

        # The manager's own log does not tell when it has joined: until it is complete, it may show old
        # members.
        while self.manager is manager:
            try:
                await self._try_join(manager)
                return
            except RefusedByLeader as error:
                log.info("not accepted as a manager", reason=error.message)
                await self._dismiss(manager)
                return
            except SwarmletError as error:
                log.warning("not accepted as a manager yet", error=str(error))
                self._note_role_failure(error)
            await asyncio.sleep(RETRY_SECONDS)

    async def _dismiss(self, manager: Manager) -> None:
        """Stops a manager that the leader does not count as a member of the Raft group."""
        if manager.raft.node_id in manager.raft.core.members:
            # If the group was made anew, this log must be kept. Only a session tells that.
            await self._has_had_session.wait()
            manager.raft.core.observe_generation(self._leader_generation)
        manager.stop_rejected()

    def _identity_changed(self) -> None:
        # Reports the new certificate to the leader, since a root rotation waits for that.
        self.agent.describe_again()
        if self.manager is not None and self.identity.role == pb.NODE_ROLE_WORKER:
            # Only a node without a vote gets such a certificate. With it, Raft cannot hear of its removal.
            self._spawn(self._dismiss(self.manager), "join")

    async def _try_join(self, manager: Manager) -> None:
        """Makes one attempt to add this manager to the Raft group, or to update its address there."""
        from swarmlet.node.manager.membership import join_group

        member = pb.RaftMember(node_id=self.identity.node_id, address=manager.address)
        if manager.raft.is_leader:
            # This manager has moved to another address, and still found a majority.
            await manager.raft.add_member(member)
            return
        addresses = [*manager.raft.peer_addresses(), *self.membership.managers]
        others = [address for address in dict.fromkeys(addresses) if address not in ("", manager.address)]
        await join_group(others, member, self._renewer.any_manager)

    def _known_managers(self) -> Sequence[str]:
        manager = self.manager
        addresses = (manager.address, *manager.raft.peer_addresses()) if manager else self._copy.managers
        return (*addresses, *self.membership.managers, *self._referrals.managers)

    def _managers_changed(self, addresses: Sequence[str]) -> None:
        if set(addresses) != set(self.membership.managers):
            self.remember(replace(self.membership, managers=tuple(addresses)))

    def _correct_address(self, manager: Manager, managers: Sequence[pb.ManagerAddress]) -> None:
        """Registers this manager's address again if the leader has another, which its own log may lack."""
        registered_addresses = {entry.address for entry in managers if entry.node_id == self.identity.node_id}
        # A manager that is leaving has cancelled its "role" task.
        running = {task.get_name() for task in self._tasks}
        if registered_addresses - {manager.address} and "role" in running and "join" not in running:
            self._spawn(self._join_group(manager), "join")

    def remember(self, membership: Membership) -> None:
        """Replaces the node's membership record, and schedules saving it to disk."""
        self.membership = membership
        self._is_unsaved.set()

    async def _save_managers_loop(self) -> None:
        """Saves the managers' addresses. Only the next start needs them: failures can wait."""
        while True:
            await self._is_unsaved.wait()
            self._is_unsaved.clear()
            try:
                # Awaited even if cancelled: a node that leaves removes this file right after.
                await run_to_completion(asyncio.to_thread(self._state.update_membership, self.membership))
            except OSError as error:
                log.error("cannot save the list of managers", path=str(self._state.path), error=str(error))
                await asyncio.sleep(SAVE_AGAIN_SECONDS)
                self._is_unsaved.set()

    def _session_changed(self, info: pb.SessionInfo) -> None:
        """Handles the leader's information about this node, at the start of a session and after changes."""
        self._renewer.follow(info)
        self._members.managers = info.managers
        self.promotion.follow(info)
        if self.image_cleanup is not None and info.HasField("image_cleanup"):
            self.image_cleanup.configure(info.image_cleanup)
        self._leader_generation = info.generation
        self._has_had_session.set()
        desired = info.node.spec.role
        # A manager whose group has no leader may hear of its role from a swarm that was restored without it.
        has_leader = self.manager is not None and self.manager.raft.leader is not None
        self._was_demoted = desired == pb.NODE_ROLE_WORKER and (self._was_demoted or has_leader)
        if self.manager is not None:
            self.manager.raft.core.reported_managers = info.managers
            self._correct_address(self.manager, info.managers)
            if desired == pb.NODE_ROLE_WORKER:
                # The leader may be of a group that was recreated, perhaps from a backup. The old group may
                # never hear of that by itself.
                self.manager.raft.superseded(info.generation)
        self._role.wants(desired)
