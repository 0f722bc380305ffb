"""Tasks: listed and shown. Users neither create nor change them."""

from swarmlet.api import pb
from swarmlet.api.enum_names import by_word
from swarmlet.api.tasktemplates import container_name
from swarmlet.control import filters
from swarmlet.control.base import ControlBase
from swarmlet.control.references import find_named, find_node, find_task
from swarmlet.store.tables import Tables

_FILTERS = frozenset({"id", "name", "label", "service", "node", "desired-state", "runtime", "_up-to-date"})


class Tasks(ControlBase):
    async def list_tasks(self, request: pb.ListTasksRequest) -> pb.ListTasksResponse:
        view = self.store.view
        conditions = filters.read_filters(request.filters, _FILTERS)
        desired = filters.read_words(conditions, "desired-state", by_word(pb.TaskState))
        runtimes = conditions.get("runtime", ())
        tasks = [
            task
            for task in self._candidates(view, conditions)
            if filters.has_prefix(task.id, conditions.get("id", ()))
            and filters.has_prefix(container_name(task), conditions.get("name", ()))
            and filters.has_labels(task.service_labels, conditions.get("label", ()))
            and (not desired or task.desired_state in desired)
            and (not runtimes or (task.spec.runtime or "container") in runtimes)
            and ("_up-to-date" not in conditions or _is_up_to_date(view, task))
        ]
        response = pb.ListTasksResponse()
        await self._add_all(response.tasks, tasks)
        return response

    async def get_task(self, request: pb.GetTaskRequest) -> pb.GetTaskResponse:
        task = find_task(self.store.view, request.reference)
        return pb.GetTaskResponse(task=self._shown(task))

    def _candidates(self, view: Tables, desired: filters.Wanted) -> list[pb.Task]:
        """Returns the tasks that match any "service" and "node" filters, found by index."""
        own_id = self.consensus.node_id
        services = {find_named(view.services, reference).id: None for reference in desired.get("service", ())}
        nodes = {find_node(view, reference, own_id=own_id).id: None for reference in desired.get("node", ())}
        if services:
            service_tasks = [task for service_id in services for task in view.tasks_of(service_id)]
            return [task for task in service_tasks if not nodes or task.node_id in nodes]
        if nodes:
            return [task for node_id in nodes for task in view.tasks.find("node", node_id)]
        return list(view.tasks)


def _is_up_to_date(view: Tables, task: pb.Task) -> bool:
    """Whether the task has its service's current spec; False for a one-off task or a removed service."""
    service = view.services.get(task.service_id)
    if service is None or task.one_off:
        return False
    return task.spec_version == service.spec_version or task.spec == service.spec.task_template
