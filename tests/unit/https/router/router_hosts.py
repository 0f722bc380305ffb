"""Builds hosts for the router and sets a service's routes."""

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.https.routes.parsing import parse_route
from tests.builders import a_node


def routes(*texts):
    return pb.EndpointSpec(routes=map(parse_route, texts))


def a_host(name, runtime="docker", level=FEATURE_LEVEL, **fields):
    node = a_node(name, id=name, **fields)
    node.description.engine.runtime, node.description.feature_level = runtime, level
    return node


def set_routes(cluster, *texts):
    def change(tx):
        with tx.edit(cluster.service()) as changed:
            changed.spec.endpoint_spec.CopyFrom(routes(*texts))
            changed.spec_version.index += 1

    cluster.commit(change)
    cluster.run(60)
