"""A node warns once, with the remedy, when no other member can be reached or its address is wrong."""

import pytest
from structlog.testing import capture_logs

from node.mesh.membership.reachability import ISOLATION_WARNING_DELAY, AddressCheck, IsolationCheck

JOIN_FAILURES = {"10.0.0.9:8703": "10.0.0.9:8703 does not answer"}


def test_a_node_with_a_wrong_seed_warns_once() -> None:
    check = IsolationCheck(100.0, names=[], seeds=["10.0.0.9:8701"])
    with capture_logs() as logs:
        for second in range(30):
            check.update_warning(100.0 + second, others=0, failures=JOIN_FAILURES)
            assert (check.warning is not None) == (second >= ISOLATION_WARNING_DELAY)
    assert len(logs) == 1
    assert check.warning is not None
    assert "no other member since it started: 10.0.0.9:8703 does not answer" in check.warning
    assert "--seed HOST:PORT" in check.warning


def test_a_member_whose_peers_have_moved_names_them() -> None:
    check = IsolationCheck(0.0, names=["b", "c", "d", "e"], seeds=[])
    check.update_warning(ISOLATION_WARNING_DELAY, others=0, failures={})
    assert check.warning is not None
    assert "none of the other members (b, c, d, ...) since it started." in check.warning


def test_a_node_is_not_isolated_when_all_members_that_it_met_die() -> None:
    check = IsolationCheck(0.0, names=["b"], seeds=[])
    for second, others in (
        (ISOLATION_WARNING_DELAY, 0),
        (ISOLATION_WARNING_DELAY + 1, 1),
        (ISOLATION_WARNING_DELAY + 2, 0),
    ):
        check.update_warning(second, others=others, failures={})
        assert (check.warning is not None) == (second == ISOLATION_WARNING_DELAY)


@pytest.mark.parametrize("second", [0.0, ISOLATION_WARNING_DELAY, 1000.0])
def test_the_first_node_of_a_mesh_does_not_warn(second: float) -> None:
    check = IsolationCheck(0.0, names=[], seeds=[])
    check.update_warning(second, others=0, failures={})
    assert check.warning is None


def test_an_admitted_node_that_no_member_reaches_warns() -> None:
    """It warns ten seconds after its admission, even if it knew no other member before."""
    check = IsolationCheck(0.0, names=[], seeds=[], address="10.0.0.5:8701")
    check.update_warning(100.0, others=0, failures={})
    for second in (100.0, 100.0 + ISOLATION_WARNING_DELAY - 1):
        check.update_warning(second, others=0, failures={}, admitted_by="10.0.0.1:8703")
        assert check.warning is None
        assert not check.has_met_peer
    check.update_warning(100.0 + ISOLATION_WARNING_DELAY, others=0, failures=JOIN_FAILURES, admitted_by="10.0.0.1:8703")
    assert check.warning is not None
    assert check.warning.startswith("10.0.0.1:8703 has admitted this node, but no member can reach it at 10.0.")
    assert "mesh.advertise" in check.warning
    check.update_warning(120.0, others=1, failures={}, admitted_by="10.0.0.1:8703")
    assert check.warning is None


def test_a_revoked_node_warns_once_with_the_remedy() -> None:
    """It only saw them die, and a key that is wrong; it worked alone as if it were the whole mesh."""
    check = IsolationCheck(0.0, names=["b", "c"], seeds=[])
    check.update_warning(1.0, others=2, failures={}, refusing=["b"])
    assert check.warning is None, "its key is still on the way to b"
    with capture_logs() as logs:
        for second in range(30):
            check.update_warning(2.0 + second, others=0, failures={}, refusing=["b", "c"])
            assert check.warning is not None
            assert check.warning.startswith("the other members (b, c) refuse this node's key: it was probably revoked")
            assert "`collect token readmit-node NAME`" in check.warning
    assert len(logs) == 1
    check.update_warning(60.0, others=1, failures={}, refusing=["c"])
    assert check.warning is None


def check_addresses(where: AddressCheck, *addresses: str, times: int = 2) -> str | None:
    for _ in range(times):
        where.update_warning(addresses)
    return where.warning


def test_a_node_whose_bound_address_is_gone_warns_once() -> None:
    where = AddressCheck("10.0.0.5:8701", bind="10.0.0.5", advertise=False)
    assert check_addresses(where, "127.0.0.1", "::1") is None
    assert check_addresses(where, "127.0.0.1", "10.0.0.5", "172.17.0.1") is None
    with capture_logs() as logs:
        warning = check_addresses(where, "127.0.0.1", "10.0.0.6", times=5)
    assert warning is not None
    assert "the address 10.0.0.5, but its host now has 10.0.0.6: restart it with another mesh.bind" in warning
    assert len(logs) == 1
    assert check_addresses(where, "127.0.0.1", "10.0.0.5") is None


@pytest.mark.parametrize("bind", ["0.0.0.0", "::"])
def test_a_node_that_follows_its_network_does_not_warn(bind: str) -> None:
    assert check_addresses(AddressCheck("10.0.0.5:8701", bind=bind, advertise=False), "10.0.0.6") is None


def test_a_short_change_of_the_address_is_no_warning() -> None:
    where = AddressCheck("10.0.0.5:8701", bind="10.0.0.5", advertise=False)
    for _ in range(3):
        assert check_addresses(where, "127.0.0.1", "10.0.0.6", times=1) is None
        assert check_addresses(where, "127.0.0.1", "10.0.0.5", times=1) is None


@pytest.mark.parametrize(
    ("message", "bind", "advertise"),
    [
        ("203.0.113.9:8701", "0.0.0.0", True),
        ("127.0.0.1:8701", "127.0.0.1", False),
        ("node-1.example.org:8701", "node-1.example.org", False),
    ],
)
def test_an_address_that_the_operator_set_is_not_checked(message: str, bind: str, advertise: bool) -> None:
    assert check_addresses(AddressCheck(message, bind=bind, advertise=advertise), "127.0.0.1", "10.0.0.5") is None
