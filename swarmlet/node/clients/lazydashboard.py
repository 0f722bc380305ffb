"""The daemon's dashboard, whose code is loaded only if a flag configures it or a user asks for a link."""

from typing import TYPE_CHECKING

from swarmlet.api import pb
from swarmlet.node.config import DaemonConfig

if TYPE_CHECKING:
    from swarmlet.dashboard.server import Dashboard
    from swarmlet.node.clients.dashboard_setup import Owner


class LazyDashboard:
    """A proxy for `Dashboard` that creates the dashboard on first use."""

    def __init__(self, config: DaemonConfig, owner: Owner) -> None:
        """Loads the dashboard at once only if flags configure it. Raises as `make_dashboard` does."""
        self._config = config
        self._owner = owner
        is_configured = config.dashboard_addr or config.dashboard_names or config.dashboard_cert
        self._dashboard = self._create_dashboard() if is_configured else None

    async def start(self) -> None:
        if self._dashboard is not None:
            await self._dashboard.start()

    async def open(self, request: pb.OpenDashboardRequest) -> pb.OpenDashboardResponse:
        """Returns a login link, and first creates the dashboard if necessary."""
        self._dashboard = self._dashboard or self._create_dashboard()
        return await self._dashboard.open(request)

    async def stop(self) -> None:
        if self._dashboard is not None:
            await self._dashboard.stop()

    def _create_dashboard(self) -> Dashboard:
        from swarmlet.node.clients.dashboard_setup import make_dashboard

        return make_dashboard(self._config, self._owner)
