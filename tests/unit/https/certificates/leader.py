"""Runs the leader's certificate controller on a store that survives leader changes."""

import asyncio
from contextlib import asynccontextmanager

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.ca.certificate_state import state_of
from swarmlet.ca.root import RootCA
from swarmlet.https.certificates.issuer import keep_certificates
from swarmlet.store.certificates import certificate_for
from swarmlet.util.task_set import cancel
from tests.builders import a_cluster, a_secret, a_service, make_store
from tests.unit.store_fixture import StoreFixture


class Leader(StoreFixture):
    def __init__(self, outside, now, settings):
        root = RootCA.create(now())
        stored = pb.RootCA(certificate_pem=root.certificate_pem, private_key_pem=root.private_key_pem)
        cluster = a_cluster(feature_level=FEATURE_LEVEL, root_ca=stored, spec=pb.ClusterSpec(acme=settings))
        super().__init__(make_store(cluster, now=now))
        self.now = now
        self._outside = outside
        self.task = None

    async def replace(self):
        """Restarts the controller, as a new leader that knows only the store."""
        await cancel(self.task)
        self.task = asyncio.create_task(keep_certificates(self.store, self._outside, self.now))

    async def route(self, *hosts):
        for host in hosts:
            service = a_service(host, id=host)
            service.spec.endpoint_spec.routes.add(host=host, target_port=80)
            await self.store.update(lambda tx, service=service: tx.create(service))

    async def unroute(self, host):
        await self.store.update(lambda tx: tx.delete(pb.Service, host))

    async def change_cluster(self, change):
        await self.edit(pb.Cluster, self.view.cluster().id, change)

    async def use_secret(self, field, text, **settings):
        """Creates or changes the secret of a field of the ACME settings, and sets further fields."""

        def update(tx):
            if (secret := tx.view.secrets.by_name(field)) is None:
                tx.create(a_secret(field, text.encode()))
            else:
                with tx.edit(secret) as changed:
                    changed.spec.data = text.encode()
            if settings:
                with tx.edit(tx.view.cluster()) as cluster:
                    cluster.spec.acme.MergeFrom(pb.ACMEConfig(**settings, **{field: field}))

        await self.store.update(update)

    def certificate(self, host):
        return certificate_for(self.view, host) or pb.Certificate()

    def state(self, host):
        return state_of(certificate_for(self.view, host), self.now())

    async def until(self, condition, seconds=60):
        try:
            await super().until(condition, seconds)
        except TimeoutError:
            raise AssertionError([str(state_of(c, self.now())) for c in self.view.certificates]) from None

    async def valid(self, host, seconds=60):
        await self.until(lambda: self.state(host).word == "valid", seconds)
        return self.certificate(host).issued


@asynccontextmanager
async def leading(outside, now, settings=None):
    leader = Leader(outside, now, settings)
    await leader.replace()
    try:
        yield leader
        assert not leader.task.done()
    finally:
        await cancel(leader.task)
