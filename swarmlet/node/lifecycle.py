"""A node's life cycle: it creates, joins, restores, unlocks and leaves a swarm, one operation at a time."""

import asyncio
import contextlib
import functools
import random
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import structlog

from swarmlet import __version__
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError, Unavailable, UnknownOutcome
from swarmlet.api.ids import new_id
from swarmlet.api.wire import ALREADY_IN_SWARM
from swarmlet.ca import unlockkey
from swarmlet.ca.identity import Identity
from swarmlet.ca.root import RootCA
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.control.serving.not_manager import (
    LOCKED,
    MANAGER_NOT_READY,
    NOT_IN_SWARM,
    WORKER,
    NotManagerControl,
)
from swarmlet.node import joining, manager_loader
from swarmlet.node.address_watch import save_if_moved, watch_address, with_start_address
from swarmlet.node.config import DaemonConfig
from swarmlet.node.connection_warnings import containers_left_warning, promotion_warning
from swarmlet.node.host import advertise
from swarmlet.node.host.networks import clear_host
from swarmlet.node.host.runtimes import decide, describe_choice, engine_in_use, existing_choice, make_runtime
from swarmlet.node.state.directory import Membership, RuntimeChoice, StateDir
from swarmlet.node.state.keys import Locked
from swarmlet.node.state.keystore import KeyStore
from swarmlet.node.swarm import SwarmNode
from swarmlet.runtime import tmpfs_owner
from swarmlet.runtime.base import Runtime
from swarmlet.util.task_set import TaskSet, run_to_completion

if TYPE_CHECKING:
    from swarmlet.node.manager.manager import Manager

NOT_PART_OF_A_SWARM = "This node is not part of a swarm"

log = structlog.get_logger(__name__)


