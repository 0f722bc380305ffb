"""Starts one-off tasks through Control."""

from swarmlet.api import pb


async def run(fixture, **fields):
    async def requests():
        yield pb.RunTaskRequest(**fields)

    return [output async for output in fixture.control.run_task(requests())]
