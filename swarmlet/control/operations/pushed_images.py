"""Pushed images: lists them, passes a client's archive on to nodes, and copies images between nodes.

The store has an image's name and digests, and each node's description says which images it has. All data
passes through the leader, because agents only open connections to managers.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Sequence
from contextlib import aclosing, suppress
from datetime import datetime
from functools import partial

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, SwarmletError, Unavailable
from swarmlet.api.ids import id_from
from swarmlet.api.pushed_images import (
    COPIES,
    IMAGES_MAX,
    PREFIX,
    PUSH_AGAIN,
    is_pushed,
    platform_of,
    pushed_name,
    repository_of,
    stores_images,
)
from swarmlet.api.taskstate import is_desired
from swarmlet.control.agents import RESPONSE_TIMEOUT_SECONDS, AgentCaller, InputPipe, TransientError
from swarmlet.control.base import cooperatively
from swarmlet.control.operations.volume_calls import CHUNK_BYTES_MAX
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import Tables
from swarmlet.util.quantities import format_size
from swarmlet.util.task_set import cancel

RECEIVERS_MAX = 8
"""How many nodes get a client's archive at once."""
SPEC_BYTES_MAX = 2048
LAYERS_MAX = 1000
REPORT_TIMEOUT_SECONDS = 10.0
"""How long a transfer waits until the node's description has the image."""
_ERRORS_SHOWN = 5
_SOURCES_MAX = 3
_LOCAL_NAMES_MAX = 4
_REFUSALS_MAX = 8
_REASON_LENGTH_MAX = 200

log = structlog.get_logger(__name__)


async def list_images(view: Tables) -> pb.ListImagesResponse:
    response = pb.ListImagesResponse()
    names = {image.spec.name for image in view.pushed_images} | {*view.services.index_keys("pushed_image")}
    async for name in cooperatively(sorted(names)):
        response.images.add(
            image=view.pushed_images.by_name(name) or pb.PushedImage(spec=pb.PushedImageSpec(name=name)),
            hostnames=sorted(view.hostname(node.id) for node in holders_of(view, name)),
            services=sorted(service.spec.name for service in view.services.find("pushed_image", name)),
        )
    return response


def holders_of(view: Tables, name: str, platform: str = "") -> list[pb.Node]:
    """Returns the nodes that have the image and are not down, limited to `platform` if given."""
    nodes = view.nodes.find("pushed_image", name)
    return [node for node in nodes if stores_images(node) and platform in ("", platform_of(node))]


def candidates_for(view: Tables, name: str, platform: str) -> list[pb.Node]:
    """The nodes that could store the image, best first: those that have it, then those that will need it."""
    repository_prefix = f"{PREFIX}{repository_of(name)}:"
    users = _users_of(view, repository_prefix)

    def rank(node: pb.Node) -> tuple[bool | int, ...]:
        images = node.description.pushed_images
        return (
            name not in images,
            node.description.disk.nearly_full,
            node.id not in users,
            not any(image.startswith(repository_prefix) for image in images),
            node.spec.availability != pb.NODE_AVAILABILITY_ACTIVE,
            -node.description.disk.free_bytes,
        )

    return sorted((n for n in view.nodes if stores_images(n) and platform_of(n) == platform), key=rank)


def _users_of(view: Tables, prefix: str) -> set[str]:
    """Returns the ids of the nodes that run an image whose name starts with `prefix`."""
    names = (name for name in view.tasks.index_keys("pushed_image") if name.startswith(prefix))
    return {t.node_id for name in names for t in view.tasks.find("pushed_image", name) if is_desired(t)}