class Node:
    """This host's node, inside a swarm or outside one. Call `start`, `until` and `stop`."""

    def __init__(self, config: DaemonConfig, state: StateDir, *, rng: random.Random) -> None:
        self.state_dir = config.state_dir
        self._config = config
        self._rng = rng
        self._now = functools.partial(datetime.now, UTC)
        self._state = state
        self.swarm: SwarmNode | None = None
        self._locked: Membership | None = None
        self._busy = asyncio.Lock()
        self._changing = TaskSet()
        """Operations that finish even if the client disconnects: half done, the node might lack its agent."""
        self._failure: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Gets the error that keeps the node from continuing in its swarm."""
        self._runtime_name = ""

    @property
    def hostname(self) -> str:
        return self._config.node_name

    async def start(self) -> None:
        """Starts this node in its swarm, if it is in one.

        A manager whose keys are locked waits for `unlock`; its tasks keep running. Raises SwarmletError
        or OSError; the node then stays in its swarm, and the next start tries again.
        """
        membership = self._state.membership()
        if membership is not None:
            try:
                await self._start_node(membership)
            except Locked:
                self._locked = membership
                log.warning("this manager is locked", remedy='run "swarmlet swarm unlock"')
        else:
            await asyncio.to_thread(tmpfs_owner.remove_all, self._state.path)

    async def until(self, stopped: asyncio.Event) -> None:
        """Waits until `stopped` is set. Raises the node's error if it cannot continue."""
        stopping: asyncio.Future[Any] = asyncio.ensure_future(stopped.wait())
        watching = self._changing.spawn(watch_address(lambda: self.swarm, self._config, self._move))
        await asyncio.wait({stopping, watching, self._failure}, return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        if watching.done():
            await watching
        if self._failure.done():
            await self._failure

    async def stop(self) -> None:
        await self._changing.cancel()
        if self.swarm is not None:
            await self.swarm.stop()
        await asyncio.to_thread(tmpfs_owner.remove_dangling_links, self._state.path)

    def control(self, options: CallOptions = CallOptions()) -> ControlInterface:
        """Returns this node's control API: its manager's, or one that refuses every call with the reason."""
        if self.swarm is None:
            return NotManagerControl(NOT_IN_SWARM if self._locked is None else LOCKED)
        if self.swarm.error:
            return NotManagerControl(self.swarm.error)
        if self.swarm.promotion.error and self.swarm.is_connected:
            return NotManagerControl(promotion_warning(self.swarm.promotion.error))
        if self.swarm.manager is not None:
            return self.swarm.manager.control.with_options(options)
        if self.swarm.identity.role == pb.NODE_ROLE_MANAGER:
            return NotManagerControl(MANAGER_NOT_READY)
        return NotManagerControl(f"{WORKER} {self.swarm.without_managers()}".rstrip())

    @property
    def engine_url(self) -> str:
        """The address of the engine that runs, or would run, this node's tasks; empty if there is none."""
        return engine_in_use(self._config, self._state)

    def protect_images(self, *, with_tagged: bool) -> AbstractAsyncContextManager[None]:
        """Returns a context manager in which a prune spares the images that the swarm needs."""
        cleanup = self.swarm.image_cleanup if self.swarm is not None else None
        return nullcontext() if cleanup is None else cleanup.protected(with_tagged=with_tagged)

    def known_networks(self) -> dict[str, pb.Network]:
        """The swarm's networks that the managers have sent to this node, by id."""
        return {} if self.swarm is None else dict(self.swarm.network.known)

    def info(self) -> pb.SwarmInfoResponse:
        response = pb.SwarmInfoResponse(version=__version__, runtime=self._runtime_name)
        if self.swarm is not None:
            self.swarm.fill_info(response)
        elif self._locked is not None:
            response.local_node_state = pb.LOCAL_NODE_STATE_LOCKED
            response.node_id = self._locked.node_id
        elif self._busy.locked():
            response.local_node_state = pb.LOCAL_NODE_STATE_PENDING
        return response

    async def init(
        self, request: pb.SwarmInitRequest, author: pb.Author | None = None
    ) -> pb.SwarmInitResponse:
        """Creates a new swarm with this node as its first manager. A forced one is audited for `author`."""
        advertise.check_data_path(request.data_path_addr)
        if request.force_new_cluster:
            return await self._changing.run_shielded(self._force_new_cluster(request, author))
        async with self._outside_a_swarm():
            await manager_loader.load()
            from swarmlet.node import swarm_init

            listen = advertise.requested_listen_address(request.listen_addr, self._config)
            address = self._choose_address(request.advertise_addr, listen)
            choice = await decide(self._config)
            root = swarm_init.root_for(request, self._config, self._now())
            identity = await asyncio.to_thread(
                swarm_init.first_manager,
                root,
                new_id(self._rng),
                request.cert_expiry_ns,
                self._now(),
                self._rng,
            )
            membership = advertise.new_membership(identity, address, [address], self._config, request, listen)
            lock = pb.ManagerLock()
            if request.auto_lock:
                lock.unlock_key = unlockkey.generate(random.SystemRandom())
            async with self._new_keystore(choice, identity, lock) as keystore:
                swarm_init.found_group(
                    self._state, keystore, pb.RaftMember(node_id=identity.node_id, address=address)
                )
                swarm = await self._enter_swarm(identity, membership, keystore)
                await swarm_init.found_cluster(swarm, root, request, lock, self._config)
                response = await swarm_init.founded(swarm, pb.SwarmInitResponse)
            if not await swarm.reaches_itself():
                response.warnings.append(advertise.unreachable_warning(address))
            response.warnings.extend(advertise.exposure_warnings(membership, self._config, choice.runtime))
            response.runtime_note = describe_choice(choice)
            return response

    async def join(self, request: pb.SwarmJoinRequest) -> pb.SwarmJoinResponse:
        """Joins an existing swarm in the role that the token gives, or returns to its own one."""
        advertise.check_data_path(request.data_path_addr)
        if self.swarm is not None and joining.is_return(self.swarm, request):
            async with self._membership_lock():
                return await joining.rejoin(self.swarm, request)
        async with self._outside_a_swarm():
            choice = await decide(self._config)
            identity, membership, response = await joining.request_identity(request, self._config)
            try:
                joining.refuse_old_swarm(response)
                async with self._new_keystore(choice, identity, response.manager_lock) as keystore:
                    swarm = await self._enter_swarm(identity, membership, keystore)
                # Saved by now: once the others count this manager's vote, they may need it for their
                # majority, so neither a crash nor a cancelled request may end its membership.
                if swarm.manager is not None:
                    await self._join_as_manager(swarm)
            finally:
                if self.swarm is None:
                    # In the background: the next join need not wait for managers that do not answer.
                    self._changing.spawn(joining.withdraw(identity, membership.managers))
            return pb.SwarmJoinResponse(
                node_id=identity.node_id,
                role=identity.role,
                runtime_note=describe_choice(choice),
                former_note=response.former_note,
                warnings=advertise.join_warnings(membership, self._config, choice.runtime, request, response),
            )

    async def _join_as_manager(self, swarm: SwarmNode) -> None:
        """Joins the Raft group, and leaves the swarm again if that has definitely failed."""
        try:
            await swarm.join_as_manager()
        except UnknownOutcome:
            raise
        except SwarmletError:
            # Its agent may have been given tasks meanwhile.
            await run_to_completion(self._leave_swarm(swarm, force=True))
            raise

    async def leave(self, request: pb.SwarmLeaveRequest) -> pb.SwarmLeaveResponse:
        """Leaves the swarm; a manager only with `force`, as in Docker."""
        return await self._changing.run_shielded(self._leave(request))

    async def _leave(self, request: pb.SwarmLeaveRequest) -> pb.SwarmLeaveResponse:
        async with self._busy:
            swarm = self.swarm
            if self._locked is not None:
                return await self._leave_locked(self._locked, request)
            if swarm is None:
                raise Unavailable(NOT_PART_OF_A_SWARM)
            return pb.SwarmLeaveResponse(warnings=await self._leave_swarm(swarm, force=request.force))

    async def _leave_swarm(self, swarm: SwarmNode, *, force: bool) -> list[str]:
        warnings = await swarm.leave(force=force)
        await self._stop_and_forget_swarm()
        return warnings

    async def unlock(self, request: pb.SwarmUnlockRequest) -> pb.SwarmUnlockResponse:
        """Starts a locked manager in its swarm again; raises InvalidUnlockKey."""
        async with self._membership_lock():
            if self._locked is None:
                raise FailedPrecondition(NOT_PART_OF_A_SWARM if self.swarm is None else "swarm is not locked")
            await self._start_node(self._locked, unlockkey.from_text(request.unlock_key))
            self._locked = None
            log.info("this manager is unlocked")
            return pb.SwarmUnlockResponse()

    async def _leave_locked(
        self, membership: Membership, request: pb.SwarmLeaveRequest
    ) -> pb.SwarmLeaveResponse:
        """Leaves the swarm while locked, as Docker allows: a user who has lost the key must start anew."""
        if not request.force:
            raise FailedPrecondition(LOCKED)
        response = pb.SwarmLeaveResponse()
        if len(membership.managers) > 1:
            response.warnings.append(
                "this manager was locked, so it left without giving up its vote: the others still count it, "
                f"permanently unreachable. Demote and remove node {membership.node_id} on one of them"
            )
        try:
            await clear_host(membership, self._config, self._state, await self._make_runtime(membership))
        except (Unavailable, FailedPrecondition) as error:
            response.warnings.append(containers_left_warning(membership.node_id, error.message))
        self._state.forget_swarm()
        self._locked = None
        return response

    async def _force_new_cluster(
        self, request: pb.SwarmInitRequest, author: pb.Author | None
    ) -> pb.SwarmInitResponse:
        """Continues as the only manager, with this manager's own state; tasks on this node keep running."""
        async with self._membership_lock():
            swarm, manager = self._require_manager()
            from swarmlet.node import swarm_init
            from swarmlet.node.backup import recovery
            from swarmlet.node.manager import quorum_warnings

            before = swarm.membership
            advertise_addr, listen = request.advertise_addr, advertise.listen_address(before, self._config)
            address = (
                self._choose_address(advertise_addr, listen) if advertise_addr else before.advertise_addr
            )
            # Before the other managers lose their votes.
            swarm_init.check_forced(request, self._config, listen, manager.store.view.cluster(), self._now())
            warnings = quorum_warnings.lone_manager_warnings(manager.raft)
            # Saved first: after a crash, the old log with a new address only means a manager that has moved.
            # The others' addresses would only delay this node's agent on its way to its leader.
            membership = replace(before, managers=(address,))
            if advertise_addr:
                membership = advertise.moved_to(membership, address)
                membership = advertise.with_choice(membership, advertise_addr, self._config)
            membership = advertise.with_data_path(membership, request.data_path_addr, self._config)
            self._state.save_membership(membership)
            await self._stop_swarm_node()
            try:
                # Awaited even if cancelled: nothing else may open the log while the thread works on it.
                await run_to_completion(
                    asyncio.to_thread(
                        recovery.make_group_of_one,
                        self._state.raft,
                        swarm.keystore.keys.ring,
                        node_id=before.node_id,
                        address=address,
                        hostname=self.hostname,
                        now=self._now(),
                        rng=random.SystemRandom(),
                        author=author,
                    )
                )
            except BaseException:
                self._state.save_membership(before)
                await self._enter_swarm(swarm.identity, before, swarm.keystore)
                raise
            log.warning("this manager continues as the only manager", former_managers=[*before.managers])
            alone = await self._enter_swarm(swarm.identity, membership, swarm.keystore)
            response = await swarm_init.founded(alone, pb.SwarmInitResponse)
            response.warnings.extend(warnings)
            await swarm_init.apply_settings(request, self.control(CallOptions(author=author)), before.node_id)
            return response

    def _require_manager(self) -> tuple[SwarmNode, Manager]:
        """Returns the node and its manager. Raises FailedPrecondition if this node is not a manager."""
        if self.swarm is None:
            raise FailedPrecondition(NOT_IN_SWARM if self._locked is None else LOCKED)
        if self.swarm.manager is None:
            raise FailedPrecondition(WORKER)
        return self.swarm, self.swarm.manager

    def backup(self, author: pb.Author) -> AsyncGenerator[pb.BackupResponse]:
        """Yields a backup of the cluster's state; on managers only."""
        _, manager = self._require_manager()
        from swarmlet.node.backup.recovery import backup

        return backup(manager.control, manager.store, manager.raft, author=author, now=self._now)

    async def restore(self, requests: AsyncIterator[pb.RestoreRequest]) -> pb.RestoreResponse:
        """Creates a swarm from a backup, with this node as its only manager."""
        async with self._outside_a_swarm():
            await manager_loader.load()
            from swarmlet.node import swarm_init
            from swarmlet.node.backup import recovery

            first, state = await recovery.received(requests)
            advertise.check_data_path(first.data_path_addr)
            listen = self._config.listen_addr
            address = self._choose_address(first.advertise_addr, listen)
            choice = await decide(self._config)
            now, rng = self._now(), random.SystemRandom()
            store = await asyncio.to_thread(recovery.restored_store, first.header, state, now=now, rng=rng)
            cluster = store.view.cluster()
            assert cluster is not None
            root = RootCA(cluster.root_ca.certificate_pem, cluster.root_ca.private_key_pem)
            expiry_ns = cluster.spec.ca_config.node_cert_expiry_ns
            identity = await asyncio.to_thread(
                swarm_init.first_manager, root, cluster.id, expiry_ns, now, rng
            )
            chosen = pb.SwarmInitRequest(
                advertise_addr=first.advertise_addr, data_path_addr=first.data_path_addr
            )
            membership = advertise.new_membership(identity, address, [address], self._config, chosen, listen)
            lock = pb.ManagerLock(unlock_key=cluster.unlock_key, cluster_version=cluster.version.index)
            async with self._new_keystore(choice, identity, lock) as keystore:
                await asyncio.to_thread(
                    recovery.found_from_backup,
                    self._state.raft,
                    keystore.keys.ring,
                    first,
                    store,
                    node_id=identity.node_id,
                    address=address,
                    hostname=self.hostname,
                    now=self._now,
                    rng=rng,
                )
                swarm = await self._enter_swarm(identity, membership, keystore)
                return await swarm_init.founded(swarm, pb.RestoreResponse)

    def _membership_lock(self) -> asyncio.Lock:
        """The lock for joining, leaving and the like. Raises Unavailable instead of waiting for it."""
        if self._busy.locked():
            raise Unavailable(
                "this node is joining or leaving a swarm right now; try again when that is done"
            )
        return self._busy

    def _outside_a_swarm(self) -> asyncio.Lock:
        """Returns the membership lock, for operations that need a node in no swarm. Raises in a swarm."""
        lock = self._membership_lock()
        if self.swarm is not None:
            raise Unavailable(ALREADY_IN_SWARM)
        if self._locked is not None:
            raise FailedPrecondition(LOCKED)
        if self._state.membership() is not None:
            raise FailedPrecondition(
                "this node is part of a swarm, but could not start in it; see the daemon's log, and "
                "restart the daemon"
            )
        return lock

    async def _start_node(self, membership: Membership, unlock_key: bytes = b"") -> None:
        """Opens the saved keys and starts the node. Raises Locked, InvalidUnlockKey or other errors."""
        keystore, identity = await asyncio.to_thread(
            KeyStore.open, self._state, membership.node_id, unlock_key
        )
        if identity.role == pb.NODE_ROLE_MANAGER:
            await manager_loader.load()
            from swarmlet.node.backup.repair import check_has_log

            check_has_log(self._state, membership)
        membership = save_if_moved(
            self._state, membership, await with_start_address(membership, self._config)
        )
        await self._enter_swarm(identity, membership, keystore, is_restart=True)

    async def _move(self, swarm: SwarmNode, address: str) -> None:
        """Starts the node again at a new address, as a new daemon would; its tasks keep running."""
        async with self._busy:
            if self.swarm is swarm:
                await self._stop_swarm_node()
                moved = save_if_moved(
                    self._state, swarm.membership, advertise.moved_to(swarm.membership, address)
                )
                await self._enter_swarm(swarm.identity, moved, swarm.keystore)

    @contextlib.asynccontextmanager
    async def _new_keystore(
        self, choice: RuntimeChoice, identity: Identity, lock: pb.ManagerLock
    ) -> AsyncGenerator[KeyStore]:
        """Yields the key store for entering a new swarm. If the block fails, the node is in none."""
        self._state.forget_swarm()
        self._state.save_runtime(choice)
        keystore = await asyncio.to_thread(KeyStore.create, self._state, identity, lock)
        try:
            yield keystore
            assert self.swarm is not None
            # From now on, a restarted daemon is in the swarm. Identity and addresses may have changed by now.
            keystore.save(self.swarm.identity)
            self._state.save_membership(self.swarm.membership)
        except BaseException:
            await run_to_completion(self._stop_and_forget_swarm())
            raise

    async def _make_runtime(self, membership: Membership) -> Runtime:
        """Creates the task runtime. If the choice has changed, first removes the former runtime's tasks."""
        before = await asyncio.to_thread(self._state.runtime)
        choice = await asyncio.to_thread(existing_choice, self._config, self._state)
        log.info("runtime chosen for this node's tasks", runtime=choice.runtime, reason=choice.reason)
        self._runtime_name = choice.runtime
        await asyncio.to_thread(tmpfs_owner.keep_only, membership.node_id, self._state.path)

        def create(choice: RuntimeChoice) -> Runtime:
            return make_runtime(
                choice,
                self._config,
                owner=membership.node_id,
                directory=self._state.worker / "processes",
            )

        if before is not None and before.runtime != choice.runtime:
            try:
                await clear_host(membership, self._config, self._state, create(before))
            except (SwarmletError, OSError) as error:
                log.warning("tasks from before the change of runtime may still run", error=str(error))
        return create(choice)

    async def _enter_swarm(
        self, identity: Identity, membership: Membership, keystore: KeyStore, *, is_restart: bool = False
    ) -> SwarmNode:
        runtime = await self._make_runtime(membership)
        swarm = SwarmNode(
            config=self._config,
            state=self._state,
            identity=identity,
            keystore=keystore,
            membership=membership,
            runtime=runtime,
            now=self._now,
            rng=self._rng,
            failure=self._failure,
        )
        try:
            await swarm.start(is_restart=is_restart)
        except BaseException:
            # A request is cancelled at its deadline, and again when its client hangs up.
            await run_to_completion(swarm.stop())
            raise
        self.swarm = swarm
        return swarm

    async def _stop_and_forget_swarm(self) -> None:
        await self._stop_swarm_node()
        self._state.forget_swarm()

    async def _stop_swarm_node(self) -> None:
        """Stops the `SwarmNode`, if there is one. The node's tasks and its files stay."""
        swarm, self.swarm = self.swarm, None
        if swarm is not None:
            await swarm.stop()

    def _choose_address(self, requested: str, listen: str) -> str:
        return advertise.advertise_address(requested or self._config.advertise_addr, listen)
