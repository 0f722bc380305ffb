"""The DNS response to each kind of query packet, without sockets."""

import random
from ipaddress import ip_address

import pytest
from dnslib import EDNS0, QTYPE, RCODE, DNSHeader, DNSRecord
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.network.dns.names import NamedNetwork, NamedService, NamedTask, NameTable
from swarmlet.network.dns.responder import ForwardQuery, Responder
from tests.unit.network.dns_tables import BOTH, TABLE

SCOPE = BOTH


def responder(table: NameTable | None = TABLE) -> Responder:
    made = Responder(random.Random(1))
    if table is not None:
        made.use(table)
    return made


def send_request(
    name: str, kind: str = "A", *, of: Responder | None = None, over_tcp: bool = False, edns: int = 0
) -> DNSRecord:
    query = DNSRecord.question(name, kind)
    if edns:
        query.add_ar(EDNS0(udp_len=edns))
    response = (of or responder()).respond(bytes(query.pack()), SCOPE, over_tcp=over_tcp)
    assert isinstance(response, bytes)
    answer = DNSRecord.parse(response)
    assert answer.header.id == query.header.id
    assert answer.header.qr == 1
    return answer


def values(response: DNSRecord) -> list[str]:
    return [str(record.rdata) for record in response.rr]


def many(count: int) -> NameTable:
    tasks = tuple(
        NamedTask((f"big.{i}",), (ip_address(f"10.0.{i >> 8}.{i & 255}"), ip_address(f"fd00::{i:x}")))
        for i in range(1, count + 1)
    )
    return NameTable([NamedNetwork("n-front", "front", services=(NamedService("big", tasks=tasks),))])


def test_a_service_name_resolves_to_its_virtual_ip_with_a_ttl_of_five_seconds() -> None:
    response = send_request("web")

    assert values(response) == ["10.0.1.2"]
    assert (response.rr[0].ttl, response.header.aa, response.header.rcode) == (5, 1, RCODE.NOERROR)


def test_the_response_preserves_the_case_of_the_query_name() -> None:
    response = send_request("tAsKs.WeB")

    assert str(response.q.qname) == "tAsKs.WeB."
    assert len(response.rr) == 2


def test_the_order_of_addresses_varies_between_responses() -> None:
    of = responder()

    firsts = {values(send_request("tasks.web", of=of))[0] for _ in range(40)}

    assert firsts == {"10.0.1.3", "10.0.1.4"}


def test_an_aaaa_query_for_an_ipv4_only_name_gets_an_empty_answer_and_not_nxdomain() -> None:
    response = send_request("web", "AAAA")

    assert (response.header.rcode, values(response)) == (RCODE.NOERROR, [])
    assert send_request("web", "MX").header.rcode == RCODE.NOERROR


def test_aaaa_queries_are_answered() -> None:
    service = NamedService("six", virtual_ips=(ip_address("10.0.1.2"), ip_address("fd00::2")))
    of = responder(NameTable([NamedNetwork("n-front", "front", services=(service,))]))

    assert values(send_request("six", "AAAA", of=of)) == ["fd00::2"]
    assert values(send_request("six", "A", of=of)) == ["10.0.1.2"]


def test_reverse_lookups_are_answered() -> None:
    assert values(send_request("4.1.0.10.in-addr.arpa", "PTR")) == ["web.2.bbb.front."]
    assert values(send_request("2.1.0.10.IN-ADDR.arpa", "PTR")) == ["web.front."]


def test_unknown_names_are_forwarded_upstream() -> None:
    for name, kind in (("example.com", "A"), ("9.9.9.10.in-addr.arpa", "PTR"), ("x.ip6.arpa", "PTR")):
        response = responder().respond(bytes(DNSRecord.question(name, kind).pack()), SCOPE, over_tcp=False)
        assert isinstance(response, ForwardQuery) and response.bytes_max == 512


def test_queries_get_servfail_before_the_first_table() -> None:
    assert send_request("web", of=responder(None)).header.rcode == RCODE.SERVFAIL


def test_a_new_table_is_used_at_once() -> None:
    of = responder()
    send_request("web", of=of)

    of.use(many(1))

    assert isinstance(
        of.respond(bytes(DNSRecord.question("web").pack()), SCOPE, over_tcp=False), ForwardQuery
    )
    assert values(send_request("big", of=of)) == ["10.0.0.1"]


