"""What the rows of the dashboard say about a service."""

from swarmlet.monitoring.rows import service_row
from tests.builders import a_service


def test_the_autoscalers_message_is_shown_only_while_autoscaling_is_on():
    service = a_service()
    service.spec.mode.replicated.autoscale.max = 4
    service.autoscale_status.message = "needs more than its maximum of 4 replicas"
    assert service_row(service)["autoscale"] == service.autoscale_status.message

    service.spec.mode.replicated.ClearField("autoscale")

    assert service_row(service)["autoscale"] == ""
