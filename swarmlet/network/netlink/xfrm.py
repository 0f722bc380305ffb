"""IPsec's states and policies of encrypted overlays, as values and as changes.

pyroute2 has no message classes for them, so they are defined here, after linux/xfrm.h. Keys reach the kernel
by netlink only, so that no process list ever shows one. This module sends nothing but dump requests.
"""

import errno
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from socket import AF_INET, IPPROTO_ESP, IPPROTO_UDP

from pyroute2.netlink import nla, nlmsg

from swarmlet.network.netlink.rtnetlink import Message, NetlinkRequest, RouteSocket, decode, encode

NETLINK_XFRM = 6

REQUEST_ID = 0x73776C
"""On every state and policy of ours, and on no others."""
ALGORITHM = "rfc4106(gcm(aes))"
KEY_BYTES = 36
"""256 bits for AES, and 4 bytes of salt."""
CHECK_BITS = 128
PACKETS_MAX = (1 << 32) - 1
"""For one state: after these the kernel drops packets, since a packet number must not repeat with a key."""

_NEW_STATE, _REMOVE_STATE, _GET_STATE = 0x10, 0x11, 0x12
_REMOVE_POLICY, _GET_POLICY, _SET_POLICY = 0x14, 0x15, 0x19
_IN, _OUT = 0, 1
_ALLOW = _TRANSPORT = 0
# Lower ones go first; those of IPsec daemons have six digits.
_PRIORITY = 1000
_NEVER_ENDS = ((1 << 64) - 1,) * 4 + (0,) * 4
_ANY_ALGORITHMS = (0xFFFFFFFF,) * 3
_KEY_AT = 76
_TEMPLATE_BYTES = 68

# Fields that several messages have. An IPv4 address takes the place of an IPv6 address.
_ID = (("daddr", "4s"), ("__pad", "12x"), ("spi", ">I"))
_LIFETIME = (("limits", "=8Q"), ("__used", "32x"))
_SELECTOR = (
    ("addresses", "32s"),
    ("dport", ">H"),
    ("dport_mask", "H"),
    ("sport_and_mask", "I"),
    ("family", "H"),
    ("prefix_lengths", "H"),
    ("proto", "B"),
    ("__pad", "3x"),
    ("ifindex", "i"),
    ("user", "I"),
)


class StateInfo(nlmsg):  # type: ignore[misc]
    """xfrm_usersa_info."""

    fields = (
        ("__selector", "56x"),
        *_ID,
        ("proto", "B"),
        ("__pad", "3x"),
        ("saddr", "4s"),
        ("__pad", "12x"),
        *_LIFETIME,
        ("__statistics", "16x"),
        ("reqid", "I"),
        ("family", "H"),
        ("mode", "B"),
        ("__pad", "9x"),
    )
    nla_map = ((10, "XFRMA_REPLAY_VAL", "Replay"), (18, "XFRMA_ALG_AEAD", "Aead"))

    class Replay(nla):  # type: ignore[misc]
        fields = (("oseq", "I"),)

    class Aead(nla):  # type: ignore[misc]
        fields = (("name", "64s"), ("key_bits", "I"), ("check_bits", "I"), ("key", "s"))

        def decode(self) -> None:
            super().decode()
            # The key takes the rest of the attribute; pyroute2 reads one byte of such a field.
            self["key"] = self.data[self.offset + _KEY_AT : self.offset + self.length]


class StateId(nlmsg):  # type: ignore[misc]
    """xfrm_usersa_id."""

    fields = (*_ID, ("family", "H"), ("proto", "B"))


class PolicyInfo(nlmsg):  # type: ignore[misc]
    """xfrm_userpolicy_info."""

    fields = (
        *_SELECTOR,
        *_LIFETIME,
        ("priority", "I"),
        ("index", "I"),
        ("dir", "B"),
        ("action", "B"),
        ("__pad", "6x"),
    )
    nla_map = ((5, "XFRMA_TMPL", "Template"),)

    class Template(nla):  # type: ignore[misc]
        fields = (
            ("__id", "20x"),
            ("proto", "B"),
            ("__pad", "3x"),
            ("family", "H"),
            ("__saddr", "18x"),
            ("reqid", "I"),
            ("mode", "B"),
            ("share", "B"),
            ("optional", "B"),
            ("__pad", "x"),
            ("algorithms", "3I"),
        )


class PolicyId(nlmsg):  # type: ignore[misc]
    """xfrm_userpolicy_id."""

    fields = (*_SELECTOR, ("index", "I"), ("dir", "B"))


@dataclass(frozen=True)
class State:
    """An IPsec security association: how packets from one address to another are encrypted or decrypted."""

    source: IPv4Address
    destination: IPv4Address
    spi: int
    """Packets carry it so that the receiver finds this state."""
    key: bytes = field(repr=False)
    """AES and salt."""
    sent: int = field(default=0, compare=False)
    """Packets so far, by the kernel's count; at most PACKETS_MAX."""

    def __str__(self) -> str:
        return f"{self.source} to {self.destination}, SPI {self.spi:#010x}"


