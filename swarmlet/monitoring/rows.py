"""The rows that pages show for stored objects: small JSON objects without secrets.

Times are in seconds since 1970.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.jobs import schedule_of, skipped_at
from swarmlet.api.labels import STACK_LABEL
from swarmlet.api.taskstate import in_state_since, is_running
from swarmlet.api.updatestate import cannot_roll_back
from swarmlet.ca.certificate_state import error_of, expiring_from
from swarmlet.compose.up.swarm.deployed import SOURCE_LABEL
from swarmlet.https.routes.options import option_texts
from swarmlet.registry.reference import followed_tag
from swarmlet.rules.data.backup_coverage import data_volumes
from swarmlet.rules.data.created_paths import created_paths
from swarmlet.rules.data.folder_writes import has_several_tasks, is_on_host_network, needs_own_nodes
from swarmlet.rules.data.inventories import is_cut
from swarmlet.rules.data.volumes import describe_mark, volume_names
from swarmlet.rules.nodes.copies import describe_copies
from swarmlet.rules.nodes.departure import down_cause, is_silent
from swarmlet.rules.rollouts.records import last_update
from swarmlet.rules.routes.spec import password_secrets, route_name
from swarmlet.rules.services.callers import names_at
from swarmlet.rules.services.in_use import references
from swarmlet.rules.services.port_targets import mesh_ports
from swarmlet.rules.services.readiness import PORTS_MAX, SLOW_SECONDS, published_ports, stall_seconds
from swarmlet.rules.tasks.closed_ports import describe_closed
from swarmlet.store.volumes import ignores_claims

FAILS_HEALTH_CHECK = "the task fails its health check"

type Row = dict[str, Any]
type Changeable = pb.Service | pb.Node | pb.Network | pb.Secret | pb.Config

_STAGES = {pb.ROLLOUT_STAGE_PRE_START: "pre_start", pb.ROLLOUT_STAGE_CANARY: "canary"}


def seconds(time: Timestamp) -> float:
    return round(time.seconds + time.nanos / 1e9, 3)


def spec_version(value: Changeable) -> str:
    """Returns a text that changes with the settings that an action applies to, but not with a status.

    Autoscaling does not change it. A network cannot be changed, and new data replaces a secret or config.
    """
    if isinstance(value, pb.Service):
        return str(value.spec_version.index)
    if isinstance(value, pb.Node):
        return f"{value.spec.role}.{value.spec.availability}"
    return "" if isinstance(value, pb.Network) else value.replaced_by


def node_row(node: pb.Node) -> Row:
    described, disk = node.description, node.description.disk
    return {
        "id": node.id,
        "specVersion": spec_version(node),
        "name": node.spec.name or described.hostname or node.id,
        "role": word_of(pb.NodeRole, node.spec.role),
        "hasVote": node.HasField("manager_status"),
        "managerSince": seconds(node.manager_since),
        "promotionError": described.promotion_error,
        "state": word_of(pb.NodeState, node.status.state),
        "availability": word_of(pb.NodeAvailability, node.spec.availability),
        "message": node.status.message,
        "address": node.status.addr,
        "copies": describe_copies(node),
        "portConflicts": list(node.description.port_conflicts),
        "brokenPaths": [
            {"node": path.node_id, "encrypted": path.encrypted} for path in described.broken_paths
        ],
        "withoutTcp": list(described.nodes_without_tcp),
        "downCause": word_of(pb.DownCause, down_cause(node)),
        "isSilent": is_silent(node),
        "clockOffset": node.status.clock_offset_seconds,
        "certificateStarts": described.certificate_starts_at.seconds,
        "certificateExpires": described.certificate_expires_at.seconds,
        "since": seconds(node.status.silent_since)
        or seconds(node.status.down_since)
        or seconds(node.updated_at),
        "updated": seconds(node.updated_at),
        "gaps": [
            {"ended": seconds(gap.ended_at), "seconds": gap.duration_ns / 1e9} for gap in node.status.gaps
        ],
        "cpus": described.resources.nano_cpus / 1e9,
        "memory": described.resources.memory_bytes,
        "disk": {
            "size": disk.size_bytes,
            "free": disk.free_bytes,
            "nearlyFull": disk.nearly_full,
            "fault": disk.fault,
            "writeError": disk.write_error,
            "largestService": _consumer_row(disk.largest_service) if disk.largest_service.name else None,
        },
        "memoryPressure": _memory_pressure_row(described.memory_pressure),
        "ignoresMemoryLimits": described.engine.ignores_memory_limits,
        "runtime": described.engine.runtime,
        "engine": described.engine.engine_version,
        "version": described.swarmlet_version,
        "platform": f"{described.platform.os}/{described.platform.architecture}",
        # Viewers get the same rows as operators.
        "labels": dict.fromkeys(sorted(node.spec.labels), "…"),
        "volumes": list(described.volumes.names),
        "hasUnreportedVolumes": is_cut(described.volumes),
        "folders": {folder.name: folder.is_written for folder in described.volumes.folders},
        "folderWrites": {folder.name: folder.writes for folder in described.volumes.folders},
        "filledPaths": list(described.volumes.filled_paths),
        "emptyPaths": list(described.volumes.empty_paths),
        "superseded": {mark.name: describe_mark(mark) for mark in described.volumes.superseded},
        "unnamed": [
            {
                "name": volume.name,
                "service": volume.service,
                "target": volume.target,
                "hasData": volume.has_data,
            }
            for volume in described.volumes.unnamed
        ],
        "overlays": described.engine.without_overlays,
    }


def _memory_pressure_row(pressure: pb.MemoryPressure) -> Row | None:
    if not pressure.total_bytes:
        return None
    tasks = [_consumer_row(task) for task in pressure.largest_tasks]
    return {"total": pressure.total_bytes, "available": pressure.available_bytes, "tasks": tasks}


def _consumer_row(consumer: pb.Consumer) -> Row:
    return {"name": consumer.name, "size": consumer.size_bytes}


def _last_update_row(service: pb.Service, *, tasks_changed: bool) -> Row:
    """Describes the last rollout that has replaced tasks.

    `undoTo` is the revision that undoes it, if scaling or metadata has since taken the previous spec's place.
    """
    rollout = last_update(service)
    has_succeeded = rollout.cause == pb.ROLLOUT_CAUSE_UPDATE and rollout.state == pb.ROLLOUT_STATE_SUCCEEDED
    is_completed = service.update_status.state == pb.UPDATE_STATE_COMPLETED
    is_hidden = has_succeeded and not tasks_changed and not service.update_status.state
    return {
        "number": rollout.number,
        "completed": seconds(service.update_status.completed_at if is_completed else rollout.ended_at),
        "undoTo": rollout.from_revision if is_hidden else 0,
    }


def service_row(service: pb.Service) -> Row:
    spec, template = service.spec, service.spec.task_template
    container, resources = template.container_spec, template.resources
    schedule = schedule_of(spec.mode)
    update, skipped = service.update_status, skipped_at(service.job_status)
    tasks_changed = service.HasField("previous_spec") and service.previous_spec.task_template != template
    return {
        "id": service.id,
        "specVersion": spec_version(service),
        "name": spec.name,
        "stack": spec.labels.get(STACK_LABEL, ""),
        "mode": (spec.mode.WhichOneof("mode") or "replicated").replace("_", "-"),
        "replicas": _replicas(spec.mode),
        "image": container.image,
        "created": seconds(service.created_at),
        "updated": seconds(service.updated_at),
        "version": service.spec_version.index,
        "before": service.previous_spec.task_template.container_spec.image,
        "undo": service.HasField("previous_spec"),
        "undoNeeds": sorted(_references(service.previous_spec) - _references(spec)),
        "tasksChanged": tasks_changed,
        "lastUpdate": _last_update_row(service, tasks_changed=tasks_changed),
        "update": {
            "state": word_of(pb.UpdateState, update.state),
            "message": update.message,
            "started": seconds(update.started_at),
            "failed": seconds(update.failed_at),
            "completed": seconds(update.completed_at),
            "output": update.output,
            "failure": update.failure,
            "opened": list(update.opened_paths),
            "failedPortCheck": update.failed_port_check,
            "failedBeforeStart": update.failed_before_start,
            "cannotRollBack": cannot_roll_back(update),
            "failedImage": update.failed_image,
            "waits": list(update.wait.reasons),
            "overdue": seconds(update.wait.overdue_at),
            "stage": _STAGES.get(service.gate.stage, ""),
        },
        "budgetWait": _budget_wait_row(service.budget_wait) if service.HasField("budget_wait") else None,
        "ports": [
            {
                "published": port.published_port,
                "target": port.target_port,
                "protocol": word_of(pb.PortProtocol, port.protocol),
                "host": port.publish_mode == pb.PUBLISH_MODE_HOST,
            }
            for port in (service.endpoint.ports or spec.endpoint_spec.ports)
        ],
        "awaitedPorts": _awaited_ports(service),
        "usedPorts": _used_ports(service),
        "routes": [
            {"name": route_name(route), "port": route.target_port, "options": option_texts(route)}
            for route in spec.endpoint_spec.routes
        ],
        "isRouter": spec.endpoint_spec.is_router,
        "networks": [network.target for network in (template.networks or spec.networks)],
        "secrets": [*(secret.secret_id for secret in container.secrets), *password_secrets(spec)],
        "configs": [config.config_id for config in container.configs],
        "volumes": _written_volumes(service),
        "ignoresClaims": ignores_claims(template.placement),
        "hasSeveralTasks": has_several_tasks(spec.mode),
        "needsOwnNodes": needs_own_nodes(spec),
        "createdPaths": created_paths(spec),
        "cpuLimit": resources.limits.nano_cpus / 1e9,
        "memoryLimit": resources.limits.memory_bytes,
        "cpuReserved": resources.reservations.nano_cpus / 1e9,
        "memoryReserved": resources.reservations.memory_bytes,
        "constraints": list(template.placement.constraints),
        "iteration": service.job_status.job_iteration.index if service.HasField("job_status") else None,
        "schedule": schedule.cron if schedule is not None else "",
        "nextRun": seconds(service.job_status.next_run),
        "lastRun": seconds(service.job_status.last_execution),
        "skipped": service.job_status.skipped,
        "skippedAt": 0 if skipped is None else skipped.timestamp(),
        "follows": followed_tag(spec),
        "canaryWaits": bool(spec.canary.wait_ns),
        "autoscale": service.autoscale_status.message if spec.mode.replicated.HasField("autoscale") else "",
        "hasBackup": service.backup_status.HasField("last_success"),
        "needsBackup": sorted(data_volumes(service)),
        "backup": _backup_status_row(service) if spec.HasField("backup") else None,
    }


def _awaited_ports(service: pb.Service) -> list[str]:
    """Returns the ingress ports that the spec asks for and the service has not got, such as 80/tcp."""
    requested, assigned = (
        {f"{port.published_port}/{word_of(pb.PortProtocol, port.protocol)}" for port in mesh_ports(ports)}
        for ports in (service.spec.endpoint_spec.ports, service.endpoint.ports)
    )
    return sorted(requested - assigned)


def _references(spec: pb.ServiceSpec) -> set[tuple[str, str]]:
    """Returns the kind and the id of each secret, config and network that the spec's tasks need."""
    return {reference for reference in references(spec.task_template) if reference[0] != "pushed_image"}


