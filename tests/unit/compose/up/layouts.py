"""Builds projects with mounts and reads the resulting specs."""

import re

from swarmlet.api import pb
from swarmlet.compose.up.swarm.deployed import Deployed, find_deployed
from tests.builders import a_node
from tests.unit.compose.up.temporary_projects import translated


def deployed_folder(**report):
    """Returns the state of a swarm that has files in the volume of ./d, and no service."""
    return Deployed(
        volumes={"shop_dir-d"}, folders={"shop_dir-d": pb.ProjectFolder(has_files=True, **report)}
    )


def deployed_by(translation):
    """Returns the state of a swarm after the translation was deployed."""
    stack, node = translation.stack, a_node("a")
    node.description.engine.runtime, node.description.volumes.keeps_folders = "docker", True
    node.description.volumes.is_complete = True
    services = [pb.Service(spec=spec) for spec in stack.services.values()]
    for reference in (r for service in services for r in service.spec.task_template.container_spec.configs):
        reference.config_id = reference.config_name
    listed = [pb.Config(id=c.name, spec=pb.ConfigSpec(name=c.name, labels=c.labels)) for c in stack.configs]
    data = {config.name: config.data for config in stack.configs}
    return find_deployed(services, listed, [], [node], data.get)


def volumes_of(translation, key="web"):
    return {m.target: re.sub("-[0-9a-f]{6}$", "", m.source) for m in container_of(translation, key).mounts}


def mounting(folder, *volumes, files=None, top="", **given):
    """Translates a project whose service "web" mounts `volumes`. `top` is more top-level YAML."""
    text = f"services: {{web: {{image: web, volumes: {list(volumes)}}}}}\n{top}"
    return translated(folder, text, files, **given)


def container_of(translation, key="web"):
    return translation.stack.services[key].task_template.container_spec
