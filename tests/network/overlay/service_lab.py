"""A lab with services on an overlay across hosts."""

from dataclasses import dataclass

import docker

from tests.e2e.labs import Commands

IMAGE = "overlay-test:1"
WHO = r"""
busybox mkdir -p /www/cgi-bin && cd /www/cgi-bin && printf '#!/bin/sh\necho\necho $REMOTE_ADDR\n' > who &&
chmod +x who && exec busybox httpd -f -p 80 -h /www
"""
SERVICE_LABEL = "com.docker.swarm.service.name"


@dataclass
class Overlay:
    """A lab in which `web` has a replica on every host, and `db` on worker1 is the client."""

    commands: Commands

    def swarmlet(self, *words: str) -> str:
        return self.commands.swarmlet(*words)

    def on(self, node: str, *command: str) -> str:
        return self.commands.lab("exec", node, "--", *command).strip()

    def inside(self, command: str, *, service: str = "db", node: str = "worker1") -> str:
        """Runs a shell command in the service's container on `node`. Returns its output, even if it fails."""
        engine = docker.APIClient(f"unix://{self.commands.directory / node / 'docker.sock'}", version="auto")
        try:
            label = f"{SERVICE_LABEL}={service}"
            container = engine.containers(filters={"label": label, "status": "running"})[0]["Id"]
            execution = engine.exec_create(container, ["sh", "-c", command])
            output: bytes = engine.exec_start(execution["Id"])
        finally:
            engine.close()
        return output.decode()

    def addresses(self, name: str, *, service: str = "db", node: str = "worker1") -> list[str]:
        """Resolves a name in the service's container, and returns the sorted addresses."""
        response = self.inside(f"busybox nslookup {name}", service=service, node=node).partition("Name:")[2]
        return sorted(line.split()[1] for line in response.splitlines() if line.startswith("Address:"))

    def answers(self, host: str, times: int = 1, *, service: str = "db", node: str = "worker1") -> list[str]:
        """Which replica answered each of successive requests."""
        request = rf"printf 'GET / HTTP/1.0\r\n\r\n' | nc -w 5 {host} 80 | busybox tail -n 1"
        loop = f"for i in $(busybox seq {times}); do {request}; done"
        return self.inside(loop.replace("printf", "busybox printf"), service=service, node=node).split()

    def task_ids(self, *services: str) -> list[str]:
        return sorted(str(task["ID"]) for service in services for task in self.commands.tasks(service))

    def virtual_ip(self) -> str:
        (found,) = self.addresses("web")
        return found
