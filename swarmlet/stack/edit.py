"""Plans the edit of a file that `compose.export` wrote: only what the edit touches is changed.

So settings that a Compose file cannot express stay, as do changes that others have made meanwhile.
"""

from collections.abc import Iterable
from dataclasses import replace

from swarmlet.api import pb
from swarmlet.api.docker_json import from_docker, to_docker
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.labels import STACK_LABEL
from swarmlet.compose.convert import Stack
from swarmlet.compose.export import changed
from swarmlet.compose.project import Project
from swarmlet.compose.validation import validate
from swarmlet.stack.plan import DeploymentPlan, make_plan
from swarmlet.stack.references import versions_of
from swarmlet.stack.state import Cluster, State, payloads_of


async def configs_in_use(cluster: Cluster, stack: str, services: Iterable[pb.Service]) -> list[pb.Config]:
    """The stack's configs with their data: the latest version, unless its `services` all use earlier ones.

    So after a rollback the file describes what runs.
    """
    used: dict[str, list[str]] = {}
    for service in sorted(services, key=lambda service: service.spec.name):
        for reference in service.spec.task_template.container_spec.configs:
            used.setdefault(reference.config_name, []).append(reference.config_id)
    in_stack = pb.Filter(key="label", values=[f"{STACK_LABEL}={stack}"])
    configs = []
    for latest in (await cluster("list_configs", filters=[in_stack])).configs:
        ids = used.get(latest.spec.name, [latest.id])
        # A list has no data.
        configs.append(
            (await cluster("get_config", reference=latest.id if latest.id in ids else ids[0])).config
        )
    return configs


def plan_edit(
    before: Stack, after: Stack, project: Project, state: State, in_use: Iterable[pb.Config]
) -> DeploymentPlan:
    """Plans a deployment of only the differences between the stacks `before` and `after` an edit.

    `after` is built from `project`. `state` and the configs `in_use` are the swarm's current objects for it.
    Raises SwarmletError with all errors.
    """
    services = {}
    for key, spec in after.services.items():
        earlier_spec, current = before.services.get(key, pb.ServiceSpec()), state.services.get(spec.name)
        if spec != earlier_spec:
            services[key] = spec if current is None else merged(earlier_spec, spec, current.spec)
    attached = {attachment.target for spec in services.values() for attachment in spec.task_template.networks}
    known_configs = {spec.name: spec for spec in before.configs}
    touched = replace(
        after,
        services=services,
        inactive={spec.name for key, spec in after.services.items() if key not in services},
        # The file does not have all settings of existing networks, so it is not compared with them.
        networks=[n for n in after.networks if n.name in attached and n.name not in state.networks],
        external_networks=[name for name in after.external_networks if name in attached],
        configs=[spec for spec in after.configs if spec != known_configs.get(spec.name)],
    )
    validate(project, touched)
    data_in_use = {config.spec.name: config.spec.data for config in (*state.configs.values(), *in_use)}
    for desired in touched.configs:
        config, earlier_config = state.configs.get(desired.name), known_configs.get(desired.name, desired)
        if (
            config is not None
            and config.spec.data != desired.data
            and data_in_use[desired.name] != earlier_config.data
        ):
            raise FailedPrecondition(
                f"config {desired.name} has data that the file did not show: open the stack again, "
                "or give this config another name"
            )
    removed = [spec.name for key, spec in before.services.items() if key not in after.services]
    # A service that was rolled back must not get the newer data with an edit of something else.
    edited = payloads_of(touched)
    untouched = {
        version_id
        for service in state.services.values()
        for key, version_id in versions_of(service.spec).items()
        if key not in edited
    }
    state = replace(state, same_versions={*state.same_versions, *untouched})
    return make_plan(touched, state, remove=removed, force=True)


def merged(before: pb.ServiceSpec, after: pb.ServiceSpec, current: pb.ServiceSpec) -> pb.ServiceSpec:
    """Returns `current` with the differences between `before` and `after` applied."""
    return from_docker(pb.ServiceSpec, changed(to_docker(before), to_docker(after), to_docker(current)))