def test_an_oversized_response_is_truncated_so_the_client_retries_over_tcp() -> None:
    of = responder(many(300))

    assert send_request("big", of=of).header.tc == 1
    assert len(values(send_request("big", of=of, over_tcp=True))) == 300
    assert send_request("big", of=of, edns=1232).header.tc == 1


def test_a_udp_response_holds_as_many_records_as_fit_in_512_bytes() -> None:
    of = responder(many(100))

    # A header and the question take 21 of 512 bytes, an IPv4 address 16, an IPv6 address 28.
    assert len(set(values(send_request("big", of=of)))) == 30
    assert len(set(values(send_request("big", "AAAA", of=of)))) == 17
    assert len(set(values(send_request("big", "ANY", of=of)))) == 22


def test_edns_allows_a_larger_udp_response() -> None:
    of = responder(many(60))

    assert send_request("big", of=of).header.tc == 1
    assert len(values(send_request("big", of=of, edns=4096))) == 60


def test_a_client_resolves_only_names_of_its_own_networks() -> None:
    of = responder()
    query = bytes(DNSRecord.question("web").pack())

    assert isinstance(of.respond(query, {"n-front": SCOPE["n-front"]}, over_tcp=False), bytes)
    assert isinstance(of.respond(query, {"n-back": SCOPE["n-back"]}, over_tcp=False), ForwardQuery)


def test_a_response_packet_is_ignored() -> None:
    packet = bytearray(DNSRecord(DNSHeader(qr=1)).pack())

    assert responder().respond(bytes(packet), SCOPE, over_tcp=False) is None


def test_unsupported_queries_get_formerr_or_notimp() -> None:
    two = DNSRecord.question("web")
    two.add_question(DNSRecord.question("cache").q)
    update = DNSRecord(DNSHeader(opcode=5, qr=0), q=DNSRecord.question("web").q)

    first = responder().respond(bytes(two.pack()), SCOPE, over_tcp=False)
    second = responder().respond(bytes(update.pack()), SCOPE, over_tcp=False)

    assert isinstance(first, bytes) and DNSRecord.parse(first).header.rcode == RCODE.FORMERR
    assert isinstance(second, bytes) and DNSRecord.parse(second).header.rcode == RCODE.NOTIMP


@pytest.mark.integration
@given(st.binary(max_size=600))
def test_random_bytes_raise_no_exception(packet: bytes) -> None:
    responder().respond(packet, SCOPE, over_tcp=False)


@given(
    position=st.integers(0, 100),
    value=st.integers(0, 255),
    name=st.sampled_from(["web", "tasks.web.front", "4.1.0.10.in-addr.arpa"]),
    kind=st.sampled_from(list(QTYPE.reverse)),
)
def test_a_corrupted_query_raises_no_exception(position: int, value: int, name: str, kind: str) -> None:
    packet = bytearray(DNSRecord.question(name, kind).pack())
    packet[position % len(packet)] = value

    responder().respond(bytes(packet), SCOPE, over_tcp=False)


@pytest.mark.parametrize("kind", ["A", "AAAA", "MX", "HTTPS", "SOA", "NS", "TXT", "CAA"])
def test_an_alias_shadows_only_the_address_records_of_a_public_domain(kind: str) -> None:
    proxy = NamedService("proxy", aliases=("example.com",), virtual_ips=(ip_address("10.0.1.2"),))
    resolver = responder(NameTable([NamedNetwork("n1", "front", (proxy,))]))
    query = bytes(DNSRecord.question("example.com", kind).pack())

    response = resolver.respond(query, {"n1": ip_address("10.0.1.9")}, over_tcp=False)

    assert isinstance(response, ForwardQuery) == (kind in ("SOA", "NS", "TXT", "CAA"))


def test_the_reverse_lookup_of_a_name_that_is_too_long_fails_at_once() -> None:
    container = NamedService("c" * 64, tasks=(NamedTask(("c" * 64,), (ip_address("10.0.1.3"),)),))
    resolver = responder(NameTable([NamedNetwork("n1", "front", (container,))]))
    query = bytes(DNSRecord.question("3.1.0.10.in-addr.arpa", "PTR").pack())

    response = resolver.respond(query, {"n1": ip_address("10.0.1.9")}, over_tcp=False)

    assert DNSRecord.parse(response).header.rcode == RCODE.SERVFAIL
