"""Which ports are expected of a task, and for how long: the rules of docs/reference/readiness.md."""

import pytest

from swarmlet.api import pb
from swarmlet.rules.services import readiness
from swarmlet.rules.services.revision import revision_digest
from tests.builders import a_service, a_task

TCP, UDP, SCTP = pb.PORT_PROTOCOL_TCP, pb.PORT_PROTOCOL_UDP, pb.PORT_PROTOCOL_SCTP
EARLIER, GOOD, LATER = b"\x00" * 32, b"\x80" * 32, b"\xff" * 32


def published(number, target, protocol=TCP):
    return pb.PortConfig(published_port=number, target_port=target, protocol=protocol)


def endpoint(*ports, routed=()):
    return pb.EndpointSpec(ports=ports, routes=[pb.Route(target_port=port) for port in routed])


def replica(*listening, called=()):
    return pb.ObservedPorts(listening=listening, called=called)


def learned(*replicas, known=None, ports=(), digest=GOOD):
    return readiness.learn_ports(known or pb.KnownPorts(), digest, endpoint(*ports), replicas)


def caller(port, name="front", **fields):
    return pb.ServiceCaller(name=name, port=port, **fields)


def expected(known, *ports, routed=(), digest=None, **fields):
    """`digest` is that of another revision, from which the ports were learned."""
    service = a_service()
    service.MergeFrom(pb.Service(known_ports=known, **fields))
    service.known_ports.revision_digest = digest or revision_digest(service.spec)
    return readiness.expected_ports(service, endpoint(*ports, routed=routed))


def test_routed_ports_are_expected_of_replicas_but_not_of_one_off_tasks():
    task = a_task(a_service(), endpoint={"spec": endpoint(routed=[80, 9000])})
    assert readiness.routed_ports(task) == {80, 9000}

    task.one_off = pb.ONE_OFF_RUN

    assert readiness.routed_ports(task) == set()


def test_only_tcp_ports_count_as_published():
    ports = endpoint(published(8080, 80), published(53, 53, UDP), published(38412, 38412, SCTP))

    assert readiness.published_ports(ports) == {80}


@pytest.mark.parametrize(
    ("start_period", "stall", "route_timeout"),
    [(0, 120, 120), (1, 120, 30), (45.5, 120, 45.5), (900, 900, 900)],
)
def test_a_start_period_extends_the_stall_limit_and_replaces_that_of_routes(
    start_period, stall, route_timeout
):
    task = a_task(a_service())
    task.spec.container_spec.healthcheck.start_period_ns = int(start_period * 10**9)

    assert readiness.start_period_seconds(task) == start_period
    assert readiness.stall_seconds(task) == stall
    assert readiness.route_timeout_seconds(task) == route_timeout


@pytest.mark.parametrize(
    ("desired", "is_reported", "no_port_check", "is_overdue"),
    [
        (pb.TASK_STATE_RUNNING, True, False, True),
        (pb.TASK_STATE_RUNNING, False, False, False),
        (pb.TASK_STATE_RUNNING, True, True, False),
        (pb.TASK_STATE_SHUTDOWN, True, False, False),
    ],
)
def test_a_task_that_is_late_to_listen_fails_its_update_only_while_running_and_checked(
    desired, is_reported, no_port_check, is_overdue
):
    service = a_service(no_port_check=no_port_check)
    task = a_task(service, desired=desired, status={"not_ready": {"is_overdue": is_reported}})

    assert readiness.is_overdue(task, service) is is_overdue


def test_the_ports_that_all_replicas_share_are_learned_with_their_use():
    ports = [published(8080, 80), published(8443, 443), published(53, 5432, UDP)]

    known = learned(replica(80, 443, 5432, 7000, called=[443]), replica(80, 5432, called=[5432]), ports=ports)

    assert known == pb.KnownPorts(
        revision_digest=GOOD, listening=[80, 5432], called=[5432], published=ports[:1], other=[443, 7000]
    )


@pytest.mark.parametrize("replicas", [[replica()], [replica(5432, called=[5432]), replica()]])
def test_no_ports_are_learned_unless_every_replica_listens(replicas):
    assert learned(*replicas) == pb.KnownPorts()


@pytest.mark.parametrize(("replicas", "listening"), [(1, [32767]), (2, [32767, 32768, 50000])])
def test_a_port_from_32768_on_is_random_unless_two_replicas_share_it(replicas, listening):
    assert learned(*[replica(32767, 32768, 50000)] * replicas).listening == listening


