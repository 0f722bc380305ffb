"""What `volume restore` says about the copies that it keeps."""

from unittest.mock import Mock

from swarmlet.api import pb
from swarmlet.cli.commands.volume.restore import restore_volume

KEPT = "data.superseded-20260301-120000"


def output_for(capsys, *kept):
    result = pb.RestoreVolumeResponse(is_done=True, hostname="b", volumes=["data-2", "data"], kept=kept)
    restore_volume(Mock(stream=Mock(return_value=[result])), pb.RestoreVolumeRequest(name="data"))
    return capsys.readouterr().out


def test_way_back_on_the_same_node_is_a_restore(capsys):
    output = output_for(capsys, pb.Volume(name=KEPT, hostname="b", is_current=True))

    assert f"To return to it: swarmlet volume restore --from {KEPT} data\n" in output


def test_older_copy_on_the_new_node_is_not_offered_as_the_former_data(capsys):
    former, older = pb.Volume(name="data", hostname="a", is_current=True), pb.Volume(name=KEPT, hostname="b")

    output = output_for(capsys, former, older)

    assert "To return to it: swarmlet volume claim --force data a\n" in output
    assert f"An older copy that b had is kept in {KEPT}" in output and "--from" not in output
