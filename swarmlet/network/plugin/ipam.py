"""The engine's IPAM driver for attachable networks: it asks the daemon for each container's address.

The engine's own IPAM has one fixed range for a network, which could not grow. Addresses that a request names
are confirmed as they are; the network driver checks them, since only it can tell tasks from others.
"""

import json
from pathlib import Path

import structlog

from swarmlet.api.networks import ENGINE_IPAM_DRIVER
from swarmlet.util.files import replace_file

SPEC_DIRECTORY = Path("/etc/docker/plugins")
_FAILING_SPEC = {
    "Name": ENGINE_IPAM_DRIVER,
    "Addr": f"unix:///run/docker/plugins/{ENGINE_IPAM_DRIVER}.sock",
    "TLSConfig": {"CAFile": "/the swarmlet daemon is not running"},
}

log = structlog.get_logger(__name__)


def install_spec(directory: Path) -> bool:
    """Writes an unusable plugin spec, so that an engine that starts first does not wait for us. Blocking.

    An engine looks for a missing plugin for 15 s, at its start for every network and every container that it
    had. It reads the plugin's spec only if there is no socket, and gives up at once if that is unusable.
    Returns False if the spec cannot be written; the driver must not be used then.
    """
    path, content = _spec_path(directory), json.dumps(_FAILING_SPEC, indent=1).encode()
    try:
        if not path.exists() or path.read_bytes() != content:
            directory.mkdir(parents=True, exist_ok=True)
            replace_file(path, [content], mode=0o644)
    except OSError as error:
        log.warning(
            "containers outside of services get only the addresses of this node's share, or that of --ip",
            reason=f"cannot write {path}: {error.strerror}",
        )
        return False
    return True


def remove_spec(directory: Path) -> None:
    """Removes the IPAM plugin's spec file. Blocking. Raises OSError."""
    _spec_path(directory).unlink(missing_ok=True)


def _spec_path(directory: Path) -> Path:
    return directory / f"{ENGINE_IPAM_DRIVER}.json"