class ImageTransfers:
    """The leader's transfers. Methods raise SwarmletError, which names the node that has failed."""

    def __init__(self, store: Store, agents: AgentCaller, now: Callable[[], datetime]) -> None:
        self._store = store
        self._agents = agents
        self._now = now
        self.pushing: Counter[str] = Counter()
        """The names that clients are pushing. Nodes may have these before the store does."""

    async def push(
        self, requests: AsyncIterator[pb.PushImageRequest]
    ) -> AsyncGenerator[pb.PushImageResponse]:
        """Stores a client's image on `COPIES` nodes, or on all nodes of its platform, and yields progress.

        Raises Unavailable if a node lost its session: the client then repeats the push.
        """
        view, first = self._store.view, await anext(requests, pb.PushImageRequest())
        _validate(view, first)
        name = first.spec.name
        self.pushing[name] += 1
        try:
            errors: dict[str, SwarmletError] = {}
            facts = await self._inspect_candidates(first, errors)
            refused = (view.pushed_images.by_name(name) or pb.PushedImage()).refused_copies
            facts = {node_id: state for node_id, state in facts.items() if node_id not in refused} or facts
            holders = {node_id for node_id, state in facts.items() if state.exists}
            if not holders:
                present, targets = _choose_receivers(view, name, facts)
                yield pb.PushImageResponse(layers_present=present)
                receive = pb.ImageCall(name=name, receive=True)
                holders = await self._distribute(receive, _uploaded_chunks(requests), targets, errors)
            await self._until_reported(name, holders)
            await self._store.update(partial(self._record, first.spec))
            while targets := _next_targets(view, first, holders, errors):
                yield pb.PushImageResponse(copying_to=sorted(map(view.hostname, targets)))
                for target in targets:
                    try:
                        await self.copy(name, target)
                        holders.add(target)
                    except SwarmletError as error:
                        errors[target] = error
            yield pb.PushImageResponse(stored_on=sorted(map(view.hostname, holders)))
        except TransientError as error:
            raise Unavailable(error.message) from error
        finally:
            self.pushing -= Counter([name])

    async def copy(self, name: str, target: str) -> None:
        """Copies the image to a node, from another one of the same platform."""
        view = self._store.view
        platform = platform_of(view.nodes.get(target) or pb.Node())
        facts = await self._inspect(target, name, pb.ImageLayers())
        if not facts.exists:
            image = view.pushed_images.by_name(name) or pb.PushedImage()
            expected = next(
                (variant for variant in image.spec.variants if variant.platform == platform), None
            )
            error: SwarmletError = FailedPrecondition(f"no {platform} node that is up has it; {PUSH_AGAIN}")
            if expected is None:
                raise error
            self._check_free_space(target, facts, expected.size_bytes)
            receive = pb.ImageCall(name=name, receive=True, expected=expected)
            sources = [node.id for node in holders_of(view, name, platform) if node.id != target]
            # Refused sources are tried last, not skipped: the node that refused may be the faulty one.
            for source in sorted(sources, key=image.refused_copies.__contains__)[:_SOURCES_MAX]:
                try:
                    await self._distribute(receive, self._exported(source, name), [target], {}, source)
                    break
                except SwarmletError as failure:
                    error = failure
            else:
                raise error
        await self._until_reported(name, [target])

    async def complete(self, node_id: str, call: pb.ImageCall) -> None:
        """Sends a node an image call without input or output, and waits until it is done."""
        async for _ in self._call(node_id, call):
            pass

    async def _inspect_candidates(
        self, request: pb.PushImageRequest, errors: dict[str, SwarmletError]
    ) -> dict[str, pb.ImageFacts]:
        """Returns the image facts of the best nodes with enough disk space; adds the others to `errors`."""
        name = request.spec.name

        async def inspect(node_id: str) -> pb.ImageFacts | None:
            try:
                facts = await self._inspect(node_id, name, request.layers)
                if request.sends_all_layers:
                    facts.layers_present = 0
                self._check_free_space(node_id, facts, sum(request.layer_bytes[facts.layers_present :]))
            except SwarmletError as error:
                errors[node_id] = error
                return None
            return facts

        node_ids = [node.id for node in candidates_for(self._store.view, name, request.platform)]
        if not node_ids:
            raise FailedPrecondition(
                f'no node that is up has an engine for {request.platform}: see "swarmlet node ls"'
            )
        del node_ids[2 * RECEIVERS_MAX :]
        inspections = zip(node_ids, await asyncio.gather(*map(inspect, node_ids)), strict=True)
        if usable := {node_id: facts for node_id, facts in inspections if facts is not None}:
            return usable
        raise _failure(errors)

    async def _inspect(self, node_id: str, name: str, layers: pb.ImageLayers) -> pb.ImageFacts:
        """Queries whether the node has the image, how many of its layers, and how much free space."""
        replies = [reply async for reply in self._call(node_id, pb.ImageCall(name=name, inspect=layers))]
        return replies[0].facts

    def _check_free_space(self, node_id: str, facts: pb.ImageFacts, size_bytes: int) -> None:
        # An engine stores the archive, and unpacks it beside that.
        if facts.HasField("free_bytes") and facts.free_bytes < 2 * size_bytes:
            raise FailedPrecondition(
                f"node {self._store.view.hostname(node_id)}: its disk is too full: the image needs "
                f"{format_size(2 * size_bytes, 3)}, and {format_size(facts.free_bytes, 3)} are free"
            )

    async def _distribute(
        self,
        call: pb.ImageCall,
        archive: AsyncGenerator[bytes],
        targets: Sequence[str],
        errors: dict[str, SwarmletError],
        source: str = "",
    ) -> set[str]:
        """Sends one archive to all targets at once, and returns those that have loaded it: at least one."""
        queues = {target: InputPipe() for target in targets}

        async def receive(target: str) -> None:
            queue = queues[target]
            try:
                async with aclosing(self._call(target, call, queue)) as answers:
                    async for answer in answers:
                        if answer.mismatch and source:
                            await self._refuse_copy(call.name, source, target, answer.mismatch)
            except SwarmletError as error:
                errors[target] = error
            finally:
                del queues[target]
                # The sender may be waiting for room.
                with suppress(asyncio.QueueEmpty):
                    queue.get_nowait()

        async def send(message: pb.ExecInput) -> None:
            for target in targets:
                if target in queues:
                    await queues[target].put(message)

        receivers = [asyncio.create_task(receive(target)) for target in targets]
        try:
            async with aclosing(archive):
                while queues and (chunk := await anext(archive, None)) is not None:
                    await send(pb.ExecInput(stdin=chunk))
            await send(pb.ExecInput(stdin_closed=True))
            await asyncio.gather(*receivers)
        finally:
            await cancel(*receivers)
        if loaded := set(targets) - errors.keys():
            return loaded
        raise _failure(errors)

    async def _refuse_copy(self, name: str, source: str, target: str, mismatch: str) -> None:
        """Records that the target has refused the source's copy, then raises FailedPrecondition."""
        view = self._store.view
        reason = f"node {view.hostname(target)} refused the copy on node {view.hostname(source)}: {mismatch}"
        reason = "".join(filter(str.isprintable, reason[:_REASON_LENGTH_MAX]))
        log.error("a copy of a pushed image is not what was pushed", image=name, reason=reason)

        def record(tx: Transaction) -> None:
            image = tx.get(pb.PushedImage, id_from("image", name))
            if image and source not in image.refused_copies and len(image.refused_copies) < _REFUSALS_MAX:
                with tx.edit(image) as changed:
                    changed.refused_copies[source] = reason

        await self._store.update(record)
        raise FailedPrecondition(reason)

    async def _exported(self, source: str, name: str) -> AsyncGenerator[bytes]:
        """Yields the image's archive in chunks, as the `source` node exports it."""
        async with aclosing(self._call(source, pb.ImageCall(name=name, export=True))) as answers:
            async for answer in answers:
                if answer.data:
                    yield answer.data

    async def _call(
        self, node_id: str, call: pb.ImageCall, inputs: AsyncIterator[pb.ExecInput] | None = None
    ) -> AsyncGenerator[pb.ImageAnswer]:
        """Yields a node's responses to an image call. Raises FailedPrecondition, which names the node."""
        is_done = False
        try:
            request = pb.AgentCall(image=call)
            responses = self._agents.call(node_id, request, inputs, seconds=RESPONSE_TIMEOUT_SECONDS)
            async with aclosing(responses):
                async for response in responses:
                    is_done = response.image.is_done
                    yield response.image
            if not is_done:
                raise Unavailable("the transfer of the image did not finish")
        except SwarmletError as error:
            kind = TransientError if isinstance(error, Unavailable) else FailedPrecondition
            raise kind(f"node {self._store.view.hostname(node_id)}: {error}") from error

    async def _until_reported(self, name: str, node_ids: Collection[str]) -> None:
        """Waits until the nodes' descriptions list the image, for `REPORT_TIMEOUT_SECONDS` at most."""

        def is_reported() -> bool:
            return {node.id for node in self._store.view.nodes.find("pushed_image", name)} >= set(node_ids)

        with suppress(TimeoutError):
            async with asyncio.timeout(REPORT_TIMEOUT_SECONDS):
                await self._store.until(is_reported, lambda change: isinstance(change.current, pb.Node))

    def _record(self, spec: pb.PushedImageSpec, tx: Transaction) -> None:
        """Creates the image's object in the store, or adds the time and the name of another push."""
        image = pb.PushedImage(id=id_from("image", spec.name), spec=spec)
        image.pushed_at.FromDatetime(self._now())
        if (stored_image := tx.get(pb.PushedImage, image.id)) is None:
            tx.create(image)
            return
        with tx.edit(stored_image) as changed:
            changed.pushed_at.CopyFrom(image.pushed_at)
            changed.spec.source_digest = spec.source_digest or changed.spec.source_digest
            names = [*dict.fromkeys([*changed.spec.local_names, *spec.local_names])]
            # The first name stays, because histories show it.
            del names[1 : 1 - _LOCAL_NAMES_MAX]
            changed.spec.local_names[:] = names


