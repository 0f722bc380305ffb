"""Encryption of overlays between nodes: IPsec's ESP, in transport mode.

VXLAN packets of encrypted networks have a UDP port of their own: packets need no mark to be recognized, and
no device of such a network can send through another port. Two policies drop whatever leaves or arrives at
that port outside of ESP. So do firewall rules, which remain if another program clears IPsec's policies. Both
exist before the first encrypted network and until after the last: whatever else is missing, packets are
dropped, never sent in clear text. For each node with a container on such a network there is one state to send
with, and one to receive with for every key of the cluster.

Called by `overlays`; works in the underlay's namespace, where everything with our request id is ours. Keys
are passed to the kernel only.
"""

import asyncio
import errno
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import NamedTuple

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.networks import ENCRYPTED_DATA_PATH_PORT, WITHOUT_ENCRYPTION
from swarmlet.network.netfilter.iptables import Iptables, Rules
from swarmlet.network.netlink import namespaces, xfrm
from swarmlet.network.netlink.rtnetlink import NetlinkRequest, RouteSocket
from swarmlet.network.netlink.xfrm import NETLINK_XFRM, Policy, State
from swarmlet.network.overlay.network import failing_as
from swarmlet.network.overlay_spec import (
    Difference,
    EncryptionKeys,
    KeyUse,
    OverlayFailed,
    OverlayUnsupported,
    Repairs,
)
from swarmlet.network.virtual_services import BalancerFailed

_GUARD_CHAIN = "SWARMLET-ENCRYPTION"
# They drop packets outside of ESP, as the policies do. So nothing is sent in clear text even if the policies
# are removed, by hand or by a daemon that clears them all.
_GUARD_RULES = {
    table: Rules(
        f"-p udp --dport {ENCRYPTED_DATA_PATH_PORT}", [f"-m policy --dir {direction} --pol none -j DROP"]
    )
    for table, direction in (("filter", "out"), ("filter INPUT", "in"))
}
_POLICIES = [Policy(outgoing, ENCRYPTED_DATA_PATH_PORT) for outgoing in (False, True)]
_CLOCKS = 8
_SPI_RESERVED = 256
_NO_SUCH_PROTOCOL = (errno.EPROTONOSUPPORT, errno.EAFNOSUPPORT)


@dataclass(frozen=True)
class Peering:
    """The nodes that exchange encrypted packets with this one, and the keys for them."""

    own: IPv4Address
    others: frozenset[IPv4Address]
    keys: EncryptionKeys | None
    """None: not known yet. Until then, what a predecessor left is used."""


class DesiredStates(NamedTuple):
    reading: Sequence[State]
    sending: Sequence[State]


class Step(NamedTuple):
    kind: str
    """As in Repairs.drift."""
    text: str
    """What is wrong, as shown to users."""
    changes: Sequence[NetlinkRequest]
    drift: bool


def spi_of(source: IPv4Address, clock: int) -> int:
    """Returns the SPI, which tells a receiver which node encrypted a packet, and with which key.

    At one receiver, senders whose addresses begin with the same three bits never collide, whichever of eight
    successive keys they use. Hashes would collide now and then.
    """
    value = (int(source) + (clock % _CLOCKS << 29)) & 0xFFFFFFFF
    return value if value >= _SPI_RESERVED else value + _SPI_RESERVED


def state_of(source: IPv4Address, destination: IPv4Address, clock: int, secret: bytes) -> State:
    """Derives the IPsec state for one direction.

    Every direction between two nodes has its own key, so that a nonce may occur in both.
    """
    info = b"swarmlet overlay" + source.packed + destination.packed + clock.to_bytes(8, "big")
    key = HKDFExpand(SHA256(), xfrm.KEY_BYTES, info).derive(secret)
    return State(source, destination, spi_of(source, clock), key)


def desired_states(peering: Peering) -> DesiredStates:
    reading: list[State] = []
    sending: list[State] = []
    keys = peering.keys
    for clock, secret in keys.secrets.items() if keys is not None else ():
        for other in sorted(peering.others):
            reading.append(state_of(other, peering.own, clock, secret))
            if keys is not None and clock == keys.primary:
                sending.append(state_of(peering.own, other, clock, secret))
    return DesiredStates(reading, sending)


