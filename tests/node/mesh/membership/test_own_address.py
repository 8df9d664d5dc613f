"""A node changes its address when the others cannot reach it there, and at no other time."""

import pytest

from node.mesh.membership.own_address import MAX_DELAY, MIN_DELAY, STABLE_PERIOD, Admission, HostNetwork, OwnAddress

NAT = "10.0.2.15"
LAN = "192.168.1.5"
OFFLINE = HostNetwork([], "127.0.0.1")
ONLY_NAT = HostNetwork([NAT], NAT)
ONLY_LAN = HostNetwork([LAN], LAN)
BOTH = HostNetwork([NAT, LAN], NAT)


def start_on(network: HostNetwork) -> OwnAddress:
    address = OwnAddress()
    address.choose_host(network)
    return address


@pytest.mark.parametrize(
    ("before", "after", "changes"),
    [(OFFLINE, ONLY_LAN, True), (ONLY_NAT, ONLY_LAN, True), (ONLY_LAN, OFFLINE, False), (ONLY_LAN, BOTH, False)],
)
def test_only_an_unusable_address_is_replaced(before: HostNetwork, after: HostNetwork, changes: bool) -> None:
    address = start_on(before)
    assert not address.update_host(0, after)
    assert address.update_host(MIN_DELAY, after) == changes
    assert address.host == LAN


@pytest.mark.parametrize(("peers", "host"), [([], LAN), ([NAT], LAN), (["192.168.1.6"], NAT)])
def test_an_admission_counts_unless_another_host_has_reached_the_node_since(peers: list[str], host: str) -> None:
    address = start_on(BOTH)
    admission = Admission(LAN, at=0)
    address.update_host(1, BOTH, peers=peers, admission=admission)
    for now in (2, MAX_DELAY):
        address.update_host(now, BOTH, admission=admission)
    assert address.choose_host(BOTH, former=NAT) == host


def test_a_start_keeps_the_former_address_if_the_host_has_it() -> None:
    assert OwnAddress().choose_host(BOTH, former=LAN) == LAN
    assert OwnAddress().choose_host(ONLY_NAT, former=LAN) == NAT


def test_an_unstable_network_causes_few_restarts() -> None:
    address = start_on(ONLY_LAN)
    changes = [now for now in range(300) if address.update_host(now, ONLY_LAN if now // 10 % 2 else ONLY_NAT)]
    assert changes == [3, 16]
    address.update_host(2 * STABLE_PERIOD, ONLY_NAT)
    assert address.update_host(2 * STABLE_PERIOD + MIN_DELAY, ONLY_NAT)
