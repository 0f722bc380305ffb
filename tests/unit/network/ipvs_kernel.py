"""One namespace's IPVS, sets, iptables and routes in memory. It refuses what Linux refuses.

`tests/ipvs` shows that packets go where these tables say; this shows which tables are written, on any kernel.
"""

from contextlib import contextmanager, nullcontext
from copy import deepcopy
from socket import AF_INET

from pyroute2.netlink.rtnl.rtmsg import rtmsg

from swarmlet.network.balancer.called import CalledAddresses
from swarmlet.network.netlink import conntrack, ipvs
from swarmlet.network.netlink.ipvs import MASQUERADE, KernelService
from swarmlet.network.netlink.rtnetlink import encode
from swarmlet.network.virtual_services import BalancerFailed

_COMMANDS = ("add_service", "reset_service", "delete_service", "add_backend", "set_backend", "delete_backend")


class Kernel:
    def __init__(self, monkeypatch, module):
        """Patches `module` and the netlink functions to use this fake kernel."""
        self.services = {}
        self.entries = None
        """The entries of the only ipset, or None if the set does not exist."""
        self.rules = {}
        self.routes = {}
        self.has_settings = False
        self.forgotten = {}
        self.commands = []
        self.counters = {}
        for name in _COMMANDS:
            monkeypatch.setattr(ipvs, name, lambda *arguments, name=name: (name, *arguments))
        monkeypatch.setattr(ipvs, "services", lambda: deepcopy(self.services))
        monkeypatch.setattr(ipvs, "has_settings", lambda: True)
        monkeypatch.setattr(conntrack, "forget", self.forgotten.update)
        monkeypatch.setattr(CalledAddresses, "select", lambda _, by_address: by_address)
        monkeypatch.setattr(module, "IpvsSocket", lambda: nullcontext(_Socket(self)))
        monkeypatch.setattr(module, "IpSet", lambda *_: _Set(self))
        monkeypatch.setattr(module, "Iptables", lambda *_: _Iptables(self))

    def weights(self, service):
        return {backend: weight for backend, (_, weight) in self.services[service].backends.items()}

    def state(self):
        return deepcopy((self.services, self.entries, self.rules, self.routes, self.has_settings))

    @contextmanager
    def netlink(self, *_):
        yield _Routes(self.routes)


class _Socket:
    def __init__(self, kernel):
        self._kernel = kernel

    def run(self, commands):
        refused = [command for command in list(commands) if not self._execute(*command)]
        if refused:
            raise BalancerFailed(f"IPVS refused {refused}")

    def _execute(self, name, service, backend=None, weight=None):
        self._kernel.commands.append((name, service))
        services = self._kernel.services
        if (service in services) == (name == "add_service"):
            return False
        if backend is not None and (backend in services[service].backends) == (name == "add_backend"):
            return False
        match name:
            case "add_service":
                services[service] = KernelService()
            case "reset_service":
                services[service].scheduler = KernelService().scheduler
            case "delete_service":
                del services[service]
            case "delete_backend":
                del services[service].backends[backend]
            case _:
                services[service].backends[backend] = (MASQUERADE, weight)
        return True

    def write_settings(self):
        self._kernel.has_settings = True

    def has_expected_settings(self):
        return self._kernel.has_settings

    def mark_traffic(self):
        return self._kernel.counters

    port_traffic = mark_traffic


class _Set:
    def __init__(self, kernel):
        self._kernel = kernel

    def present(self):
        return deepcopy(self._kernel.entries)

    def make(self):
        self._kernel.entries = self._kernel.entries or {}

    def change(self, gone, marks):
        if not gone and not marks:
            return
        if self._kernel.entries is None:
            raise BalancerFailed("there is no such set")
        self._kernel.commands.append(("change_set", {*gone, *marks}))
        self._kernel.entries = {key: mark for key, mark in self._kernel.entries.items() if key not in gone}
        self._kernel.entries |= marks

    def remove(self):
        if self._kernel.rules:
            raise BalancerFailed("the set is in use")
        self._kernel.entries = None


class _Iptables:
    def __init__(self, kernel):
        self._kernel = kernel
        self._written = None

    def differing(self):
        return int(self._written not in (None, self._kernel.rules))

    def settle(self, tables, *, verify=True):
        broken = self.differing() if verify else 0
        if self._kernel.entries is None:
            raise BalancerFailed("a rule names a set that does not exist")
        if broken or tables != self._written:
            self._kernel.rules, self._written = dict(tables), dict(tables)
        return broken

    def remove(self, tables):
        self._written = None
        self._kernel.rules = {name: rules for name, rules in self._kernel.rules.items() if name not in tables}


class _Routes:
    """Local routes, by their destination."""

    def __init__(self, routes):
        self._routes = routes

    def dump(self, *_):
        return [
            encode(
                rtmsg,
                {"RTA_DST": route["dst"].removesuffix("/32"), "RTA_PREFSRC": route["prefsrc"]},
                family=AF_INET,
                table=route["table"],
                proto=route["proto"],
            )
            for route in self._routes.values()
        ]

    def route(self, command, **route):
        if command == "del":
            del self._routes[route["dst"]]
        else:
            self._routes[route["dst"]] = route
