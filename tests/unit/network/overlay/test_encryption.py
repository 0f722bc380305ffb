"""IPsec states and policies between nodes, and key rotation without interruption."""

import random
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from ipaddress import IPv4Address
from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.api import pb
from swarmlet.manager.security.overlay_keys import rotated
from swarmlet.network.netlink import xfrm
from swarmlet.network.netlink.rtnetlink import NetlinkRequest
from swarmlet.network.netlink.xfrm import Policy, State
from swarmlet.network.overlay.encryption import (
    DesiredStates,
    Peering,
    Step,
    desired_states,
    policy_steps,
    spi_of,
    state_of,
    state_steps,
    use_of,
)
from swarmlet.network.overlay_spec import EncryptionKeys, KeyUse
from tests.builders import NOW

ONE, TWO, THREE = (IPv4Address(f"192.168.0.{number}") for number in (1, 2, 3))
SECRET = bytes(range(32))
NEW_STATE, REMOVE_STATE = 0x10, 0x11


def generations(count: int) -> list[EncryptionKeys]:
    """The keys of a cluster, one change after the other."""
    rng = random.Random(1)
    keys, found = pb.OverlayKeys(), []
    for number in range(count):
        keys = rotated(keys, NOW + timedelta(hours=12 * number), rng.randbytes)
        found.append(EncryptionKeys(keys.primary, {key.clock: key.secret for key in keys.keys}))
    return found


class Kernel:
    """Has the states that it was told, by the messages that it was told them with."""

    def __init__(self) -> None:
        self.states: dict[tuple[IPv4Address, int], State] = {}

    def do(self, change: NetlinkRequest) -> None:
        if change.kind == NEW_STATE:
            state = xfrm.read_state(change.payload)
            assert state is not None and (state.destination, state.spi) not in self.states
            self.states[state.destination, state.spi] = state
        else:
            assert change.kind == REMOVE_STATE
            destination, spi = change.payload[:4], change.payload[16:20]
            del self.states[IPv4Address(destination), int.from_bytes(spi, "big")]


class Node:
    def __init__(self, own: IPv4Address, others: Sequence[IPv4Address]) -> None:
        self.own = own
        self.others = frozenset(others) - {own}
        self.kernel = Kernel()
        self.wanted: DesiredStates | None = None

    def steps(self, keys: EncryptionKeys, *, settle: bool) -> list[Step]:
        desired = desired_states(Peering(self.own, self.others, keys))
        found = list(self.kernel.states.values())
        steps = state_steps(desired, self.wanted, found, settle=settle)
        self.wanted = desired
        return steps

    def sends_with(self, other: IPv4Address) -> list[State]:
        return [s for s in self.kernel.states.values() if (s.source, s.destination) == (self.own, other)]


def assert_readable(nodes: Sequence[Node]) -> None:
    for sender, reader in permutations(nodes, 2):
        for state in sender.sends_with(reader.own):
            assert reader.kernel.states.get((reader.own, state.spi)) == state


@pytest.mark.integration
@settings(max_examples=60, deadline=None)
@given(st.data())
def test_all_nodes_can_decrypt_each_other_whatever_the_order_in_which_they_get_new_keys(
    data: st.DataObject,
) -> None:
    nodes = [Node(own, (ONE, TWO, THREE)) for own in (ONE, TWO, THREE)]
    reported = generations(5)
    for node in nodes:
        for step in node.steps(reported[0], settle=True):
            for change in step.changes:
                node.kernel.do(change)
    heard = [0] * len(nodes)

    while min(heard) < len(reported) - 1:
        # Nobody is more than one change behind: the next one is half a day later.
        behind = [number for number, at in enumerate(heard) if at == min(heard)]
        number = data.draw(st.sampled_from(behind))
        heard[number] += 1
        for settle in (False, True):
            for step in nodes[number].steps(reported[heard[number]], settle=settle):
                for change in step.changes:
                    nodes[number].kernel.do(change)
                    assert_readable(nodes)
                    assert all(nodes[number].sends_with(other) for other in nodes[number].others)

    for node in nodes:
        assert len(node.kernel.states) == 2 * (3 + 1)
        assert node.steps(reported[-1], settle=True) == []


def test_every_key_after_the_first_is_distributed_one_rotation_before_it_becomes_primary() -> None:
    found = generations(4)

    assert [(keys.primary, sorted(keys.secrets)) for keys in found] == [
        (1, [1, 2]),
        (2, [1, 2, 3]),
        (3, [2, 3, 4]),
        (4, [3, 4, 5]),
    ]
    assert all(found[n].secrets[n + 2] == found[n + 1].secrets[n + 2] for n in range(3))


