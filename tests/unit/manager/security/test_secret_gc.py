"""Earlier versions of secrets and configs: kept while a service could go back to them, then forgotten."""

from collections.abc import Callable

import pytest

from swarmlet.api import pb
from swarmlet.store.store import Transaction
from tests.builders import a_config, a_secret, a_service, a_task
from tests.unit.manager.harness import Cluster


def spec_with(*held: pb.Secret | pb.Config) -> pb.ServiceSpec:
    spec = pb.ServiceSpec()
    container = spec.task_template.container_spec
    for each in held:
        if isinstance(each, pb.Secret):
            container.secrets.add(secret_id=each.id, secret_name=each.spec.name)
        else:
            container.configs.add(config_id=each.id, config_name=each.spec.name)
    return spec


def set_specs(cluster: Cluster, spec: pb.ServiceSpec, previous: pb.ServiceSpec) -> None:
    def change(tx: Transaction) -> None:
        service = pb.Service()
        service.CopyFrom(cluster.service())
        service.spec.task_template.CopyFrom(spec.task_template)
        service.previous_spec.CopyFrom(previous)
        tx.update(service)

    cluster.commit(change)
    cluster.settle()


@pytest.mark.parametrize("make", [a_secret, a_config])
def test_an_old_secret_version_is_deleted_when_neither_current_nor_previous_spec_uses_it(
    make: Callable[[str], pb.Secret | pb.Config],
) -> None:
    new, old = make("key"), make("key")
    old.replaced_by = new.id
    service = a_service(replicas=0)
    service.spec.MergeFrom(spec_with(new))
    service.previous_spec.MergeFrom(spec_with(old))
    with Cluster(old, new, service) as cluster:
        table = cluster.view.table_for(old)
        cluster.settle()
        assert table.get(old.id) is not None

        set_specs(cluster, spec_with(old), spec_with(new))
        assert table.get(old.id) is not None

        set_specs(cluster, spec_with(new), spec_with(new))
        assert [each.id for each in table] == [new.id]


def test_an_old_secret_version_is_deleted_with_its_last_user_and_the_newest_is_kept() -> None:
    new = a_secret("key")
    old = a_secret("key")
    old.replaced_by = new.id
    service = a_service(replicas=0)
    service.spec.MergeFrom(spec_with(old))
    with Cluster(old, new, service) as cluster:
        cluster.settle()
        assert len(cluster.view.secrets) == 2

        cluster.remove_service()
        cluster.settle()

        assert [each.id for each in cluster.view.secrets] == [new.id]


def test_an_old_secret_version_is_kept_until_the_last_task_using_it_is_stopped() -> None:
    old, service = a_secret("key"), a_service()
    old.replaced_by = "newer"
    task = a_task(service)
    task.spec.MergeFrom(spec_with(old).task_template)
    service.update_status.state = pb.UPDATE_STATE_ROLLBACK_PAUSED
    with Cluster(old, service, task) as cluster:
        cluster.settle()
        assert cluster.view.secrets.get(old.id) is not None

        cluster.update_service(replicas=0)
        cluster.run(10)

        assert cluster.view.secrets.get(old.id) is None