def _validate(view: Tables, request: pb.PushImageRequest) -> None:
    spec = request.spec
    if spec.ByteSize() > SPEC_BYTES_MAX or len(request.layers.diff_ids) > LAYERS_MAX:
        raise InvalidArgument(
            "the image has too many platforms or layers: "
            f"build it with at most {LAYERS_MAX} layers, and only for the platforms of the nodes"
        )
    if not is_pushed(spec.name) or spec.name != pushed_name(repository_of(spec.name), spec.variants):
        raise InvalidArgument(f"invalid name {spec.name!r}: want {PREFIX}REPOSITORY:HASH of the digests")
    if request.platform not in (variant.platform for variant in spec.variants):
        raise InvalidArgument("the image has no variant for the platform")
    if len(view.pushed_images) >= IMAGES_MAX and view.pushed_images.by_name(spec.name) is None:
        raise FailedPrecondition(
            f"the swarm has {IMAGES_MAX} pushed images already: remove services that are not needed; "
            "images that none uses are removed within hours"
        )


def _choose_receivers(view: Tables, name: str, facts: dict[str, pb.ImageFacts]) -> tuple[int, list[str]]:
    """Returns how many layers the archive leaves out, and the nodes for which that is enough.

    Beyond `COPIES`, these are nodes that run an earlier version: they would need the whole image otherwise.
    """
    present = max(state.layers_present for state in facts.values())
    best = [node_id for node_id, state in facts.items() if state.layers_present == present]
    users = _users_of(view, f"{PREFIX}{repository_of(name)}:")
    return present, [*best[:COPIES], *(node_id for node_id in best[COPIES:RECEIVERS_MAX] if node_id in users)]