def _budget_wait_row(wait: pb.BudgetWait) -> Row:
    return {"reason": wait.reason, "remedy": wait.remedy, "isStalled": wait.is_stalled}


def _backup_status_row(service: pb.Service) -> Row:
    status = service.backup_status
    return {
        "at": seconds(status.last_success),
        "volumes": list(status.volumes),
        "hasFailed": bool(status.error),
        "restoredAt": seconds(service.rehearsal_status.last_success),
        "hasFailedRehearsal": bool(service.rehearsal_status.error)
        and not service.rehearsal_status.is_skipped,
        "stops": service.spec.backup.stop,
        "stoppedUntil": seconds(status.stopped_until),
    }


def _written_volumes(service: pb.Service) -> list[str]:
    """The local volumes that the first replica writes to; none with --pin-volumes=false."""
    template = service.spec.task_template
    if not template.container_spec.mounts or ignores_claims(template.placement):
        return []
    task = pb.Task(
        slot=1, service_id=service.id, service_name=service.spec.name, service_labels=service.spec.labels
    )
    task.spec.container_spec.mounts.extend(
        mount for mount in template.container_spec.mounts if not mount.read_only
    )
    return volume_names(task)


def _replicas(mode: pb.ServiceMode) -> int | None:
    """Returns the desired number of tasks; None for a global service or job."""
    if mode.HasField("replicated"):
        return mode.replicated.replicas
    if mode.HasField("replicated_job"):
        return mode.replicated_job.total_completions or mode.replicated_job.max_concurrent
    return None


