"""The overview names certificates of routes that are missing, not renewed, or near their end."""

import json
import time

import pytest

from swarmlet.api import pb
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel
from swarmlet.store.tables import wrap
from tests.certificates import a_certificate

FAILURE = pb.CertificateFailure(message="it limits the rate")


@pytest.mark.parametrize(
    ("fields", "age", "severity", "text"),
    [
        ({"days_left": 20}, 900, "", ""),
        ({"unreachable": "no address"}, 10, "", ""),
        ({"unreachable": "no address"}, 900, "critical", "has no certificate: no address"),
        ({"failure": FAILURE}, 10, "critical", "has no certificate: it limits the rate; next attempt"),
        ({"days_left": 20, "failure": FAILURE}, 900, "warning", "cannot be renewed: it limits the rate"),
        ({"days_left": 13}, 900, "warning", "shop.example.com expires on"),
        ({"days_left": -1}, 900, "critical", "shop.example.com has expired"),
        ({"days_left": -1, "unused_since": {"seconds": 1}}, 900, "", ""),
    ],
)
def test_a_certificates_state_decides_the_severity_and_text_of_its_problem(fields, age, severity, text):
    certificate = a_certificate(created_at={"seconds": int(time.time()) - age}, **fields)
    view_model = ViewModel({**NO_STANDING, "leader": "a"})

    view_model.apply([pb.WatchEvent(object=wrap(certificate))])
    view_model.changes(time.time())

    problems = json.loads(f"{{{view_model.snapshot()}}}")["problems"]
    assert [each["severity"] for each in problems] == ([severity] if severity else [])
    assert all(text in f"{each['title']}: {each.get('reason')}" for each in problems)
