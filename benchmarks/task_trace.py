"""Makes a daemon log when each task passes a step. `full_swarm` adds this module to a copy of the source.

It wraps the daemon's functions from outside, so that a release can be traced too.
"""

import os
import time


def trace() -> None:
    from swarmlet.agent.reporter import Reporter
    from swarmlet.agent.worker import Worker
    from swarmlet.api import pb
    from swarmlet.network.ingress.published_ports import PublishedPorts

    report, apply, sync = Reporter.report, Worker.apply, PublishedPorts.sync
    seen = set()

    def log(step, task_id):
        if (step, task_id) not in seen:
            seen.add((step, task_id))
            os.write(2, f"trace {step} {task_id} {time.time()}\n".encode())

    def log_serving(step, services):
        for service in services:
            for task in service.endpoints:
                if task.state == pb.ENDPOINT_STATE_ACTIVE and task.readiness == pb.READINESS_READY:
                    log(step, task.task_id)

    def traced_report(self, task_id, status):
        if status.state == pb.TASK_STATE_RUNNING and not status.HasField("not_ready"):
            log("readiness", task_id)
        report(self, task_id, status)

    def traced_apply(self, assignments):
        for task in assignments.tasks:
            log("scheduling", task.id)
        log_serving("distribution", [*assignments.services, *assignments.changed_services])
        return apply(self, assignments)

    async def traced_sync(self, table, *, verify):
        repaired = await sync(self, table, verify=verify)
        log_serving("kernel", (service for service in table.services if service.ports))
        return repaired

    Reporter.report, Worker.apply, PublishedPorts.sync = traced_report, traced_apply, traced_sync
