"""Operations on a volume's data, which need its node: export, import, removal and checks."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound, SwarmletError, Unavailable
from swarmlet.api.taskstate import is_desired, is_occupying
from swarmlet.control.agents import RESPONSE_TIMEOUT_SECONDS, AgentCaller, TransientError, request_all
from swarmlet.control.resources.volumes import claim_key, copies_of, find_host, key_of
from swarmlet.control.validation.moving_volumes import check_not_moving
from swarmlet.rules.data.inventories import is_cut
from swarmlet.rules.data.volumes import VolumeKey, describe_claimed, is_path
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import claim_of, users_of

CHUNK_BYTES_MAX = 1 << 20
EMPTY_VOLUME_BYTES = 4096
"""The size of an empty directory."""


async def call_node(
    view: Tables,
    agents: AgentCaller,
    node_id: str,
    call: pb.VolumeCall,
    inputs: AsyncIterator[pb.ExecInput] | None = None,
) -> AsyncGenerator[pb.VolumeAnswer]:
    """Yields a node's responses to a volume call. Raises FailedPrecondition, which names the node."""
    try:
        responses = agents.call(node_id, pb.AgentCall(volume=call), inputs, seconds=RESPONSE_TIMEOUT_SECONDS)
        async with aclosing(responses):
            async for response in responses:
                yield response.volume
    except SwarmletError as error:
        kind = TransientError if isinstance(error, Unavailable) else FailedPrecondition
        raise kind(f"node {view.hostname(node_id)}: {error}") from error


async def complete_call(view: Tables, agents: AgentCaller, node_id: str, call: pb.VolumeCall) -> None:
    """Sends a node a volume call without input or output, and waits for it. Raises FailedPrecondition."""
    if not any([answer.is_done async for answer in call_node(view, agents, node_id, call)]):
        raise FailedPrecondition(
            f"node {view.hostname(node_id)} did not confirm the change of {call.name}: "
            'see "swarmlet volume ls", and try again'
        )


async def inspect_volume(view: Tables, agents: AgentCaller, node_id: str, name: str) -> pb.VolumeFacts:
    async with aclosing(call_node(view, agents, node_id, pb.VolumeCall(name=name, inspect=True))) as answers:
        return (await anext(answers)).facts


async def has_data(view: Tables, agents: AgentCaller, node_id: str, name: str) -> bool:
    """Whether the node's volume is larger than an empty directory."""
    return (await inspect_volume(view, agents, node_id, name)).size_bytes > EMPTY_VOLUME_BYTES


@asynccontextmanager
async def _noticing_absence(
    view: Tables, agents: AgentCaller, node_id: str, name: str
) -> AsyncGenerator[None]:
    """Converts a node's refusal, which has no status code, to NotFound if the node lacks the volume."""
    try:
        yield
    except TransientError:
        raise
    except FailedPrecondition as refusal:
        exists = True
        with suppress(FailedPrecondition):
            exists = (await inspect_volume(view, agents, node_id, name)).exists
        if exists:
            raise
        raise NotFound(refusal.message) from refusal


async def _exists(view: Tables, agents: AgentCaller, node: pb.Node, name: str) -> bool:
    """Whether the node has the volume. Queries a node that has not reported all of its volumes."""
    if is_cut(node.description.volumes) and not is_path(name):
        return (await inspect_volume(view, agents, node.id, name)).exists
    return name in node.description.volumes.names


def node_with(view: Tables, name: str, reference: str, *, own_id: str, uses_claim: bool) -> str:
    """Returns the id of the node that `reference` names, or else of the only node that has the volume.

    With `uses_claim`, a claimed copy takes precedence. Raises NotFound, and InvalidArgument if ambiguous.
    """
    copies = copies_of(view, claim_key(name).name)
    if reference:
        return find_host(view, reference, own_id=own_id).id
    claimed = [copy for copy in copies if copy.HasField("claim")]
    candidates = claimed if claimed and uses_claim else copies
    if not candidates:
        if cut := sorted(view.hostname(node.id) for node in view.nodes if is_cut(node.description.volumes)):
            raise NotFound(
                f"volume {name} may be on a node that has too many volumes to report them all "
                f"({', '.join(cut)}): give --node"
            )
        raise NotFound(f'no node has a local volume {name}: see "swarmlet volume ls"')
    if len(candidates) > 1:
        hostnames = ", ".join(copy.hostname for copy in candidates)
        raise InvalidArgument(f"volume {name} is on several nodes ({hostnames}): choose one with --node")
    return candidates[0].node_id


