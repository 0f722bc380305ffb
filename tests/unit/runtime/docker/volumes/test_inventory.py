"""Leftovers displace nothing from a node's inventory, and do not make it lag."""

import asyncio
from unittest import mock

from swarmlet.rules.data.project_files import FOLDER_LABEL
from swarmlet.runtime.docker.volumes.inventory import FOLDERS_MAX, Inventory
from swarmlet.runtime.docker.volumes.volume_files import MOVE_LABEL
from swarmlet.util.task_set import cancel


def engine_with(names, directory, label=""):
    volumes = [
        {"Name": name, "Driver": "local", "Mountpoint": str(directory), "Labels": {label: ""}}
        for name in names
    ]
    return mock.Mock(call_long=mock.AsyncMock(return_value={"Volumes": volumes}))


async def test_all_named_and_all_pinned_volumes_are_listed(tmp_path):
    names = [name for number in range(1200) for name in (f"pr-{number:012}_postgres-data", f"{number:064}")]
    inventory = Inventory(engine_with(names, tmp_path, MOVE_LABEL))

    await inventory.refresh()

    listed = await inventory.current()
    assert listed.is_complete
    assert listed.names == sorted(names)


async def test_all_project_folders_are_listed_and_those_of_running_tasks_are_checked_for_writes(tmp_path):
    names = [*(f"pr-{number}" for number in range(FOLDERS_MAX)), "shop", "stopped"]
    inventory = Inventory(engine_with(names, tmp_path, FOLDER_LABEL))
    inventory.mounted["task"] = {"shop": tmp_path}

    await inventory.refresh()

    last = (await inventory.current()).folders[-2:]
    assert [(folder.name, folder.is_written) for folder in last] == [("shop", False), ("stopped", True)]


async def test_a_burst_of_new_volumes_causes_one_listing(tmp_path):
    engine, changed, is_over = engine_with([], tmp_path), asyncio.Event(), asyncio.Event()
    names = [f"pr-{number}" for number in range(50)]

    async def events(_filters):
        yield None
        changed.clear()
        engine.call_long = engine_with(names, tmp_path).call_long
        for name in names:
            yield {"Type": "volume", "Action": "create", "Actor": {"ID": name}}
        is_over.set()
        await asyncio.Future()

    engine.events = events
    following = asyncio.create_task(Inventory(engine).follow(changed.set, mock.AsyncMock()))
    await is_over.wait()
    await changed.wait()
    await cancel(following)

    assert engine.call_long.call_count == 1
