"""Which registry login a one-off task gets."""

from swarmlet.admission import CHECKS
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.control.operations.runs import _with_spec
from tests.builders import a_cluster, a_service, make_store
from tests.unit.control.fakes import a_spec


def test_a_supplied_spec_with_an_image_of_another_registry_gets_no_login():
    service = a_service("db")
    service.spec.task_template.container_spec.pull_auth = b"login"
    view = make_store(a_cluster(feature_level=FEATURE_LEVEL), service).view

    one_off = _with_spec(view, a_spec("db", "other.test/postgres:18"), CHECKS)

    assert not one_off.spec.task_template.container_spec.pull_auth
