"""Which stopped standalone containers the daemon starts."""

import pytest

from swarmlet.runtime.docker.recovery import _failed_to_restart

PORT_IN_USE = "driver failed programming external connectivity on endpoint db (0f3e): address already in use"


def exited_with(error):
    policy = {"Name": "unless-stopped"}
    return {"HostConfig": {"RestartPolicy": policy}, "State": {"Status": "exited", "Error": error}}


@pytest.mark.parametrize(
    "error",
    [
        'legacy plugin: plugin "swarmlet-ipam" not found',
        "failed to set up container networking: remote: no free address",
        "network 0f3e not found",
    ],
)
def test_a_container_that_lacked_its_network_is_started(error):
    assert _failed_to_restart(exited_with(error))


@pytest.mark.parametrize("error", ["", PORT_IN_USE, f"failed to set up container networking: {PORT_IN_USE}"])
def test_a_container_that_its_user_has_stopped_or_failed_to_start_stays_stopped(error):
    assert not _failed_to_restart(exited_with(error))
