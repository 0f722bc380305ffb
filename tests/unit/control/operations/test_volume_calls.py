"""The status of a refused export or removal says whether the node has the volume."""

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound
from swarmlet.control.operations.volume_calls import export_volume, remove_volume
from tests.unit.control.volumes import desk_with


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
async def test_only_a_missing_volume_is_not_found(facts, expected):
    store, node = desk_with().store, RefusingNode(facts)

    for call in (
        export_volume(store.view, node, pb.ExportVolumeRequest(name="other", node="b"), own_id="a"),
        remove_volume(store, node, pb.RemoveVolumeRequest(name="other", node="b"), own_id="a"),
    ):
        with pytest.raises(expected, match=r"^node b: no$"):
            await anext(call)
