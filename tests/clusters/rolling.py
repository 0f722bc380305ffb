"""Updates a service of six replicas to its next version, and waits for the update's stages."""

from swarmlet.api import pb
from swarmlet.lab.cluster import Lab
from tests.clusters.board import Board
from tests.clusters.control import change

REPLICAS = 6
PARALLELISM = 2
UPDATE_TIMEOUT_SECONDS = 120.0


class Rolling:
    def __init__(self, lab: Lab, board: Board, service_id: str) -> None:
        self._lab, self._board, self._service_id = lab, board, service_id
        self._version = 1

    async def begin(self) -> None:
        """Starts an update to the next version."""
        self._version += 1
        version = f"VERSION={self._version}"

        def edit(spec: pb.ServiceSpec) -> None:
            spec.task_template.container_spec.env[:] = [version]

        await change(self._lab, self._service_id, edit)

    async def end(self) -> None:
        """Waits until all replicas are of the new version and the update is said to be completed."""
        await self._board.until(self._is_done, timeout=UPDATE_TIMEOUT_SECONDS)

    async def half(self) -> None:
        await self._board.until(lambda: len(self._new()) >= REPLICAS // 2, timeout=UPDATE_TIMEOUT_SECONDS)

    def _new(self) -> list[pb.Task]:
        desired = [f"VERSION={self._version}"]
        tasks = self._board.running(self._service_id)
        return [task for task in tasks if list(task.spec.container_spec.env) == desired]

    def _is_done(self) -> bool:
        service = self._board.services.get(self._service_id)
        completed = service is not None and service.update_status.state == pb.UPDATE_STATE_COMPLETED
        return completed and len(self._new()) == REPLICAS