async def export_volume(
    view: Tables, agents: AgentCaller, request: pb.ExportVolumeRequest, *, own_id: str
) -> AsyncGenerator[pb.VolumeAnswer]:
    node_id = node_with(view, key_of(request.name).name, request.node, own_id=own_id, uses_claim=True)
    responses = call_node(view, agents, node_id, pb.VolumeCall(name=request.name, export=True))
    async with aclosing(responses):
        # Only the start: after it the volume was there, and a failure means that the archive is incomplete.
        async with _noticing_absence(view, agents, node_id, request.name):
            first = await anext(responses, None)
        if first is not None:
            yield first
        async for response in responses:
            yield response


async def import_volume(
    view: Tables, agents: AgentCaller, requests: AsyncIterator[pb.ImportVolumeRequest], *, own_id: str
) -> AsyncGenerator[pb.VolumeAnswer]:
    """Fills a volume on a node with the data of the requests.

    The first answer says that the node is ready for the data of the other requests.
    """
    first = await anext(requests, pb.ImportVolumeRequest())
    key = key_of(first.name)
    check_not_moving(view, key.name)
    if not first.node:
        raise InvalidArgument("choose the volume's node with --node")
    node = find_host(view, first.node, own_id=own_id)

    async def inputs() -> AsyncIterator[pb.ExecInput]:
        async for request in requests:
            for start in range(0, len(request.data), CHUNK_BYTES_MAX):
                yield pb.ExecInput(stdin=request.data[start : start + CHUNK_BYTES_MAX])
        yield pb.ExecInput(stdin_closed=True)

    call = pb.VolumeCall(
        name=key.name, receive=pb.VolumeReceipt(allows_outside_links=first.allows_outside_links)
    )
    async with aclosing(call_node(view, agents, node.id, call, inputs())) as responses:
        async for response in responses:
            claim = claim_of(view, key)
            if response.is_done and claim is not None and claim.spec.node_id != node.id:
                response.warning = (
                    f"services still use the volume on {claim.spec.hostname}; to use this one: "
                    f'"swarmlet volume claim --force {key.name} {view.hostname(node.id)}"'
                )
            yield response


async def check_mounts(
    view: Tables, agents: AgentCaller, request: pb.CheckMountsRequest
) -> AsyncGenerator[pb.CheckedMounts]:
    """Yields what a deployment would find on each of the nodes. A node that does not answer is left out."""
    node_ids = [node_id for node_id in dict.fromkeys(request.node_ids) if view.nodes.get(node_id) is not None]
    call = pb.AgentCall(volume=pb.VolumeCall(check=request.check))
    async with aclosing(request_all(agents, node_ids, call)) as responses:
        async for node_id, response in responses:
            if not isinstance(response, SwarmletError):
                response.volume.checked.node_id = node_id
                yield response.volume.checked


async def remove_volume(
    store: Store, agents: AgentCaller, request: pb.RemoveVolumeRequest, *, own_id: str
) -> AsyncGenerator[pb.VolumeAnswer]:
    """Removes one node's volume and its claim. For a removed node or a host path, removes only the claim."""
    view = store.view
    name = claim_key(request.name).name
    # The claim never chooses the node here: it names the current data, which is the one to keep.
    node_id = node_with(view, name, request.node, own_id=own_id, uses_claim=False)
    check_not_moving(view, name)
    claims = [claim for claim in view.volume_claims.find("name", name) if claim.spec.node_id == node_id]
    users = [task for task in view.tasks.find("local_volume", name) if task.node_id == node_id]
    for claim in claims:
        if not claim.spec.released:
            # A task that has no node yet, and waits for this one, needs the data too.
            users += users_of(view, VolumeKey(name, claim.spec.replica))
    if busy := sorted({task.service_name for task in users if is_occupying(task) or is_desired(task)}):
        raise FailedPrecondition(
            f"{describe_claimed(name)} is in use by service {', '.join(busy)}: "
            "remove the service, or its mount, first"
        )
    if is_path(name) and not claims:
        raise NotFound(f'path {name} has no claim on {view.hostname(node_id)}: see "swarmlet volume ls"')
    node = view.nodes.get(node_id)
    # The claim goes last, so it still protects the data if the node refuses or does not answer.
    if node is not None and (not claims or await _exists(view, agents, node, name)):
        async with _noticing_absence(view, agents, node_id, name):
            await complete_call(view, agents, node_id, pb.VolumeCall(name=name, remove=True))

    def delete_claims(transaction: Transaction) -> None:
        for claim in claims:
            if transaction.get(pb.VolumeClaim, claim.id) == claim:
                transaction.delete(pb.VolumeClaim, claim.id)

    await store.update(delete_claims)
    yield pb.VolumeAnswer(is_done=True)