@given(
    st.ip_addresses(v=4, network="10.0.0.0/8"),
    st.ip_addresses(v=4, network="10.0.0.0/8"),
    st.integers(1, 10**6),
    st.integers(0, 2),
)
def test_no_two_senders_have_the_same_spi(
    one: IPv4Address, other: IPv4Address, clock: int, later: int
) -> None:
    assert 256 <= spi_of(one, clock) < 1 << 32
    assert (spi_of(one, clock) == spi_of(other, clock + later)) == (one == other and later == 0)


def test_reserved_spis_are_not_used() -> None:
    assert spi_of(IPv4Address("32.0.0.5"), 7) == 256 + 5


def test_every_direction_and_lamport_time_has_its_own_key() -> None:
    states = [
        state_of(*ends, clock, SECRET) for ends in ((ONE, TWO), (TWO, ONE), (ONE, THREE)) for clock in (1, 2)
    ]

    assert len({state.key for state in states}) == len(states)
    assert {len(state.key) for state in states} == {xfrm.KEY_BYTES}
    assert state_of(ONE, TWO, 1, SECRET) == states[0]


def test_inbound_keys_are_added_first_and_the_old_outbound_key_stays_until_the_next_sync() -> None:
    node, keys = Node(ONE, (ONE, TWO)), generations(3)
    for step in node.steps(keys[1], settle=True):
        for change in step.changes:
            node.kernel.do(change)

    steps = node.steps(keys[2], settle=False)

    assert [(step.text, step.drift) for step in steps] == [
        (f"no key for {state_of(TWO, ONE, 4, keys[2].secrets[4])}", False),
        (f"no key for {state_of(ONE, TWO, 3, keys[2].secrets[3])}", False),
        (f"an unexpected key for {state_of(TWO, ONE, 1, keys[1].secrets[1])}", False),
    ]
    for step in steps:
        for change in step.changes:
            node.kernel.do(change)
    [last] = node.steps(keys[2], settle=True)
    assert last.text == f"an unexpected key for {state_of(ONE, TWO, 2, keys[1].secrets[2])}"


def test_an_xfrm_state_with_a_wrong_key_is_replaced_but_one_with_a_hidden_key_is_not() -> None:
    state = state_of(ONE, TWO, 1, SECRET)
    other, hidden = (State(ONE, TWO, state.spi, key) for key in (bytes([1] * 36), bytes(36)))

    [step] = state_steps(DesiredStates([], [state]), DesiredStates([], [state]), [other], settle=True)

    assert [change.what for change in step.changes] == [
        f"removing the key for {state}",
        f"adding the key for {state}",
    ]
    assert step.drift
    assert state_steps(DesiredStates([], [state]), None, [hidden], settle=True) == []


def test_a_key_is_due_for_rotation_once_half_its_sequence_numbers_to_one_peer_are_used() -> None:
    keys = EncryptionKeys(2, {1: SECRET, 2: SECRET, 3: SECRET})
    desired = desired_states(Peering(ONE, frozenset([TWO, THREE]), keys))
    fresh, other = desired.sending

    assert use_of(keys, desired, []) == KeyUse(3, 0)
    assert use_of(keys, desired, [fresh, replace(other, sent=1 << 31)]) == KeyUse(3, 2)
    assert use_of(keys, desired, [replace(other, sent=(1 << 31) - 1)]) == KeyUse(3, 0)
    assert use_of(keys, desired, [replace(desired.reading[0], sent=1 << 32)]) == KeyUse(3, 0)


def test_inbound_and_outbound_policies_are_installed_and_other_policies_removed() -> None:
    incoming, outgoing = Policy(False, 4793), Policy(True, 4793)

    assert policy_steps([(incoming, True), (outgoing, True)], drift=True) == []
    assert len(policy_steps([], drift=False)) == 2
    [mended] = policy_steps([(incoming, True), (outgoing, False)], drift=True)
    assert mended.changes == [xfrm.set_policy(outgoing)]
    [removed] = policy_steps([(incoming, True), (outgoing, True), (Policy(True, 4794), True)], drift=True)
    assert removed.changes == [xfrm.remove_policy(Policy(True, 4794))]


def test_keys_never_appear_in_loggable_text() -> None:
    state = state_of(ONE, TWO, 1, SECRET)
    keys = EncryptionKeys(1, {1: SECRET})
    peering = Peering(ONE, frozenset([TWO]), keys)

    output = " ".join(f"{each} {each!r}" for each in (state, keys, peering, xfrm.add_state(state)))

    for secret in (SECRET, state.key):
        assert repr(secret)[2:-1] not in output
        assert secret.hex() not in output