def test_a_high_port_of_one_replica_is_not_random_if_it_is_published_or_was_known():
    earlier = learned(replica(40000), replica(40000), digest=EARLIER)

    known = learned(replica(40000, 41000, 42000), known=earlier, ports=[published(80, 41000)])

    assert (known.listening, known.other) == ([40000, 41000], [42000])


def test_at_most_64_ports_are_learned():
    assert learned(replica(*range(100, 0, -1))).listening == list(range(1, 65))


@pytest.mark.parametrize(
    ("digest", "listening", "called"),
    [(GOOD, [80, 81, 82], [80, 81]), (EARLIER, [80, 82], []), (LATER, [80, 82], [])],
    ids=["same revision", "rollback", "release"],
)
def test_a_learned_port_is_dropped_only_with_its_revision(digest, listening, called):
    before = learned(replica(80, 81, called=[80, 81]))

    known = learned(replica(80, 82), known=before, digest=digest)

    assert (known.revision_digest, known.listening, known.called) == (digest, listening, called)
    assert known.other == []


@pytest.mark.parametrize(
    ("observations", "is_tentative"),
    [
        ([[replica(80)]], True),
        ([[replica(80)], [replica(80)]], True),
        ([[replica(80)] * 2], False),
        ([[replica(80)] * 3], False),
        ([[replica(*range(1, 100))] * 2], False),
        ([[replica(80)], [replica(80)] * 2], False),
        ([[replica(80)], [replica(80), replica()]], True),
        ([[replica(80)], [replica(81)] * 2], True),
        ([[replica(80)] * 2, [replica(80)]], False),
        ([[replica(80)] * 2, [replica(80), replica()]], False),
    ],
)
def test_ports_are_tentative_until_two_replicas_have_listened_on_them_all(observations, is_tentative):
    known = None

    for replicas in observations:
        known = learned(*replicas, known=known)

    assert known.is_tentative is is_tentative


def test_the_ports_of_a_new_revision_are_tentative_again():
    confirmed = learned(replica(80), replica(80), digest=EARLIER)

    assert learned(replica(80), known=confirmed).is_tentative


@pytest.mark.parametrize(
    ("ports", "other"),
    [
        ([80, 50000, 50001], [40000, 40001]),
        ([80, 50000], [40000, 40001]),
        ([80, 50000, 50001, 50002], [50000, 50001, 50002]),
        ([80, 81, 50000], [50000]),
    ],
)
def test_stored_random_ports_are_replaced_only_if_their_number_grows_or_a_port_is_learned(ports, other):
    before = learned(replica(80, 40000, 40001))

    assert learned(replica(*ports), known=before).other == other


def test_no_ports_are_expected_in_a_first_deployment():
    assert readiness.expected_ports(a_service(), endpoint(published(8080, 80))) == pb.ExpectedPorts()


def test_no_ports_are_expected_without_the_port_check():
    service = a_service(no_port_check=True)
    service.known_ports.CopyFrom(learned(replica(80, called=[80])))

    assert readiness.expected_ports(service, endpoint()) == pb.ExpectedPorts(is_disabled=True)


@pytest.mark.parametrize("digest", [None, EARLIER], ids=["same revision", "release"])
def test_a_published_port_is_required_if_the_good_revision_listened_on_it(digest):
    ports = [published(8080, 80), published(8081, 81)]
    known = learned(replica(80, 9010, called=[80]), ports=ports)

    assert expected(known, *ports, digest=digest) == pb.ExpectedPorts(required=[80])


def test_a_called_port_is_required_of_further_replicas_of_its_revision():
    ports = [published(8080, 80)]
    known = learned(*[replica(80, 5432, 9010, called=[5432])] * 2, ports=ports)

    assert expected(known, *ports) == pb.ExpectedPorts(required=[80, 5432], unused=[9010])


@pytest.mark.parametrize("digest", [None, EARLIER], ids=["same revision", "release"])
def test_a_port_is_required_while_one_of_its_callers_is_unchanged(digest):
    known = learned(replica(5432, 9010, 40000))
    callers = [caller(5432), caller(5432, "worker", is_outdated=True), caller(7000)]

    ports = expected(known, digest=digest, callers=callers)

    assert (ports.required, ports.movable, ports.unused) == ([5432], [], [9010, 40000])
    assert ports.callers == [caller(5432), caller(5432, "worker")][: 1 if digest else 2]