def task_row(task: pb.Task) -> Row:
    """Returns a task's row for the dashboard, without empty fields: there are thousands of tasks."""
    status = task.status
    row = {
        "id": task.id,
        "service": task.service_id,
        "name": task.service_name,
        "slot": task.slot,
        "node": task.node_id,
        "state": word_of(pb.TaskState, status.state),
        "desired": word_of(pb.TaskState, task.desired_state),
        "since": seconds(in_state_since(task)),
        "created": seconds(task.created_at),
        "image": task.spec.container_spec.image,
        "version": task.spec_version.index,
        "error": status.err,
        "message": status.message if status.err else "",
        "closedPorts": describe_closed(status.closed_ports) if status.closed_ports.ports else "",
        "build": status.container_status.image_fingerprint if is_running(task) and not task.one_off else "",
        "exit": status.container_status.exit_code,
        "restarts": task.restarts,
        "lostAt": seconds(task.node_lost_at),
        "replaces": task.replaces.task_id,
        "cause": word_of(pb.ReplacementCause, task.replaces.cause) if task.HasField("replaces") else "",
        "oneOff": word_of(pb.OneOff, task.one_off),
        "volumes": volume_names(task),
        "isOnHostNetwork": is_on_host_network(task),
        "waits": seconds(task.start_after) if task.desired_state == pb.TASK_STATE_READY else 0,
    }
    if is_running(task) and status.health_error:
        row["notReady"] = {"reason": FAILS_HEALTH_CHECK, "since": seconds(task.updated_at), "graceSeconds": 0}
    elif is_running(task) and status.HasField("not_ready"):
        row["notReady"] = {
            "reason": status.not_ready.reason,
            "since": seconds(in_state_since(task) if status.not_ready.is_starting else task.updated_at),
            "graceSeconds": _grace_seconds(task),
        }
    if task.left_volumes_on:
        row.update(leftOn=task.left_volumes_on, leftVolumes=row["volumes"])
    if task.HasField("job_iteration"):
        row["iteration"] = task.job_iteration.index
    return {key: value for key, value in row.items() if value or key in ("iteration", "state")}


