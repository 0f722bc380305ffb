"""Expands Docker's templates in a task's spec, such as `{{.Task.Slot}}`.

Called by the runtimes while they prepare a task, and by the managers for its hostname and
for a new spec.
The language is Go's (see `gotemplate.template`); the fields in which it is evaluated, its context
and its functions are SwarmKit's (template/expand.go and context.go).
"""

from functools import lru_cache

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.taskstate import place_of
from swarmlet.util.gotemplate.functions import Functions
from swarmlet.util.gotemplate.template import Fields, Template, TemplateError

FUNCTIONS: Functions = {"join": lambda mark, *texts: mark.join(texts)}
"""SwarmKit's template functions, in addition to Go's own."""

_WORK_MAX = 250_000
"""A template's budget in characters: more than fits in a variable, yet quick for the leader."""


def container_name(task: pb.Task) -> str:
    """Returns Docker's name for the task's container: `service.slot.taskid`, or `service.nodeid.taskid`."""
    return f"{task.service_name or task.service_id}.{place_of(task)}.{task.id}"


def context_for(task: pb.Task, hostname: str, platform: pb.Platform, address: str | None = None) -> Fields:
    """What templates see of this task and its node. `address` makes `{{.Task.Address}}` known."""
    context = Fields(
        # Fields, since a path to a label that is not there is an error in SwarmKit; `index` gives "".
        Service=Fields(ID=task.service_id, Name=task.service_name, Labels=Fields(task.service_labels)),
        Node=Fields(
            ID=task.node_id,
            Hostname=hostname,
            Platform=Fields(Architecture=platform.architecture, OS=platform.os),
        ),
        Task=Fields(
            ID=task.id, Name=container_name(task), Slot=str(task.slot) if task.slot else task.node_id
        ),
    )
    if address is not None:
        context["Task"]["Address"] = address
    return context


def expand(text: str, context: Fields, where: str) -> str:
    """Evaluates `text` as a template. Raises InvalidArgument, which names `where`, if that fails."""
    if "{{" not in text:
        return text
    try:
        return _parsed(text).render(context, work_max=_WORK_MAX)
    except TemplateError as error:
        raise InvalidArgument(f"expanding {where} failed: {error}") from None


@lru_cache(maxsize=256)
def _parsed(text: str) -> Template:
    """Parses a template. It is cached: the leader reads the hostnames of a service's tasks often."""
    return Template(text, FUNCTIONS)


def expand_container_spec(spec: pb.ContainerSpec, context: Fields) -> pb.ContainerSpec:
    """A copy of `spec` with environment, hostname and mounts expanded. Raises InvalidArgument."""
    expanded = pb.ContainerSpec()
    expanded.CopyFrom(spec)
    expanded.hostname = expand(spec.hostname, context, "hostname")
    del expanded.env[:]
    for entry in spec.env:
        name, mark, value = entry.partition("=")
        expanded.env.append(f"{name}{mark}{expand(value, context, 'env')}")
    for mount in expanded.mounts:
        mount.source = expand(mount.source, context, "mount source")
        mount.target = expand(mount.target, context, "mount target")
        options = mount.volume_options
        for where, texts in (("label", options.labels), ("driver option", options.driver_config.options)):
            for name in list(texts):
                texts[name] = expand(texts[name], context, f"mount {where}")
    return expanded
