"""Reads the data of a Docker swarm's secrets, which Docker gives only to tasks.

A temporary service on the manager gets all of them, and sleeps. Its image is empty, and its program is the
host's, so no registry is needed. The files are read from the task's tmpfs: nothing is printed or logged.
"""

import base64
import io
import json
import tarfile
from collections.abc import Sequence
from urllib.parse import quote

from swarmlet.client.errors import CliError
from swarmlet.migration.engine import Engine, Json
from swarmlet.migration.swarm.source import READER
from swarmlet.provision.waiting import wait_until

_START_TIMEOUT_SECONDS = 120.0
_IMAGE = f"swarmlet.invalid/{READER}:1"
_EMPTY_TAR = bytes(1024)
_SYSTEM_DIRECTORIES = "for each in /bin /lib /lib64 /usr; do [ ! -e $each ] || echo $each; done"


def why_unreadable(spec: Json) -> str:
    """Returns why a task would not get the secret's stored data; empty if it would."""
    if spec.get("Driver"):
        return f"its data is with the driver {spec['Driver'].get('Name')}"
    return "it is a template, which Docker reveals only filled in" if spec.get("Templating") else ""


def read_secrets(manager: Engine, secrets: Sequence[Json]) -> None:
    """Adds "Data" to the specs of the readable secrets. Raises CliError."""
    readable = {secret["ID"]: secret["Spec"] for secret in secrets if not why_unreadable(secret["Spec"])}
    # An interrupted run may have left it.
    _remove_reader(manager)
    if not readable:
        return
    node = manager.get(f"/nodes/{manager.get('/info')['Swarm']['NodeID']}")
    if node["Spec"]["Availability"] != "active":
        raise CliError(
            f"the secrets are read in a task on {manager.host}, which takes none: run "
            f'"docker node update --availability active {node["ID"]}" there'
        )
    try:
        manager.request("POST", f"/images/create?fromSrc=-&repo={_IMAGE}", _EMPTY_TAR)
        directories = manager.shell(_SYSTEM_DIRECTORIES).decode().split()
        created = manager.request("POST", "/services/create", _reader_spec(node["ID"], readable, directories))
        archive = manager.shell(
            f"tar -cf - -C /proc/{_wait_for_pid(manager, created['ID'])}/root/run/secrets ."
        )
    finally:
        _remove_reader(manager)
    try:
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            for secret_id, spec in readable.items():
                file = tar.extractfile(f"./{secret_id}")
                assert file is not None
                spec["Data"] = base64.b64encode(file.read()).decode()
    except tarfile.TarError, KeyError:
        raise CliError(f"the task on {manager.host} did not get all secrets") from None


def _reader_spec(node_id: str, secrets: dict[str, Json], directories: Sequence[str]) -> Json:
    """Returns the spec of the temporary service that sleeps on the node with all secrets mounted."""
    return {
        "Name": READER,
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": _IMAGE,
                # It ends by itself if this command is killed.
                "Command": ["/bin/sleep", "300"],
                "User": "65534",
                "StopSignal": "SIGKILL",
                "Privileges": {"SELinuxContext": {"Disable": True}},
                "Mounts": [
                    {"Type": "bind", "Source": path, "Target": path, "ReadOnly": True} for path in directories
                ],
                "Secrets": [
                    {
                        "SecretID": secret_id,
                        "SecretName": spec["Name"],
                        "File": {"Name": secret_id, "UID": "0", "GID": "0", "Mode": 0o400},
                    }
                    for secret_id, spec in secrets.items()
                ],
            },
            "LogDriver": {"Name": "none"},
            "RestartPolicy": {"Condition": "none"},
            "Placement": {"Constraints": [f"node.id=={node_id}"]},
        },
    }


def _wait_for_pid(manager: Engine, service_id: str) -> int:
    """Waits until the service's task runs, and returns its container's pid. Raises CliError."""
    path = f"/tasks?filters={quote(json.dumps({'service': [service_id]}))}"
    status: Json = {}

    def why_not_running() -> str:
        status.update(next((task["Status"] for task in manager.get(path)), {}))
        reason = f"the task that reads the secrets is {status.get('State', 'missing')}"
        reason += f" ({status['Err']})" if status.get("Err") else ""
        if status.get("State") in ("failed", "rejected"):
            raise CliError(reason)
        return "" if status.get("State") == "running" else reason

    wait_until(why_not_running, _START_TIMEOUT_SECONDS)
    return int(status["ContainerStatus"]["PID"])


def _remove_reader(manager: Engine) -> None:
    """Removes the temporary service that reads secrets, waits for its container, and removes its image."""
    manager.delete(f"/services/{READER}")
    path = f"/containers/json?all=1&filters={quote(json.dumps({'name': [READER]}))}"
    wait_until(lambda: "the task that read the secrets is still there" if manager.get(path) else "", 60)
    manager.delete(f"/images/{_IMAGE}")
