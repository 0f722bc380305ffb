"""How service and task names resolve on each network."""

from ipaddress import ip_address
from itertools import permutations

from swarmlet.network.dns.names import Addresses, DnsClient, NamedNetwork, NamedService, NamedTask, NameTable
from tests.unit.network.dns_tables import BOTH, FIRST, SECOND, TABLE, VIP

ON_BACK = {"n-back": BOTH["n-back"]}


def addresses(name, asking=BOTH, table=TABLE):
    found = table.lookup(table.dns_client(asking), name)
    return None if found is None else tuple(map(str, found.addresses))


def test_a_service_resolves_by_its_name_and_its_aliases() -> None:
    for name in ("web", "www", "shop", "WEB"):
        assert addresses(name) == (str(VIP),)


def test_the_tasks_prefix_resolves_to_every_replica_by_service_name_or_alias() -> None:
    assert addresses("tasks.web") == (str(FIRST), str(SECOND))
    assert addresses("tasks.www") == (str(FIRST), str(SECOND))


def test_a_service_without_a_virtual_ip_resolves_to_its_tasks() -> None:
    assert addresses("cache") == ("10.0.2.9",)
    found = TABLE.lookup(TABLE.dns_client(BOTH), "cache")
    assert found is not None
    assert found.rotates


def test_a_task_resolves_by_its_own_names() -> None:
    assert addresses("web.2.bbb") == (str(SECOND),)
    assert addresses("host-b") == (str(SECOND),)
    assert addresses("shell") == ("10.0.2.7",)


def test_a_service_keeps_its_name_also_if_its_tasks_have_it_as_their_hostname() -> None:
    replicas = (NamedTask(("shop_db.1.aaa", "DB"), (FIRST,)), NamedTask(("shop_db.2.bbb", "DB"), (SECOND,)))
    for stack in ("", "shop"):
        db = NamedService("shop_db", ("db",), (VIP,), replicas, stack=stack, members=(FIRST, SECOND))
        table = NameTable([NamedNetwork("n", "net", services=(db,))])

        for asking in (FIRST, ip_address("10.0.1.9")):
            assert addresses("db", {"n": asking}, table) == (str(VIP),)


def test_a_name_with_a_network_suffix_resolves_only_on_that_network() -> None:
    assert addresses("web.front") == (str(VIP),)
    assert addresses("tasks.web.FRONT") == (str(FIRST), str(SECOND))
    assert addresses("web.back") is None


def test_names_of_networks_that_the_client_is_not_on_are_not_known() -> None:
    assert addresses("web", ON_BACK) is None
    assert addresses("web.front", ON_BACK) is None
    assert TABLE.reverse(TABLE.dns_client(ON_BACK), FIRST) is None


def test_a_service_without_backends_still_resolves() -> None:
    table = NameTable([NamedNetwork("n", "net", services=(NamedService("idle"),))])

    assert table.lookup(DnsClient(("n",)), "idle") == Addresses((), rotates=True)
    assert table.lookup(DnsClient(("n",)), "other") is None


def test_a_shared_alias_resolves_to_all_its_services() -> None:
    blue = NamedService("blue", aliases=("app",), virtual_ips=(FIRST,))
    green = NamedService("green", aliases=("app",), virtual_ips=(SECOND,))

    table = NameTable([NamedNetwork("n", "net", services=(blue, green))])

    assert table.lookup(DnsClient(("n",)), "app") == Addresses((FIRST, SECOND), rotates=True)
    assert table.lookup(DnsClient(("n",)), "blue") == Addresses((FIRST,))


def test_a_reverse_lookup_returns_the_task_or_service_name_with_its_network() -> None:
    assert TABLE.reverse(TABLE.dns_client(BOTH), SECOND) == "web.2.bbb.front"
    assert TABLE.reverse(TABLE.dns_client(BOTH), VIP) == "web.front"
    assert TABLE.reverse(TABLE.dns_client(BOTH), ip_address("10.9.9.9")) is None


