"""The cluster's messages: `swarmlet.api.pb`, imported when a command uses the first of them.

That takes longer than help and completion, which need none.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from swarmlet.api.pb import *  # noqa: F403
else:

    def __getattr__(name: str) -> object:
        from swarmlet.api import pb

        return globals().setdefault(name, getattr(pb, name))
