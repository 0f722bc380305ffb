"""A real registry that requires a password."""

import json
import re
import shutil
import subprocess
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import docker
import pytest

from swarmlet.runtime.docker.runtime import DockerRuntime
from tests.engine.engine import IMAGE
from tests.unit.runtime.builders import RESOURCES, make_task, no_progress

USER, PASSWORD = "web", "hush-hush"
_HASHED = "$2b$04$abcdefghijklmnopqrstuu9AsmTW0GVvQkIMJII9dLx.Ve/x6XdxC"


@dataclass
class Registry:
    address: str
    engine: docker.APIClient
    process: subprocess.Popen[str]
    users: Path

    @property
    def image(self) -> str:
        return f"{self.address}/team/web:1"

    def admit(self, user: str) -> None:
        """Gives `user` a login, in place of the last one that was admitted."""
        self.users.write_text(f"{USER}:{_HASHED}\n{user}:{_HASHED}\n")

    def push(self, label: str = "", *, change: str = "", base: str = IMAGE) -> None:
        """Pushes a new image under the same tag, and removes it from the local engine."""
        made = self.engine.create_container(base, "true")["Id"]
        repository, _, tag = self.image.rpartition(":")
        self.engine.commit(made, repository, tag, changes=change or f"LABEL which={label}")
        self.engine.remove_container(made)
        credentials = {"username": USER, "password": PASSWORD}
        output = self.engine.push(repository, tag, auth_config=credentials, stream=True, decode=True)
        assert not [line for line in output if "error" in line]
        self.engine.remove_image(self.image)

    async def which(self, runtime: DockerRuntime) -> str:
        """The label of the image that a new task of the tag gets."""
        credentials = json.dumps({"username": USER, "password": PASSWORD}).encode()
        task = make_task(f"t{uuid.uuid4().hex[:12]}", "true", pull_auth=credentials)
        task.spec.container_spec.image = self.image
        controller = runtime.controller(task, RESOURCES, no_progress)
        await controller.prepare()
        status = controller.container_status()
        assert status is not None
        return str(self.engine.inspect_container(status.container_id)["Config"]["Labels"]["which"])


@contextmanager
def running_registry(
    engine_url: str, tmp_path: Path, address: str = "127.0.0.1:0", *, notify: str = ""
) -> Iterator[Registry]:
    if shutil.which("docker-registry") is None:
        pytest.skip("docker-registry is not installed")
    (tmp_path / "htpasswd").write_text(f"{USER}:{_HASHED}\n")
    config = {
        "version": 0.1,
        "log": {"accesslog": {"disabled": True}},
        "storage": {"filesystem": {"rootdirectory": str(tmp_path / "images")}},
        "http": {"addr": address},
        "notifications": {
            "endpoints": [{"name": "swarm", "url": notify, "timeout": "30s"}] if notify else []
        },
        "auth": {"htpasswd": {"realm": "test", "path": str(tmp_path / "htpasswd")}},
    }
    (tmp_path / "registry.yml").write_text(json.dumps(config))
    engine = docker.APIClient(base_url=engine_url, version="auto")
    with subprocess.Popen(
        ["docker-registry", "serve", str(tmp_path / "registry.yml")], stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stderr is not None
        listening = (re.search(r"listening on ([\d.:]+)", line) for line in process.stderr)
        try:
            address = next(match[1] for match in listening if match)
            # It would stop once the pipe is full.
            threading.Thread(target=process.stderr.read, daemon=True).start()
            yield Registry(address, engine, process, tmp_path / "htpasswd")
        finally:
            process.kill()
            process.wait()
    engine.close()
