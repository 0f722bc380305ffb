"""A sample name table for the DNS tests."""

from ipaddress import ip_address

from swarmlet.network.dns.names import NamedNetwork, NamedService, NamedTask, NameTable

VIP = ip_address("10.0.1.2")


FIRST, SECOND = ip_address("10.0.1.3"), ip_address("10.0.1.4")


WEB = NamedService(
    "web",
    aliases=("www", "Shop"),
    virtual_ips=(VIP,),
    tasks=(
        NamedTask(("web.1.aaa", "host-a"), (FIRST,)),
        NamedTask(("web.2.bbb", "host-b"), (SECOND,)),
    ),
)


CACHE = NamedService("cache", tasks=(NamedTask(("cache.1.ccc",), (ip_address("10.0.2.9"),)),))


FRONT = NamedNetwork("n-front", "front", services=(WEB,))


SHELL = NamedService("shell", tasks=(NamedTask(("shell",), (ip_address("10.0.2.7"),)),))


BACK = NamedNetwork("n-back", "back", services=(CACHE, SHELL))


TABLE = NameTable([FRONT, BACK])


BOTH = {"n-front": ip_address("10.0.1.50"), "n-back": ip_address("10.0.2.50")}
