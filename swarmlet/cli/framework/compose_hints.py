"""Alternatives for the flags of Docker Compose that `swarmlet compose` does not support."""

from collections.abc import Mapping

_LOCAL = 'use "docker compose {}", which needs no swarm for this'
_HINTS: Mapping[str, Mapping[str, str]] = {
    "compose": {
        "--compatibility": "leave it out: deploy is always read, and container_name sets another name",
    },
    "build": {
        "--build-arg": "set build.args in the file, where a value may be a ${VARIABLE}",
        "--builder": "name the builder in the variable BUILDX_BUILDER",
        "--check --print": _LOCAL.format("build"),
        "-m --memory": "limit the memory of the builder itself",
        "--provenance --sbom": "build and push to a registry with docker: nodes store no attestations",
        "--ssh": "set build.ssh in the file",
    },
    "config": {
        "--environment --hash --images --lock-image-digests --models --no-consistency --no-env-resolution "
        "--no-interpolate --no-normalize --no-path-resolution --profiles --resolve-image-digests "
        "--variables": _LOCAL.format("config"),
        "-o --output": "redirect the output with > FILE",
    },
    "cp": {
        "--all": "give a one-off task its files with run --volume PATH:TARGET:ro",
        "-a --archive": 'set the owners afterwards with "swarmlet compose exec --user root SERVICE chown"',
        "-L --follow-link": "name the file that the link leads to",
    },
    "down": {"--rmi": "leave it out: nodes remove unused images when their disks fill up"},
    "logs": {
        "--index": 'use "swarmlet service logs PROJECT_SERVICE.NUMBER"',
        "--until": "add --timestamps, and filter the output",
    },
    "ls": {"--filter": "filter the output of --quiet"},
    "ps": {"--status": "use --filter desired-state=running, or shutdown"},
    "pull": {
        "--include-deps": "name the dependencies too, or no service for all of them",
        "--policy": 'use "swarmlet compose up --pull POLICY": nodes pull images when they need them',
    },
    "run": {
        "-d --detach": "a one-off task ends with this command; use a job, or exec --detach",
        "--name --use-aliases": 'a one-off task has no name on the networks; deploy a service with "up"',
        "-p -P --publish --service-ports": 'a one-off task has no ports; set it in the file, and use "up"',
        "--remove-orphans": 'use "swarmlet compose up --remove-orphans"',
    },
    "up": {
        "--abort-on-container-exit --abort-on-container-failure --exit-code-from": (
            'use "swarmlet compose run SERVICE", which starts its dependencies and ends with its status'
        ),
        "--always-recreate-deps": "name the dependencies too, with --force-recreate",
        "--attach --attach-dependencies": 'use "swarmlet compose logs --follow" afterwards',
        "--no-recreate": 'use "swarmlet compose start", or name only the new services, with --no-deps',
        "--no-start": "use --scale SERVICE=0",
        "-V --renew-anon-volumes": 'give such a volume up with "swarmlet volume release VOLUME"',
        "-t --timeout": "set stop_grace_period in the file; --wait-timeout limits this command",
        "-w --watch": 'run "swarmlet compose up" again after a change',
    },
}
_DRY_RUN = 'only "up" and "rollback" have a dry run, with the flag after the command'


def hint_for(command: str, flag: str) -> str:
    """Returns the alternative to an unsupported Docker Compose flag of this command, if one is known."""
    if flag == "--dry-run":
        return _DRY_RUN
    return next((text for flags, text in _HINTS.get(command, {}).items() if flag in flags.split()), "")
