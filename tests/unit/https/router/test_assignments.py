"""What nodes are told of routes, and who gets the keys of their certificates."""

import pytest

from swarmlet.api import pb
from swarmlet.https.router.controller import router_spec
from swarmlet.https.routes.parsing import parse_route
from swarmlet.rules.routes.spec import target_in_endpoint
from tests.builders import a_cluster, a_node, a_service, a_task, make_store
from tests.unit.manager.dispatcher.fakes import FakeAgent, an_overlay, leading


def a_routed_service(text):
    return a_service(endpoint_spec=pb.EndpointSpec(routes=[parse_route(text)], mode=pb.ENDPOINT_MODE_DNSRR))


def a_certificate(name):
    issued = pb.IssuedCertificate(names=[name], fingerprint=f"{name} 1", chain_pem="chain", key_pem=b"key")
    return pb.Certificate(id=name, spec=pb.CertificateSpec(name=name), issued=issued)


@pytest.mark.parametrize("changes", ["fingerprint", "chain_pem"])
async def test_tls_keys_are_sent_only_to_nodes_that_currently_run_a_router(changes):
    edge, other = a_node(), a_node()
    router = pb.Service(id="router", spec=router_spec(pb.RouterConfig()))
    task = a_task(router, 0, node_id=edge.id, endpoint=pb.Endpoint(spec=router.spec.endpoint_spec))
    cluster = a_cluster(acme_account=pb.ACMEAccount(thumbprint="print"))
    certificates = a_certificate("a.test"), a_certificate("unused.test")
    store = make_store(cluster, edge, other, router, task, a_routed_service("a.test:80"), *certificates)

    def renew(tx):
        with tx.edit(tx.view.certificates.get("a.test")) as changed:
            setattr(changed.issued, changes, "another")

    async with leading(store) as dispatcher:
        with_router, without = [await FakeAgent(dispatcher, node.id).connect() for node in (edge, other)]
        await store.update(renew)
        await with_router.until(lambda: len(with_router.for_router) == 2)
        await store.update(lambda tx: tx.delete(pb.Task, task.id))
        await with_router.until(lambda: len(with_router.for_router) == 3)

        first, second = (sent.certificates[0].fingerprint for sent in with_router.for_router[:2])
        assert first != second
        assert [
            ([pair.fingerprint for pair in sent.certificates], sent.removed_fingerprints, sent.thumbprint)
            for sent in with_router.for_router
        ] == [([first], [], "print"), ([second], [first], "print"), ([], [second], "")]
        assert without.for_router == []
        await with_router.close()
        await without.close()


async def test_a_router_learns_of_a_new_acme_account_at_once():
    edge, cluster = a_node(), a_cluster()
    router = pb.Service(id="router", spec=router_spec(pb.RouterConfig()))
    task = a_task(router, 0, node_id=edge.id, endpoint=pb.Endpoint(spec=router.spec.endpoint_spec))
    store = make_store(cluster, edge, router, task)

    def register(tx):
        with tx.edit(tx.view.cluster()) as changed:
            changed.acme_account.thumbprint = "print"

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, edge.id).connect()
        await store.update(register)

        await agent.until(lambda: [sent.thumbprint for sent in agent.for_router] == ["print"])
        await agent.close()


async def test_all_nodes_learn_at_which_port_each_task_serves_a_route():
    node, idle, ingress, service = a_node(), a_node(), an_overlay(ingress=True), a_routed_service("a.test:81")
    tasks = [
        a_task(
            service,
            slot,
            node_id=node.id,
            endpoint=pb.Endpoint(spec=pb.EndpointSpec(routes=map(parse_route, own))),
            networks_attachments=[pb.NetworkAttachment(network=ingress, addresses=[f"10.0.1.{slot}/24"])],
        )
        for slot, own in enumerate([["a.test:81"], ["a.test:80"], ["b.test:81"], []], start=2)
    ]

    async with leading(make_store(node, idle, ingress, service, *tasks)) as dispatcher:
        agent = await FakeAgent(dispatcher, idle.id).connect()

        entry = agent.services[service.id]
        assert [target_in_endpoint(entry.routes[0], each) for each in entry.endpoints] == [81, 80, 81, None]
        assert {each.state for each in entry.endpoints} == {pb.ENDPOINT_STATE_ACTIVE}
        await agent.close()


async def test_a_router_gets_the_newest_passwords():
    node, service = a_node(), a_routed_service("a.test:80")
    service.spec.endpoint_spec.routes[0].options.basic_auth = "users"
    router = pb.Service(id="router", spec=router_spec(pb.RouterConfig()))
    task = a_task(router, 0, node_id=node.id, endpoint=pb.Endpoint(spec=router.spec.endpoint_spec))
    ada, bob = (f"{user}:{{SHA}}{'A' * 27}=" for user in ("ada", "bob"))
    secret = pb.Secret(id="users", spec=pb.SecretSpec(name="users", data=ada.encode()))
    store = make_store(a_cluster(), node, router, task, service, secret)

    def renew(tx):
        with tx.edit(tx.view.secrets.get("users")) as changed:
            changed.spec.data = bob.encode()

    async with leading(store) as dispatcher:
        agent = await FakeAgent(dispatcher, node.id).connect()
        await store.update(renew)
        await agent.until(lambda: len(agent.for_router) == 2)

        assert [sent.passwords.files["users"] for sent in agent.for_router] == [ada, bob]
        await agent.close()