def _grace_seconds(task: pb.Task) -> float:
    """Returns how long a task may be not ready before that is a problem."""
    not_ready = task.status.not_ready
    if not_ready.is_starting:
        return 0 if not_ready.is_overdue else stall_seconds(task)
    # A server that only leaves connections waiting may be busy with a long request.
    return 0 if task.status.closed_ports.ports or not_ready.is_slow else SLOW_SECONDS


def _used_ports(service: pb.Service) -> list[Row]:
    """Returns the TCP ports that are published or called, each with the services that are refused there."""
    if service.spec.no_port_check or service.spec.endpoint_spec.is_router:
        return []
    refused = [caller for caller in service.callers if caller.is_refused]
    published = published_ports(service.spec.endpoint_spec)
    ports = sorted(published.union(caller.port for caller in service.callers))[:PORTS_MAX]
    return [
        {"port": port, "isPublished": port in published, "refused": names_at(refused, [port])}
        for port in ports
    ]


def network_row(network: pb.Network) -> Row:
    spec = network.spec
    return {
        "id": network.id,
        "specVersion": spec_version(network),
        "name": spec.name,
        "stack": spec.labels.get(STACK_LABEL, ""),
        "driver": network.driver_state.name or spec.driver_configuration.name,
        "subnets": [config.subnet for config in network.ipam_options.configs],
        "internal": spec.internal_only,
        "attachable": spec.attachable,
        "ingress": spec.ingress,
        "encrypted": "encrypted" in spec.driver_configuration.options,
        "created": seconds(network.created_at),
    }


def file_row(value: pb.Secret | pb.Config) -> Row:
    """Returns the row of a secret or config, without its data. A source is a path of a project."""
    return {
        "id": value.id,
        "specVersion": spec_version(value),
        "name": value.spec.name,
        "stack": value.spec.labels.get(STACK_LABEL, ""),
        "created": seconds(value.created_at),
        "updated": seconds(value.updated_at),
        "replaced": bool(value.replaced_by),
        "source": value.spec.labels.get(SOURCE_LABEL, ""),
    }


def claim_row(claim: pb.VolumeClaim) -> Row:
    spec, move = claim.spec, claim.move
    return {
        "id": claim.id,
        "name": spec.name,
        "replica": spec.replica,
        "node": spec.node_id,
        "hostname": spec.hostname,
        "released": spec.released,
        "isDefault": bool(claim.database),
        "image": claim.owner.image,
        "updated": seconds(claim.updated_at),
        "supersedes": [pending.node_id for pending in claim.pending_marks if claim.has_data],
        "move": {
            "state": word_of(pb.VolumeMoveState, move.state),
            "to": move.target_node_id,
            "size": move.size_bytes,
            "copied": move.copied_bytes,
            "error": move.error,
        },
    }


def certificate_row(certificate: pb.Certificate) -> Row:
    return {
        "id": certificate.id,
        "name": certificate.spec.name,
        "source": word_of(pb.CertificateSource, certificate.spec.source),
        "created": seconds(certificate.created_at),
        "inUse": not certificate.HasField("unused_since"),
        "notAfter": certificate.issued.not_after.seconds,
        "expiringFrom": expiring_from(certificate.issued).timestamp(),
        "hasFailed": certificate.HasField("failure"),
        "error": error_of(certificate),
    }


def tag_row(tag: pb.FollowedTag) -> Row:
    # One failed check is repeated within a minute, unless the registry has asked for a pause.
    is_lasting = tag.failures > 1 or tag.HasField("backoff_until")
    return {
        "id": tag.id,
        "name": tag.spec.name,
        "error": tag.error if is_lasting else "",
        "refusals": dict(tag.refusals),
    }


ROWS: Final[Mapping[str, Callable[[Any], Row]]] = {
    "node": node_row,
    "service": service_row,
    "task": task_row,
    "network": network_row,
    "secret": file_row,
    "config": file_row,
    "volume_claim": claim_row,
    "certificate": certificate_row,
    "followed_tag": tag_row,
}
"""By the kinds of `control.streams.watch`."""
