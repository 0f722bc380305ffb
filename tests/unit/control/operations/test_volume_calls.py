"""Export, import and removal of a volume reach the right node, and spare data that is in use."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound, SwarmletError
from swarmlet.control.operations.volume_calls import CHUNK_BYTES_MAX, export_volume, remove_volume
from tests.builders import a_task
from tests.unit.control.volumes import a_database, a_host, fixture_with


class RefusingNode:
    """Refuses all but to inspect, and that too without facts."""

    def __init__(self, facts):
        self.facts = facts

    async def call(self, node_id, request, inputs=None, *, seconds):
        if not request.volume.inspect or self.facts is None:
            raise FailedPrecondition("no")
        yield pb.AgentAnswer(volume=pb.VolumeAnswer(facts=self.facts))


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        (pb.VolumeFacts(), NotFound),
        (pb.VolumeFacts(exists=True), FailedPrecondition),
        (None, FailedPrecondition),
    ],
)
async def test_a_nodes_refusal_becomes_not_found_only_if_the_volume_is_missing(facts, expected):
    store, node = fixture_with().store, RefusingNode(facts)

    for call in (
        export_volume(store.view, node, pb.ExportVolumeRequest(name="other", node="b"), own_id="a"),
        remove_volume(store, node, pb.RemoveVolumeRequest(name="other", node="b"), own_id="a"),
    ):
        with pytest.raises(expected, match=r"^node b: no$"):
            await anext(call)


DONE = pb.VolumeAnswer(is_done=True)


async def claimed_on_a(*objects, answers=(DONE,)):
    """Node c has a volume of that name too."""
    fixture = fixture_with(a_host("c", "data"), *objects)
    await fixture.control.claim_volume(pb.ClaimVolumeRequest(name="data", node="a"))
    fixture.agents.answers = {node: [pb.AgentAnswer(volume=each) for each in answers] for node in "abc"}
    return fixture


async def imported(fixture, *chunks, **fields):
    async def requests():
        yield pb.ImportVolumeRequest(name="data", **fields)
        for chunk in chunks:
            yield pb.ImportVolumeRequest(data=chunk)

    return [answer async for answer in fixture.control.import_volume(requests())]


async def removed(fixture, name="data", **fields):
    return [
        answer async for answer in fixture.control.remove_volume(pb.RemoveVolumeRequest(name=name, **fields))
    ]


async def test_an_export_reads_the_claimed_copy_of_a_volume():
    answers = [pb.VolumeAnswer(data=b"a"), pb.VolumeAnswer(data=b"b"), DONE]
    fixture = await claimed_on_a(answers=answers)

    assert [
        each async for each in fixture.control.export_volume(pb.ExportVolumeRequest(name="data"))
    ] == answers
    assert fixture.agents.asked == [("a", pb.AgentCall(volume={"name": "data", "export": True}))]


async def test_an_import_is_sent_in_bounded_chunks_and_reports_if_services_use_another_copy():
    fixture = await claimed_on_a(answers=[pb.VolumeAnswer(), DONE])

    ready, done = await imported(fixture, bytes(CHUNK_BYTES_MAX) + b"a", b"b", node="b")

    assert [each.stdin for each in fixture.agents.inputs] == [bytes(CHUNK_BYTES_MAX), b"a", b"b", b""]
    assert fixture.agents.inputs[-1].stdin_closed
    assert not ready.warning and "swarmlet volume claim --force data b" in done.warning
    assert (await imported(fixture, node="a"))[-1] == DONE
    with pytest.raises(SwarmletError, match="choose the volume's node"):
        await imported(fixture)


@pytest.mark.parametrize(("node", "claims"), [("a", 0), ("c", 1)])
async def test_removing_a_volume_also_removes_its_claim(node, claims):
    fixture = await claimed_on_a()

    assert await removed(fixture, node=node) == [DONE]

    assert fixture.agents.asked == [(node, pb.AgentCall(volume={"name": "data", "remove": True}))]
    assert len(list(fixture.store.view.volume_claims)) == claims


@pytest.mark.parametrize(
    ("objects", "request_", "reason"),
    [
        ([], {}, r"on several nodes \(a, c\)"),
        ([], {"name": "other"}, "no node has a local volume other"),
        ([], {"name": "/srv", "node": "a"}, "path /srv has no claim on a"),
        ([], {"node": "a"}, "did not confirm"),
        ([a_task(a_database(), state=pb.TASK_STATE_PENDING)], {"node": "a"}, "in use by service db"),
        (
            [a_task(a_database(), desired=pb.TASK_STATE_SHUTDOWN, node_id="c")],
            {"node": "c"},
            "in use by service db",
        ),
    ],
)
async def test_a_removal_that_is_unclear_unsafe_or_unconfirmed_keeps_the_claim(objects, request_, reason):
    fixture = await claimed_on_a(*objects, answers=[pb.VolumeAnswer(facts={"exists": True})])

    with pytest.raises(SwarmletError, match=reason):
        await removed(fixture, **request_)

    assert len(list(fixture.store.view.volume_claims)) == 1


async def test_a_claimed_volume_is_removed_although_its_node_has_not_reported_it():
    crowded = a_host("c", "leftover")
    crowded.description.volumes.is_complete = False
    fixture = fixture_with(crowded)
    await fixture.control.claim_volume(pb.ClaimVolumeRequest(name="shop", node="c"))
    fixture.agents.answers = {"c": [pb.AgentAnswer(volume={"facts": {"exists": True}, "is_done": True})]}

    await removed(fixture, "shop")

    assert ("c", pb.AgentCall(volume={"name": "shop", "remove": True})) in fixture.agents.asked
