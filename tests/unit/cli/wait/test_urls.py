"""A deployment ends with its URLs, or with what they lack."""

from unittest.mock import Mock

import pytest

from swarmlet.api import pb
from swarmlet.cli.wait.urls import expects_certificate, show_urls
from tests.certificates import a_certificate

NO_DNS = "shop.test has no address in DNS"


def a_route(certificate, service_id="web", running_tasks=1):
    route = pb.Route(host="shop.test", path="/api")
    return pb.RouteStatus(
        route=route,
        service_id=service_id,
        service_name=service_id,
        running_tasks=running_tasks,
        certificate=certificate,
    )


def show(*routes, quiet=False):
    show_urls(Mock(read=lambda *_: pb.ListRoutesResponse(routes=routes)), {"web"}, quiet=quiet)


@pytest.mark.parametrize(("quiet", "out"), [(False, "web is at https://shop.test/api\n"), (True, "")])
def test_the_urls_of_the_deployed_services_are_shown_unless_quiet(capsys, quiet, out):
    valid = a_certificate(days_left=60)

    show(a_route(valid), a_route(valid, "other"), quiet=quiet)

    assert capsys.readouterr() == (out, "")


@pytest.mark.parametrize(
    ("fields", "tasks", "lacking"),
    [
        ({"unreachable": NO_DNS}, 1, f"it has no certificate yet ({NO_DNS})"),
        ({"days_left": -1}, 1, "its certificate is expired on"),
        ({"days_left": 60}, 0, "no task serves it"),
    ],
)
def test_url_problems_are_warnings_even_in_quiet_mode(capsys, fields, tasks, lacking):
    show(a_route(a_certificate(**fields), running_tasks=tasks), quiet=True)

    assert capsys.readouterr().err.startswith(f"Warning: https://shop.test/api is not ready: {lacking}")


def test_a_certificate_is_not_awaited_while_its_host_does_not_resolve():
    assert expects_certificate(a_route(a_certificate()))
    assert not expects_certificate(a_route(a_certificate(unreachable=NO_DNS)))
    assert not expects_certificate(a_route(a_certificate(days_left=60)))
