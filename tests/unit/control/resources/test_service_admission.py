"""A check applies to what a request changes: a stored conflict blocks no other change."""

from copy import deepcopy

import pytest

from swarmlet.admission import CHECKS
from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.control.resources.service_admission import NewData, admit
from tests.builders import NOW, a_secret, make_store
from tests.unit.control.fakes import a_spec, with_port

FILE = {"name": "key", "uid": "0", "gid": "0"}
VOLUME = {"type": pb.MOUNT_TYPE_VOLUME, "source": "data", "target": "/data"}


def a_cluster(**fields):
    return pb.Cluster(id="cluster", feature_level=FEATURE_LEVEL, **fields)


def routed(name, host, **options):
    return a_spec(
        name, endpoint_spec={"routes": [{"host": host, "target_port": 80, "options": options or None}]}
    )


def beside(spec):
    return [a_cluster(), pb.Service(id="other", spec=spec)]


CONFLICTS = {
    "port": (with_port("web", 8080), beside(with_port("other", 8080)), "already in use by service"),
    "port on hosts": (
        with_port("web", 8080, pb.PUBLISH_MODE_HOST),
        beside(with_port("other", 8080)),
        "already in use by service",
    ),
    "port of the router": (with_port("web", 80), beside(routed("other", "a.test")), "in use by the routes"),
    "route without its port": (routed("web", "a.test"), beside(with_port("other", 80)), "routes need port"),
    "passwords": (routed("web", "a.test", basic_auth="users"), [a_cluster()], "secret not found"),
    "ingress": (with_port("web", 8080), [a_cluster(ingress_removed=True)], "needs ingress network"),
    "repository": (
        a_spec(backup={"cron": "0 3 * * *"}, task_template={"container_spec": {"mounts": [VOLUME]}}),
        [a_cluster()],
        "no repository",
    ),
    "credentials": (
        a_spec(
            task_template={
                "container_spec": {"secrets": [{"secret_id": "s", "secret_name": "key", "file": FILE}]}
            }
        ),
        [a_cluster(spec={"backup": {"secret": "key"}}), a_secret("key", id="s")],
        "cannot share the secret",
    ),
}


@pytest.mark.parametrize(("spec", "others", "refusal"), CONFLICTS.values(), ids=CONFLICTS)
def test_a_conflict_is_refused_only_if_the_request_introduces_it(spec, others, refusal):
    plain, conflicting = pb.Service(id="web", spec=a_spec()), pb.Service(id="web", spec=spec)
    changed = deepcopy(spec)
    changed.mode.replicated.replicas = 2
    if spec.HasField("endpoint_spec"):
        changed.endpoint_spec.ports.add(published_port=9090, target_port=90)
    for service in (plain, conflicting):
        service.spec.mode.replicated.replicas = 1
    request = pb.UpdateServiceRequest(spec=changed)

    with pytest.raises(SwarmletError, match=refusal):
        admit(make_store(*others).view, pb.Service(id="web"), pb.CreateServiceRequest(spec=spec), CHECKS, NOW)
    with pytest.raises(SwarmletError, match=refusal):
        admit(make_store(*others, plain).view, plain, request, CHECKS, NOW)
    view = make_store(*others, conflicting).view
    assert admit(view, conflicting, request, CHECKS, NOW).spec == changed
    assert admit(view, conflicting, NewData(changed), CHECKS, NOW).spec == changed


def test_an_existing_conflict_does_not_hide_a_new_conflict():
    service, other = pb.Service(id="web", spec=with_port("web", 8080)), with_port("other", 8080)
    service.spec.mode.replicated.replicas = 1
    other.endpoint_spec.ports.add(published_port=9090, target_port=90)
    request = pb.UpdateServiceRequest(spec=service.spec)
    request.spec.endpoint_spec.CopyFrom(other.endpoint_spec)

    with pytest.raises(SwarmletError, match="port '9090' is already in use"):
        admit(make_store(service, *beside(other)).view, service, request, CHECKS, NOW)
