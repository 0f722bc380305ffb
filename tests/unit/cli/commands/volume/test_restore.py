"""What `volume restore` says about the copies that it keeps, and about the data that is in use."""

from unittest.mock import MagicMock, Mock

import pytest

from swarmlet.api import pb
from swarmlet.cli.commands.volume import restore
from swarmlet.cli.commands.volume.restore import restore_volume
from swarmlet.client.errors import CliError

KEPT = "data.superseded-20260301-120000"


def a_client(*responses):
    stream = MagicMock()
    stream.__iter__.return_value = responses
    return Mock(stream=Mock(return_value=stream))


def output_for(capsys, *kept):
    result = pb.RestoreVolumeResponse(is_done=True, hostname="b", volumes=["data-2", "data"], kept=kept)
    restore_volume(a_client(result), pb.RestoreVolumeRequest(name="data"))
    return capsys.readouterr().out


def test_the_undo_advice_for_a_copy_on_the_same_node_is_volume_restore(capsys):
    output = output_for(capsys, pb.Volume(name=KEPT, hostname="b", is_current=True))

    assert f"To return to it: swarmlet volume restore --from {KEPT} data\n" in output


def test_older_copy_on_the_new_node_is_not_offered_as_the_former_data(capsys):
    former, older = pb.Volume(name="data", hostname="a", is_current=True), pb.Volume(name=KEPT, hostname="b")

    output = output_for(capsys, former, older)

    assert "To return to it: swarmlet volume claim --force data a\n" in output
    assert f"A superseded copy that b had is kept in {KEPT}" in output and "--from" not in output


@pytest.mark.parametrize(
    ("move_id", "said"),
    [
        ("this", f"data has the restored data, on b. Any former data is kept in {KEPT}."),
        ("earlier", "data is unchanged"),
    ],
)
def test_an_interrupted_restore_says_which_data_is_in_use(monkeypatch, move_id, said):
    monkeypatch.setattr(restore, "SETTLE_SECONDS", 0)
    client = a_client(pb.RestoreVolumeResponse(hostname="b", volumes=["data"], move_id="this"))
    moves = (
        pb.VolumeMove(operation_id=move_id, state=state, source_hostname="b", kept_as=KEPT)
        for state in (pb.VOLUME_MOVE_STATE_STOPPING, pb.VOLUME_MOVE_STATE_DONE)
    )
    client.find.side_effect = [[pb.Volume(claim={"spec": {"name": "data"}, "move": move})] for move in moves]

    with pytest.raises(CliError, match=said):
        restore_volume(client, pb.RestoreVolumeRequest(name="data"))


def test_a_database_that_does_not_answer_is_not_called_restored(capsys):
    kept = [pb.Volume(name=KEPT, hostname="b", is_current=True)]
    result = pb.RestoreVolumeResponse(is_done=True, is_unanswered=True, volumes=["data"], kept=kept)

    with pytest.raises(CliError, match="does not answer"):
        restore_volume(a_client(result), pb.RestoreVolumeRequest(name="data"))

    output = capsys.readouterr().out
    assert "is restored" not in output and f"--from {KEPT}" in output


def test_the_undo_advice_for_a_stopped_database_is_to_deploy_its_former_image_first(capsys):
    kept = [pb.Volume(name=KEPT, hostname="b", is_current=True)]
    result = pb.RestoreVolumeResponse(is_done=True, volumes=["data"], kept=kept, snapshot={"kind": "dump"})

    restore_volume(a_client(result), pb.RestoreVolumeRequest(name="data"))

    assert "first deploy the former one" in capsys.readouterr().out


@pytest.mark.parametrize("target", ["shop_web", "shop_uploads"])
def test_a_terminal_user_must_confirm_restoring_another_services_data(monkeypatch, capsys, target):
    service = pb.Service(spec={"name": "shop_web"})
    service.spec.task_template.container_spec.mounts.add(source="shop_uploads")
    client = Mock(find=Mock(return_value=[service]))
    monkeypatch.setattr("sys.stdin", Mock())
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    monkeypatch.setattr("click.confirm", lambda *_, **__: False)

    with pytest.raises(CliError, match="nothing was changed"):
        restore.restore.main(
            ["--into", target, "copy"], obj=Mock(connect=lambda: client), standalone_mode=False
        )

    assert "data of service shop_web is replaced by a backup of copy" in capsys.readouterr().err
    client.stream.assert_not_called()