def a_stack(name, *, at):
    """Its `api` and `web` on one network; web has the address `at` there, and api the next."""
    web, api = (ip_address(f"{at}"), ip_address(int(ip_address(at)) + 1))
    return tuple(
        NamedService(f"{name}_{short}", (short,), tasks=(task(short, own),), stack=name, members=(own,))
        for short, own in (("web", web), ("api", api))
    )


def task(name, address):
    return NamedTask((name,), (address,))


def test_a_short_name_resolves_to_the_clients_own_stack_on_any_network():
    shared = NamedNetwork(
        "n-proxy",
        "a-proxy",
        services=(*a_stack("live", at="10.0.1.2"), *a_stack("test", at="10.0.1.4")),
    )
    own = NamedNetwork("n-test", "test_default", services=a_stack("test", at="10.0.2.2"), stack="test")
    table = NameTable([shared, own])
    test_web = {"n-test": ip_address("10.0.2.2"), "n-proxy": ip_address("10.0.1.4")}
    live_web = {"n-proxy": ip_address("10.0.1.2")}
    stranger = {"n-proxy": ip_address("10.0.1.99")}

    assert addresses("api", test_web, table) == ("10.0.2.3",)
    assert addresses("api", dict(reversed(test_web.items())), table) == ("10.0.2.3",)
    assert addresses("api", live_web, table) == ("10.0.1.3",)
    assert addresses("tasks.api", live_web, table) == ("10.0.1.3",)
    assert addresses("api.a-proxy", live_web, table) == ("10.0.1.3",)
    assert addresses("test_api", live_web, table) == ("10.0.1.5",)
    # As in Docker, for whoever is of none of them.
    assert addresses("api", stranger, table) == ("10.0.1.3", "10.0.1.5")


def test_networks_are_searched_in_name_order_and_not_in_join_order():
    table = NameTable(
        NamedNetwork(f"n{i}", name, services=(NamedService("db", virtual_ips=(ip_address(f"10.0.{i}.2"),)),))
        for i, name in enumerate(("blue", "amber", "coral"))
    )
    here = {f"n{i}": ip_address(f"10.0.{i}.9") for i in range(3)}

    for order in permutations(here.items()):
        assert addresses("db", dict(order), table) == ("10.0.1.2",)


def test_tasks_that_are_not_healthy_yet_resolve_each_other():
    running, starting = task("c.1", FIRST), task("c.2", SECOND)

    def table(**service):
        return NameTable([NamedNetwork("n", "net", services=(NamedService("c", **service),))])

    on_it = {"n": ip_address("10.0.1.3")}
    with_vip = table(virtual_ips=(VIP,), starting=(running, starting))
    assert addresses("tasks.c", on_it, with_vip) == (str(FIRST), str(SECOND))
    assert addresses("c", on_it, with_vip) == (str(VIP),)
    # Without a virtual IP clients use the same name: they are told of healthy ones, if there is any.
    assert addresses("c", on_it, table(tasks=(running,), starting=(starting,))) == (str(FIRST),)
    assert addresses("c", on_it, table(starting=(running, starting))) == (str(FIRST), str(SECOND))
    assert addresses("tasks.c", on_it, table(tasks=(running,), starting=(starting,))) == (
        str(FIRST),
        str(SECOND),
    )


def test_a_shared_alias_leaves_out_a_service_without_backends():
    blue = NamedService("blue", ("app",), (FIRST,), backend_count=1)
    green = NamedService("green", ("app",), (SECOND,))

    assert addresses("app", {"n": VIP}, NameTable([NamedNetwork("n", "net", (blue, green))])) == (str(FIRST),)


def test_a_service_without_backends_is_not_replaced_by_its_namesake_on_another_network():
    first = NamedNetwork("a", "a", (NamedService("one_db", ("db",), (FIRST,)),))
    second = NamedNetwork("b", "b", (NamedService("two_db", ("db",), (SECOND,), backend_count=1),))

    assert addresses("db", {"a": VIP, "b": VIP}, NameTable([first, second])) == (str(FIRST),)
