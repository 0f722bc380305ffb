"""Certificates and requests of Docker clients that connect over TLS."""

import shutil
from pathlib import Path

import docker
import docker.errors

from tests.unit.registry.memory_registry import authority


def certificates(directory: Path, name: str, *, is_strict: bool = True) -> Path:
    """Creates a directory with ca.pem, cert.pem and key.pem, as Docker expects them, and returns it."""
    place = directory / name
    place.mkdir(parents=True)
    authority(place / "ca.pem", is_strict=is_strict)(place)
    for file in ("cert.pem", "key.pem"):
        shutil.copy(place / "ca-server.pem", place / file)
    return place


def services_at(url: str, place: Path | None, authority: Path) -> list[str]:
    pair = (str(place / "cert.pem"), str(place / "key.pem")) if place is not None else None
    tls = docker.tls.TLSConfig(client_cert=pair, ca_cert=str(authority / "ca.pem"), verify=True)
    client = docker.DockerClient(url, tls=tls, version="1.41", timeout=20)
    try:
        return [str(service.name) for service in client.services.list()]
    finally:
        client.close()