def state_steps(
    desired: DesiredStates, before: DesiredStates | None, kernel_states: Iterable[State], *, settle: bool
) -> list[Step]:
    """Returns the steps that correct the IPsec states, in order: receiving comes before sending.

    `before`: what the last call wanted; None: not known. Without `settle`, replaced states for sending stay
    until the next call, for packets that are still on their way through them.
    """
    current = {_identity(state): state for state in kernel_states}
    previous_states = (
        {_identity(state): state for state in (*before.reading, *before.sending)} if before else {}
    )
    steps: list[Step] = []
    fresh: set[tuple[IPv4Address, IPv4Address]] = set()
    for state in (*desired.reading, *desired.sending):
        existing = current.pop(_identity(state), None)
        if existing is not None and _same_key(existing, state):
            continue
        removal = [xfrm.remove_state(existing)] if existing is not None else []
        text = f"another key for {state}" if existing is not None else f"no key for {state}"
        drift = previous_states.get(_identity(state)) == state
        steps.append(Step("xfrm_state", text, [*removal, xfrm.add_state(state)], drift))
        fresh.add((state.source, state.destination))
    replaced = {(state.source, state.destination) for state in desired.sending}
    for identity, state in current.items():
        direction = (state.source, state.destination)
        if direction in replaced and (direction in fresh or not settle):
            continue
        drift = before is not None and identity not in previous_states and direction not in replaced
        steps.append(Step("xfrm_state", f"an unexpected key for {state}", [xfrm.remove_state(state)], drift))
    return steps


