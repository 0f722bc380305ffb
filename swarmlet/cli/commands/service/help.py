"""The help of `service create` and `service update`: their descriptions, and their flags by subject."""

CREATE_HELP = """Create a new service

Waits until all tasks run, are healthy and have done so for --update-monitor, and until published
ports and routes answer, unless --detach is given.
A published port on which nothing listens after 30 s is only
a warning. A task that exits with 0 is complete unless --restart-condition restarts it.
"""

UPDATE_HELP = """Update a service

Unless --detach is given, waits until every task has been replaced and --update-monitor has passed,
or until the canaries are held. Each new task must be healthy, and accept connections on the ports
that are routed, published or called by other services, if the old tasks did (see --no-port-check).
Fails when the update is paused or rolled back.
"""

SECTIONS = {
    "Common Options": "name image replicas env* publish* route* network* mount* secret* config* force "
    "rollback detach quiet help",
    "Waiting and Previews": "wait-timeout dry-run exit-code format",
    "Image": "follow-image no-resolve-image with-registry-auth",
    "Container": "args entrypoint workdir user group* init tty stop-* log-* label* container-label*",
    "Health and Restarts": "health-* no-healthcheck no-port-check restart-*",
    "Updates and Rollbacks": "update-* rollback-* pre-start* max-unavailable*",
    "Placement and Scaling": "mode autoscale constraint* placement-pref* replicas-max-per-node",
    "Resources": "limit-* reserve-* memory-* oom-score-adj ulimit* generic-resource* gpus",
    "Volumes and Backups": "pin-volumes single-writer sticky-* backup-*",
    "Names and DNS": "dns* endpoint-mode host*",
    "Jobs": "cron* max-concurrent",
    "Privileges": "cap-* credential-spec device* isolation privileged read-only security-opt sysctl*",
}