@dataclass(frozen=True)
class Policy:
    """An IPsec policy that requires ESP for all UDP packets to one port."""

    outgoing: bool
    port: int

    def __str__(self) -> str:
        return f"{'outgoing' if self.outgoing else 'incoming'} packets to UDP port {self.port}"


def list_states(kernel: RouteSocket) -> list[State]:
    """Lists our states.

    One that has other settings than we give is returned without a key. Raises OSError.
    """
    states = (read_state(data) for data in kernel.dump(_GET_STATE, b""))
    return [state for state in states if state is not None]


def list_policies(kernel: RouteSocket) -> list[tuple[Policy, bool]]:
    """Lists our policies, each with whether it is as intended. Raises OSError."""
    policies = (_policy(decode(PolicyInfo, data)) for data in kernel.dump(_GET_POLICY, b""))
    return [policy for policy in policies if policy is not None]


def add_state(state: State) -> NetlinkRequest:
    aead = {"name": ALGORITHM, "key_bits": len(state.key) * 8, "check_bits": CHECK_BITS, "key": state.key}
    settings = {"saddr": state.source.packed, "limits": _NEVER_ENDS, "reqid": REQUEST_ID, "mode": _TRANSPORT}
    payload = encode(StateInfo, {"XFRMA_ALG_AEAD": aead}, **_id(state), **settings)
    return NetlinkRequest(_NEW_STATE, 0, payload, f"adding the key for {state}")


def remove_state(state: State) -> NetlinkRequest:
    return NetlinkRequest(
        _REMOVE_STATE, 0, encode(StateId, **_id(state)), f"removing the key for {state}", errno.ESRCH
    )


def set_policy(policy: Policy) -> NetlinkRequest:
    template = {"proto": IPPROTO_ESP, "family": AF_INET, "reqid": REQUEST_ID, "algorithms": _ANY_ALGORITHMS}
    settings = {"limits": _NEVER_ENDS, "priority": _PRIORITY, "action": _ALLOW}
    payload = encode(PolicyInfo, {"XFRMA_TMPL": template}, **_selector(policy), **settings)
    return NetlinkRequest(_SET_POLICY, 0, payload, f"requiring encryption of {policy}")


def remove_policy(policy: Policy) -> NetlinkRequest:
    what = f"no longer requiring encryption of {policy}"
    return NetlinkRequest(_REMOVE_POLICY, 0, encode(PolicyId, **_selector(policy)), what, errno.ENOENT)


def read_state(data: bytes) -> State | None:
    """Reads a state from a message that lists or adds it; None if it is not ours."""
    message = decode(StateInfo, data)
    if (message["reqid"], message["family"], message["proto"]) != (REQUEST_ID, AF_INET, IPPROTO_ESP):
        return None
    aead, replay = message.get_attr("XFRMA_ALG_AEAD"), message.get_attr("XFRMA_REPLAY_VAL")
    is_right = (
        aead is not None
        and message["mode"] == _TRANSPORT
        and (aead["name"].rstrip(b"\0"), aead["check_bits"]) == (ALGORITHM.encode(), CHECK_BITS)
    )
    key = aead["key"][: aead["key_bits"] // 8] if is_right else b""
    sent = 0 if replay is None else replay["oseq"]
    return State(IPv4Address(message["saddr"]), IPv4Address(message["daddr"]), message["spi"], key, sent)


def _policy(message: Message) -> tuple[Policy, bool] | None:
    """Parses a policy, and returns it with whether its settings are right; None if it is not ours."""
    template = message.get_attr("XFRMA_TMPL")
    if template is None or template.length != _TEMPLATE_BYTES or template["reqid"] != REQUEST_ID:
        return None
    policy = Policy(message["dir"] == _OUT, message["dport"])
    if any(message[name] != value for name, value in _selector(policy).items()):
        return None
    settings = (
        message["priority"],
        message["action"],
        template["proto"],
        template["mode"],
        template["optional"],
    )
    return policy, settings == (_PRIORITY, _ALLOW, IPPROTO_ESP, _TRANSPORT, 0)


def _id(state: State) -> dict[str, object]:
    """Returns the message fields that identify a state."""
    return {"daddr": state.destination.packed, "spi": state.spi, "family": AF_INET, "proto": IPPROTO_ESP}


def _selector(policy: Policy) -> dict[str, object]:
    """The fields that identify a policy."""
    anything = {"addresses": bytes(32), "prefix_lengths": 0, "sport_and_mask": 0, "ifindex": 0, "user": 0}
    to_port = {"family": AF_INET, "proto": IPPROTO_UDP, "dport": policy.port, "dport_mask": 0xFFFF}
    return anything | to_port | {"dir": _OUT if policy.outgoing else _IN}
