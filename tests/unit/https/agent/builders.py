"""A router's task, and what its agent receives for it."""

from swarmlet.api import pb
from tests.unit.network.reachability import a_table


def a_router(state=pb.TASK_STATE_STARTING):
    return pb.Task(id="router", endpoint={"spec": {"is_router": True}}, status={"state": state})


def table(there=pb.ENDPOINT_STATE_ACTIVE):
    made = a_table(ingress=True)
    made.services[0].endpoints[1].state = there
    return made


def with_leaves(*leaves):
    pairs = [
        pb.KeyPair(fingerprint=str(number), chain_pem=leaf.pem, key_pem=leaf.key_pem)
        for number, leaf in enumerate(leaves)
    ]
    return pb.Assignments(complete=True, router={"certificates": pairs})
