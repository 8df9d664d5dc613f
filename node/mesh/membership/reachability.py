"""Warns if this node meets no other member, or advertises an address that its host does not have.

`IsolationCheck`. A node that has met no member since its start works normally: it may be the first of its mesh to
come back. But it may also have been given a wrong address, the others may have moved, or no member can dial it.
Then it would stay alone, accept tasks and report itself ready. If the other members refuse its key, it has probably
been revoked. It gets no explicit notice of that.

`AddressCheck`. A node that is bound to one address cannot follow its network as `own_address` describes. If its host
loses that address, the node can still dial out, but no other node can reach it.
"""

import ipaddress
import socket
from collections.abc import Mapping, Sequence

from node.base.address import WILDCARDS, list_local_addresses, split_address
from node.base.logs import get_logger

ISOLATION_WARNING_DELAY = 10.0
"""Seconds. By then, nodes that started together have met, even if a hello had to be repeated."""
MAX_LISTED = 3
"""Maximum members or failures that a warning lists."""
MAX_LISTED_ADDRESSES = 4
"""Maximum addresses that a warning lists."""
REMEDY = (
    "It works alone until it meets one. If their addresses have changed, restart it with "
    "--seed HOST:PORT or --join TOKEN of a running member"
)
REVOKED_MESSAGE = (
    "refuse this node's key: it was probably revoked (run `collect token revoked` on one of them to check). It "
    "works alone. To readmit it, run `collect token readmit-node NAME` on one of them. Otherwise stop it, "
    "and start it with a new data directory and a new token"
)

log = get_logger(__name__)


class IsolationCheck:
    """Decides whether to warn that this node is alone.

    `names`: the other members on the roster at the start. `seeds`: addresses that the user gave. `address`: the
    address that this node advertises. `warning`: the current warning, or None. Once this node has met a member, it
    warns only if the others refuse its key.
    """

    def __init__(self, began: float, *, names: Sequence[str], seeds: Sequence[str], address: str = "") -> None:
        self._names = names
        self._seeds = seeds
        self._address = address
        self._since = began if names or seeds else None
        self._met = self._refused = False
        self.warning: str | None = None

    @property
    def has_met_peer(self) -> bool:
        """Whether this node has met another member, or expects none."""
        return self._met or self._since is None

    def update_warning(
        self,
        now: float,
        *,
        others: int,
        failures: Mapping[str, str],
        admitted_by: str = "",
        refusing: Sequence[str] = (),
        is_cut_off: bool = False,
    ) -> None:
        """Update `warning`.

        `others`: number of other live members. `failures`: join address -> why the last attempt there failed.
        `admitted_by`: the join address that last admitted this node. `refusing`: names of members that refused this
        node's key when last dialled. `is_cut_off`: the health of the mesh already reports unreachable regions.
        """
        self._met = self._met or others > 0
        if admitted_by and self._since is None:
            self._since = now

        if not others and refusing:
            self._set_warning(
                f"the other members ({_join_first_words(refusing)}) {REVOKED_MESSAGE}", should_log=not self._refused
            )
        elif self._met or self._since is None or now - self._since < ISOLATION_WARNING_DELAY:
            self.warning = None
        elif admitted_by:
            warning = _describe_unreachable_address(admitted_by, self._address)
            self._set_warning(warning, should_log=self.warning is None)
        elif is_cut_off:
            self.warning = None
        else:
            warning = _describe_isolation(self._names, self._seeds, failures)
            self._set_warning(warning, should_log=self.warning is None)
        self._refused = not others and bool(refusing)

    def _set_warning(self, warning: str, *, should_log: bool) -> None:
        self.warning = warning
        if should_log:
            log.warning(warning)


def _describe_unreachable_address(admitted_by: str, address: str) -> str:
    return (
        f"{admitted_by} has admitted this node, but no member can reach it at {address}, the address that it "
        "advertises. It works alone until one can. Check that no firewall blocks its three ports, and that "
        "mesh.advertise (else mesh.bind) is an address that the others can dial"
    )


def _describe_isolation(names: Sequence[str], seeds: Sequence[str], failures: Mapping[str, str]) -> str:
    whom = f"none of the other members ({_join_first_words(names)})" if names else "no other member"
    reasons = list(failures.values())
    if not reasons and seeds:
        reasons = [f"no node answers at {_join_first_words(seeds)}"]
    because = f": {'; '.join(reasons[:MAX_LISTED])}" if reasons else ""
    return f"this node has met {whom} since it started{because.rstrip('.?')}. {REMEDY}"


def _join_first_words(words: Sequence[str]) -> str:
    return ", ".join(words[:MAX_LISTED]) + (", ..." if len(words) > MAX_LISTED else "")


class AddressCheck:
    """Decides whether to warn that others cannot reach this node at its advertised address.

    `advertised`: the advertised `host:port`. `bind`: the host of `mesh.bind`. `advertise`: whether the operator set
    `mesh.advertise`; such an address is never questioned. `warning`: the current warning, or None.
    """

    def __init__(self, advertised: str, *, bind: str, advertise: bool) -> None:
        self._advertised = _parse_ip(split_address(advertised)[0])
        bound = _parse_ip(bind)
        is_fixed = self._advertised is not None and bind not in WILDCARDS
        self._watched = is_fixed and not advertise and not (bound and bound.is_loopback)
        self._before: str | None = None
        self.warning: str | None = None

    def update_warning(self, addresses: Sequence[str] | None = None) -> None:
        """Update `warning`.

        Call this every few seconds. `addresses`: the IP addresses of this host; None: look them up.
        """
        if not self._watched:
            return
        host_addresses = list_local_addresses(socket.AF_INET, socket.AF_INET6) if addresses is None else addresses
        latest = self._describe_address_mismatch(
            [address for address in map(_parse_ip, host_addresses) if address is not None]
        )

        earlier = self.warning
        if latest == self._before:  # two checks must agree: the host may just be renewing its address
            self.warning = latest
        self._before = latest
        if self.warning and self.warning != earlier:
            log.warning(self.warning)

    def _describe_address_mismatch(
        self, own_addresses: Sequence[ipaddress.IPv4Address | ipaddress.IPv6Address]
    ) -> str | None:
        others = [str(address) for address in own_addresses if not address.is_loopback]
        if not others or self._advertised in own_addresses:
            return None
        return (
            f"this node advertises the address {self._advertised}, but its host now has "
            f"{', '.join(others[:MAX_LISTED_ADDRESSES])}: restart it with another mesh.bind, or with none"
        )


def _parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address. Returns None for a host name, and for an address that is valid on one link only."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return None
    return None if isinstance(address, ipaddress.IPv6Address) and address.scope_id else address
