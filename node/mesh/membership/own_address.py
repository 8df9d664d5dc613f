"""Chooses the host that a node advertises if it listens on all interfaces, and decides when to change it.

A node keeps its address while its host has it, with two exceptions. Loopback is given up as soon as there is a network.
And if a member admits the node but none reaches it, the node takes the address from which it reached that member. An
admission is proven by the cluster key, so a forged advert alone changes nothing.

The other members accept a new address only with a new boot. So the node stops in order and starts again.
"""

import socket
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from collect_node._plugin.hosts import is_loopback
from node.base.address import find_outward_address, list_local_addresses

ADDRESS_CHECK_INTERVAL = 2.0  # seconds
MIN_DELAY = 3.0
"""Seconds for which a change must last. The host may be renewing its lease, or a member may be about to answer."""
MAX_DELAY = 60.0
"""Seconds. The delay doubles with each change, so that a node on an unstable network still gets work done."""
STABLE_PERIOD = 600.0
"""Seconds without a change after which the delay is `MIN_DELAY` again."""


@dataclass(frozen=True, slots=True)
class HostNetwork:
    """The network addresses of this host.

    `addresses`: the IP addresses of this host, without loopback. `outward`: the result of `find_outward_address`.
    """

    addresses: Sequence[str]
    outward: str


def read_host_network(bind: str) -> HostNetwork:
    """Look up the addresses at which a socket listens that is bound to the wildcard `bind`."""
    v6 = bind == "::"
    families = (socket.AF_INET, socket.AF_INET6) if v6 else (socket.AF_INET,)
    addresses = [host for host in list_local_addresses(*families) if "%" not in host and not is_loopback(host)]
    return HostNetwork(addresses, find_outward_address(v6=v6))


@dataclass(frozen=True, slots=True)
class Admission:
    """A member on another host admitted this node at the time `at`. `source`: this host's end of that connection."""

    source: str
    at: float


class OwnAddress:
    """Lasts through the restarts that it causes. `host`: the one to advertise; "" before the first start."""

    def __init__(self) -> None:
        self.host = ""
        self._candidate = ""
        self._candidate_since = 0.0
        self._reached_at = float("-inf")
        self._changed_at = float("-inf")
        self._delay = MIN_DELAY

    def choose_host(self, network: HostNetwork, former: str = "") -> str:
        """Choose the host for a start. `former`: the one at which the other members know this node."""
        preferred = self.host or former
        self.host = preferred if preferred in network.addresses else network.outward
        return self.host

    def update_host(
        self, now: float, network: HostNetwork, *, peers: Collection[str] = (), admission: Admission | None = None
    ) -> bool:
        """Return True if `host` has changed. `peers`: the hosts of the live members. `admission`: the latest one."""
        if any(peer != self.host and peer not in network.addresses and not is_loopback(peer) for peer in peers):
            self._reached_at = now  # a live member is on another host

        candidate = self._find_best_host(network, admission)
        if candidate != self._candidate:
            self._candidate = candidate
            self._candidate_since = now
        if now - self._changed_at > STABLE_PERIOD:
            self._delay = MIN_DELAY
        if candidate == self.host or now - self._candidate_since < self._delay:
            return False

        self.host = candidate
        self._changed_at = now
        self._delay = min(2 * self._delay, MAX_DELAY)
        return True

    def _find_best_host(self, network: HostNetwork, admission: Admission | None) -> str:
        if admission and admission.at > self._reached_at and admission.source in network.addresses:
            return admission.source
        if self.host in network.addresses or not network.addresses:
            return self.host
        return network.outward
