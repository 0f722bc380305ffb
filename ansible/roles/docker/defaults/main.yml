---
# For hosts without an engine: the distribution's package. With Docker's own repository: docker-ce.
docker_package: docker.io

# Settings of /etc/docker/daemon.json, as {registry-mirrors: ["https://..."]}; none: the file is left alone.
# A file that they replace is kept beside the new one.
docker_daemon_options: {}
