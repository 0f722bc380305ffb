"""Keeps a command record for a page's change to a stack, as the CLI does, so that the newest change wins."""

import asyncio
import shlex
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.control.interface import ControlInterface
from swarmlet.control.serving.frontend import send_request
from swarmlet.rules.commands.records import RENEWAL_SECONDS, stack_subject
from swarmlet.stack.state import Cluster
from swarmlet.util.task_set import cancel


@asynccontextmanager
async def recorded(control: ControlInterface, stack: str, verb: str) -> AsyncIterator[Cluster]:
    """Holds a command record for the stack during the block, and yields a connection bound to it.

    `verb` is "edit", or a subcommand of `stack`.
    """
    is_edit = verb == "edit"
    command = "" if is_edit else shlex.join(["swarmlet", "stack", verb, stack])
    spec = pb.WorkSpec(name=stack_subject(stack), kind=f"stack {verb}", command=command, is_partial=is_edit)
    current_record = await control.get_work(pb.GetWorkRequest(name=spec.name))
    begun = await control.begin_work(
        pb.BeginWorkRequest(spec=spec, seen_id=current_record.work.id, started_at=current_record.time)
    )
    update = partial(send_request, control, "update_work", id=begun.id)

    async def cluster(operation: str, /, **fields: Any) -> Any:
        if getattr(ControlInterface, operation).is_change:
            fields["work_id"] = begun.id
        return await send_request(control, operation, **fields)

    async def renew() -> None:
        while True:
            await asyncio.sleep(RENEWAL_SECONDS)
            with suppress(SwarmletError):
                await update()

    renewing = asyncio.create_task(renew())
    try:
        yield cluster
    except SwarmletError:
        with suppress(SwarmletError):
            await update(state=pb.WORK_STATE_FAILED)
        raise
    else:
        await update(state=pb.WORK_STATE_FINISHED)
    finally:
        await cancel(renewing)