def use_of(keys: EncryptionKeys, desired: DesiredStates, kernel_states: Iterable[State]) -> KeyUse:
    """Returns the clocks of the newest key, and of the primary one if it is due for rotation.

    To be called when all wanted states exist. `kernel_states`: those listed before, with their packet counts.
    """
    sending = set(desired.sending)
    is_worn = any(state.sent > xfrm.PACKETS_MAX // 2 for state in kernel_states if state in sending)
    return KeyUse(max(keys.secrets, default=0), keys.primary if is_worn else 0)


def policy_steps(kernel_policies: Iterable[tuple[Policy, bool]], *, drift: bool) -> list[Step]:
    """Returns the steps that add or correct our IPsec policies, and remove unexpected ones."""
    current = dict(kernel_policies)
    missing = [
        Step("xfrm_policy", f"encryption is not required for {policy}", [xfrm.set_policy(policy)], drift)
        for policy in _POLICIES
        if not current.get(policy)
    ]
    extra = [
        Step(
            "xfrm_policy",
            f"encryption is required for {policy}, unexpectedly",
            [xfrm.remove_policy(policy)],
            drift,
        )
        for policy in current
        if policy not in _POLICIES
    ]
    return missing + extra


class Encryption:
    """The IPsec policies, states and firewall rules for all encrypted networks of this node.

    Blocking: every method runs in the thread of the underlay's namespace. All raise OverlayFailed.
    """

    def __init__(self) -> None:
        self._guard = Iptables(_GUARD_CHAIN)
        self.is_required = False
        """Whether `require` has succeeded, and `remove` was not called since."""
        self._peering: Peering | None = None
        """What the kernel has, as far as is known."""
        self._desired_states: DesiredStates | None = None
        """What the last call wanted, whether it succeeded or not."""
        self._may_have_leftovers = True
        self.use = KeyUse()
        """As of the last `sync` that verified, or changed the keys."""

    def require(self) -> Repairs:
        """Makes sure that nothing leaves or arrives at the port unencrypted.

        If it raises, there must be no encrypted network.
        """
        with _ipsec_socket("requiring encryption") as kernel:
            self._may_have_leftovers = True
            repaired = self._guard.settle(_GUARD_RULES)
            steps = policy_steps(xfrm.list_policies(kernel), drift=self.is_required)
            done = _apply_steps(kernel, steps) + Repairs(drift={"firewall": 1} if repaired else {})
        self.is_required = True
        return done

    def sync(self, peering: Peering, *, verify: bool) -> Repairs:
        """Sets the keys for packets to and from the other nodes.

        With `verify` it looks at the kernel; without, it does nothing if the last call wanted the same.
        """
        if not verify and peering == self._peering:
            return Repairs()
        before = self._desired_states if self._peering is not None else None
        changed = before is None or peering != self._peering
        self._peering = None
        if peering.keys is None:
            return Repairs()
        if changed or self._desired_states is None:
            self._desired_states = desired_states(peering)
        with _ipsec_socket("setting the keys") as kernel:
            kernel_states = xfrm.list_states(kernel)
            done = _apply_steps(
                kernel, state_steps(self._desired_states, before, kernel_states, settle=verify)
            )
        self._peering = peering
        self.use = use_of(peering.keys, self._desired_states, kernel_states)
        return done

    def remove(self) -> int:
        """Removes all our IPsec states, policies and rules, and returns their number.

        Call it only when no encrypted network is left.
        """
        if not self._may_have_leftovers:
            return 0
        count = 0
        # If the kernel has no IPsec, there is nothing to remove.
        with suppress(OverlayUnsupported), _ipsec_socket("removing it") as kernel:
            states = [xfrm.remove_state(state) for state in xfrm.list_states(kernel)]
            policies = [xfrm.remove_policy(policy) for policy, _ in xfrm.list_policies(kernel)]
            count = len(states) + len(policies)
            if count or self.is_required:
                count += len(self._guard.remove(_GUARD_RULES))
            # Policies go last: they tell a successor that something is left to remove.
            _apply_steps(kernel, [Step("", "", [change], drift=False) for change in (*states, *policies)])
        self.is_required = self._may_have_leftovers = False
        self._peering = self._desired_states = None
        self.use = KeyUse()
        return count

    def differences(self) -> list[Difference]:
        """Returns how the kernel's IPsec policies, states and firewall rules differ from the desired ones."""
        with _ipsec_socket("reading what the kernel has") as kernel:
            steps = policy_steps(xfrm.list_policies(kernel), drift=True)
            if self._desired_states is not None:
                steps += state_steps(
                    self._desired_states, self._desired_states, xfrm.list_states(kernel), settle=False
                )
            if not self.is_required or self._guard.differing():
                steps.append(
                    Step(
                        "firewall",
                        f"no firewall rules for UDP port {ENCRYPTED_DATA_PATH_PORT}",
                        (),
                        drift=True,
                    )
                )
        return [Difference(step.kind, step.text) for step in steps]


@contextmanager
def _ipsec_socket(what: str) -> Iterator[RouteSocket]:
    """A socket for IPsec. Raises OverlayFailed for everything that the kernel refuses meanwhile."""
    what = f"encryption of networks: {what}"
    try:
        with failing_as("", what), _open() as kernel:
            yield kernel
    except BalancerFailed as error:
        raise OverlayFailed(f"{what}: {error}") from error


async def can_encrypt() -> str:
    """Returns why this kernel cannot encrypt, "" if it can. Tries it in a temporary namespace."""
    try:
        with failing_as("", WITHOUT_ENCRYPTION):
            await asyncio.to_thread(namespaces.scratch, _self_test)
    except OverlayFailed as error:
        return str(error)
    return ""


def _self_test() -> None:
    """Writes sample rules, an IPsec state and a policy. Raises OverlayUnsupported if one is refused."""
    address = IPv4Address("192.0.2.1")
    tries = {
        "ESP with AES-GCM (modules esp4 and gcm)": xfrm.add_state(state_of(address, address, 1, bytes(32))),
        "IPsec policies (module xfrm_user)": xfrm.set_policy(_POLICIES[0]),
    }
    try:
        Iptables(_GUARD_CHAIN).write(_GUARD_RULES)
    except FailedPrecondition as error:
        raise OverlayUnsupported(
            f"{WITHOUT_ENCRYPTION}: no firewall rules that know IPsec (module xt_policy): {error}"
        ) from error
    with _open() as kernel:
        for what, change in tries.items():
            for refusal in kernel.apply([change]):
                if refusal.number == errno.EPERM:
                    raise PermissionError(refusal.number, refusal.text)
                raise OverlayUnsupported(f"{WITHOUT_ENCRYPTION}: the kernel has no {what}: {refusal.text}")


def _open() -> RouteSocket:
    """Opens an XFRM netlink socket in the thread's namespace. Raises OverlayUnsupported, OSError."""
    try:
        return RouteSocket(NETLINK_XFRM)
    except OSError as error:
        if error.errno in _NO_SUCH_PROTOCOL:
            raise OverlayUnsupported(
                f"{WITHOUT_ENCRYPTION}: the kernel has no IPsec (module xfrm_user): {error.strerror}"
            ) from error
        raise


def _apply_steps(kernel: RouteSocket, steps: Sequence[Step]) -> Repairs:
    """Applies the steps, and returns their counts. Raises OverlayFailed if the kernel refuses one."""
    changes = [change for step in steps for change in step.changes]
    refusals = kernel.apply(changes)
    if refusals:
        more = f" ({len(refusals) - 1} more)" if len(refusals) > 1 else ""
        raise OverlayFailed(f"encryption of networks: {refusals[0]}{more}")
    drift = Counter(step.kind for step in steps if step.drift)
    return Repairs(sum(not step.drift for step in steps), dict(drift))


def _identity(state: State) -> tuple[IPv4Address, IPv4Address, int]:
    return state.source, state.destination, state.spi


def _same_key(actual: State, desired: State) -> bool:
    # A kernel under lockdown shows zeros instead of keys.
    is_hidden = len(actual.key) == len(desired.key) and not any(actual.key)
    return is_hidden or actual.key == desired.key