@pytest.mark.parametrize(
    "fields",
    [{"callers": [caller(80, is_outdated=True)]}, {"callers": [caller(80)], "later_services": ["front"]}],
    ids=["changed already", "waits for it"],
)
def test_a_release_may_move_a_port_together_with_its_callers(fields):
    known = learned(replica(80, 9010))

    assert expected(known, digest=EARLIER, **fields) == pb.ExpectedPorts(movable=[80], unused=[9010])
    assert expected(known, **fields).required == [80]


def test_calls_reported_by_nodes_of_earlier_releases_count_only_while_no_caller_is_known():
    known = learned(replica(80, 9010, called=[80, 9010]))

    assert expected(known, digest=EARLIER) == pb.ExpectedPorts(movable=[80, 9010])
    assert expected(known, digest=EARLIER, callers=[caller(80)]).unused == [9010]


def test_the_probe_is_skipped_if_it_was_fatal_to_this_revision_or_to_a_good_one():
    known, own = learned(replica(80)), revision_digest(a_service().spec)

    assert expected(known, fatal_probe_digest=own).skips_probe
    assert expected(known, skips_probe=True).skips_probe
    assert not expected(known, fatal_probe_digest=EARLIER).skips_probe


def test_routed_ports_are_omitted_from_the_expected_ports_as_the_node_always_awaits_them():
    known = learned(replica(80, called=[80]))

    assert expected(known, routed=[80, 81]) == pb.ExpectedPorts()


@pytest.mark.parametrize(
    ("ports", "ports_expected"),
    [
        ([published(8080, 3000)], {"required": [3000]}),
        ([published(8079, 1), published(8080, 3000), published(8081, 2)], {"required": [3000]}),
        ([published(8080, 3000), published(8081, 80)], {"required": [80]}),
        ([published(8080, 3000, UDP)], {"movable": [80]}),
        ([published(8080, 3000), published(8080, 3001)], {"movable": [80]}),
        ([], {"movable": [80]}),
    ],
)
def test_a_published_port_with_one_new_target_is_expected_there(ports, ports_expected):
    known = learned(replica(80, called=[80]), ports=[published(8080, 80)])

    assert expected(known, *ports, digest=EARLIER) == pb.ExpectedPorts(**ports_expected)


@pytest.mark.parametrize(
    ("listening", "has_moved"),
    [
        (set(), False),
        ({9010}, False),
        ({443, 9010}, False),
        ({9010, 40000}, False),
        ({9010, 41000}, False),
        ({32768}, False),
        ({32767}, True),
        ({8080}, True),
        ({9010, 41000, 42000}, True),
    ],
)
def test_a_new_fixed_port_or_more_random_ports_mean_that_a_task_listens_elsewhere(listening, has_moved):
    ports = pb.ExpectedPorts(required=[443], movable=[80], unused=[9010, 40000])

    assert readiness.listens_elsewhere(ports, listening) is has_moved


@pytest.mark.parametrize(
    ("service_fields", "expected_ports", "listening", "misses"),
    [
        ({}, {"movable": [80]}, [8080], True),
        ({}, {"callers": [caller(8080)]}, [8080], True),
        ({"update_status": {"state": pb.UPDATE_STATE_ROLLBACK_STARTED}}, {"movable": [80]}, [8080], True),
        ({}, {"movable": [80]}, [80, 8080], False),
        ({"callers": [caller(8080, "other")]}, {"movable": [80]}, [8080], False),
        ({}, {}, [9090], False),
        ({}, {"movable": [80]}, [], False),
        ({"update_status": {"state": pb.UPDATE_STATE_HELD}}, {"movable": [80]}, [8080], False),
        ({"spec": {"endpoint_spec": endpoint(published(1, 2))}}, {"movable": [80]}, [8080], False),
        ({"spec": {"endpoint_spec": endpoint(routed=[2])}}, {"movable": [80]}, [8080], False),
    ],
)
def test_a_task_is_avoided_only_while_an_update_moves_the_called_port_of_an_internal_service(
    service_fields, expected_ports, listening, misses
):
    service = pb.Service(callers=[caller(80)], update_status={"state": pb.UPDATE_STATE_UPDATING})
    service.MergeFrom(pb.Service(**service_fields))
    task = pb.Task(expected_ports=expected_ports, status={"observed_ports": {"listening": listening}})

    assert readiness.misses_called_ports(task, service) is misses
