"""Starts one-off tasks through Control."""

from swarmlet.api import pb


async def run(fixture, **fields):
    """Runs a one-off task without input, and returns all of its output messages."""

    async def requests():
        yield pb.RunTaskRequest(**fields)

    return [output async for output in fixture.control.run_task(requests())]
