"""What a task's own hostname resolves to."""

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from swarmlet.api import pb
from swarmlet.runtime.docker.runtime import DockerRuntime
from tests.unit.runtime.builders import RESOURCES, eventually, make_task, no_progress

LOCAL, OWN, INGRESS = "127.0.0.1\tlocalhost\n", "10.0.1.5\tc1\n", "10.255.0.7\tc1\n"


def a_network(name: str, address: str) -> pb.NetworkAttachment:
    spec = pb.NetworkSpec(name=name, ingress=name == "ingress")
    return pb.NetworkAttachment(network=pb.Network(id=name, spec=spec), addresses=[address])


@pytest.mark.parametrize("written", [LOCAL + INGRESS + OWN, LOCAL + OWN + INGRESS])
async def test_a_tasks_hostname_does_not_resolve_to_its_ingress_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: str
) -> None:
    runtime = DockerRuntime("unix:///nowhere", owner="node1", hostname="host1")
    runtime.set_overlay_support("", "nftables", "")
    hosts = tmp_path / "containers" / "c1" / "hosts"
    hosts.parent.mkdir(parents=True)

    async def start(*_: object) -> None:
        hosts.write_text(written)
        expected = written.replace(INGRESS, f"#{INGRESS[1:]}")

        async def is_ready_for_the_program() -> bool:
            return hosts.read_text() == expected

        await eventually(is_ready_for_the_program)

    async def call(method: Any, *_: Any) -> Any:
        return {"DockerRootDir": str(tmp_path)} if method.__name__ == "info" else {}

    state = {"Status": "running", "Running": True, "Pid": 7, "ExitCode": 0}
    monkeypatch.setattr(runtime, "ready", AsyncMock())
    monkeypatch.setattr(runtime.engine, "call", call)
    monkeypatch.setattr(runtime.engine, "call_unpooled", start)
    monkeypatch.setattr(runtime.engine, "inspect", AsyncMock(return_value={"State": state}))
    monkeypatch.setattr(runtime.networks, "host_address", AsyncMock(return_value=""))
    runtime.keep("task1", "c1")
    task = make_task()
    task.networks_attachments.extend(
        [a_network("back", "10.0.1.5/24"), a_network("ingress", "10.255.0.7/16")]
    )

    await runtime.controller(task, RESOURCES, no_progress).start()

    assert INGRESS not in hosts.read_text()
    await runtime.close()


async def test_a_task_on_the_ingress_network_alone_keeps_its_only_address() -> None:
    runtime = DockerRuntime("unix:///nowhere", owner="node1", hostname="host1")
    runtime.set_overlay_support("", "nftables", "")
    task = make_task()
    task.networks_attachments.append(a_network("ingress", "10.255.0.7/16"))

    assert not runtime.networks.address_to_hide(task)
    await runtime.close()