def _next_targets(
    view: Tables, request: pb.PushImageRequest, holders: set[str], errors: dict[str, SwarmletError]
) -> list[str]:
    """The nodes that get the missing copies. Raises FailedPrecondition if too few are left to try."""
    node_ids = [node.id for node in candidates_for(view, request.spec.name, request.platform)]
    copy_count = max(1, min(COPIES, len(node_ids)))
    missing = copy_count - len(holders.intersection(node_ids))
    untried = [node_id for node_id in node_ids if node_id not in holders and node_id not in errors]
    if missing > len(untried):
        raise _failure(errors, f"it must be on {copy_count} nodes, but is on {copy_count - missing}: ")
    return untried[: max(0, missing)]


async def _uploaded_chunks(requests: AsyncIterator[pb.PushImageRequest]) -> AsyncGenerator[bytes]:
    async for request in requests:
        for start in range(0, len(request.data), CHUNK_BYTES_MAX):
            yield request.data[start : start + CHUNK_BYTES_MAX]


def _failure(errors: dict[str, SwarmletError], prefix: str = "") -> FailedPrecondition:
    """Combines several nodes' errors into one, which is transient if any of them is."""
    text = "; ".join(sorted(map(str, errors.values()))[:_ERRORS_SHOWN]) or "its nodes went down"
    is_transient = any(isinstance(error, TransientError) for error in errors.values())
    return (TransientError if is_transient else FailedPrecondition)(prefix + text)
