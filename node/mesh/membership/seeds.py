"""Proposes join addresses from seeds: `host:port`, DNS names and DNS service names.

Each seed is resolved again, with back-off, for as long as the node runs, because DNS records change. A seed
whose DNS server does not answer does not delay the others. A name can have several A or AAAA records (a
Kubernetes headless service, round-robin DNS). A service name such as `_collect-node._tcp.example.org` has SRV
records with their own ports.

A seed may name the port of `mesh.bind`, or the join socket's port, which is two higher. So both the given port and the
port two higher are proposed, the higher one first.

`FormerAddresses` proposes addresses where members used to be. A member is dialled at its last address with its own
key. If a mesh restarts with redistributed addresses, as containers do, each address belongs to another
member, and no such key fits. But all join sockets share the key of the mesh, so any member that answers there
can send the current roster.
"""

import asyncio
import contextlib
import random
import socket
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

from node.base.address import BadAddress, join_address, shift_port, split_address
from node.base.logs import get_logger
from node.mesh.transport.base import Backoff

if TYPE_CHECKING:
    from dns.asyncresolver import Resolver

MAX_ADDRESSES = 256
DNS_TIMEOUT = 5.0  # seconds for one DNS query

JOIN_OFFSET = 2  # from mesh.bind to the join socket
MIN_BACKOFF = 0.25  # seconds
MAX_BACKOFF = 30.0  # seconds; also how often names are resolved again
FORMER_ADDRESS_DELAY = 2.0
"""Seconds. By then, members that have kept their address have answered."""
FORMER_ADDRESSES_PER_ROUND = 4
"""Addresses proposed in a round. In a mesh that has moved, most are no longer in use."""

log = get_logger(__name__)


class ProposeAddresses(Protocol):
    def __call__(self, *addresses: str) -> None:
        """Suggest that a node may be at one of these join addresses (`host:port`), likeliest first. Cheap to repeat."""


class UnresolvedName(Exception):
    """A name has no address at present. The message names it and says why."""


async def resolve_seed(entry: str, resolver: "Resolver | None" = None) -> list[str]:
    """Return the numeric `host:port` addresses of `host:port`, or of a service name `_service._proto.domain`.

    They are sorted, at most 256. Raises UnresolvedName if there is none: the name or all targets of the service are
    unknown, or no server answers. Raises BadAddress if `entry` has neither form.
    """
    targets = await _lookup_srv(entry, resolver) if entry.startswith("_") else [split_address(entry)]
    answers = await asyncio.gather(*(_lookup_host(*target) for target in targets), return_exceptions=True)
    addresses = set[str]()
    failure = UnresolvedName(f"{entry} has no target")
    for answer in answers:
        if isinstance(answer, UnresolvedName):
            failure = answer
        elif isinstance(answer, BaseException):
            raise answer
        else:
            addresses.update(answer)
    if not addresses:
        raise failure
    return sorted(addresses)[:MAX_ADDRESSES]


def validate_seed(entry: str) -> None:
    """Raise BadAddress unless `entry` is `host:port` or a service name."""
    if not entry.startswith("_"):
        split_address(entry)
    elif len(entry.split(".")) < 3 or ":" in entry:
        raise BadAddress(f"{entry!r} is not a service name: expected _service._proto.domain")


async def _lookup_srv(name: str, resolver: "Resolver | None") -> list[tuple[str, int]]:
    """Return host and port of each SRV record of a service name, the preferred first. Raises UnresolvedName."""
    import dns.asyncresolver
    import dns.exception
    import dns.rdatatype
    import dns.rdtypes.IN.SRV

    try:
        resolver = resolver or dns.asyncresolver.Resolver()
        answer = await resolver.resolve(name, dns.rdatatype.SRV, lifetime=DNS_TIMEOUT)
    except dns.exception.DNSException as error:
        raise UnresolvedName(f"{name} does not resolve: {type(error).__name__}") from error
    records = [record for record in answer if isinstance(record, dns.rdtypes.IN.SRV.SRV)]
    records.sort(key=lambda record: (record.priority, -record.weight, str(record.target)))
    return [(record.target.to_text(omit_final_dot=True), record.port) for record in records]


async def _lookup_host(host: str, port: int) -> list[str]:
    """Return the numeric `host:port` addresses of a host. Raises UnresolvedName."""
    try:
        answers = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:  # UnicodeError: the name is not valid in DNS
        reason = error.strerror if isinstance(error, OSError) else str(error)
        raise UnresolvedName(f"{host} does not resolve: {reason}") from error
    return [join_address(str(answer[4][0]), port) for answer in answers]


class SeedDiscovery:
    """Proposes the addresses of all seeds.

    `entries`: `host:port` or service names. Raises BadAddress, which names the invalid one. `exact`: the addresses
    are join sockets (from a token), so nothing is added to their ports.
    """

    def __init__(
        self,
        entries: Sequence[str],
        *,
        rng: random.Random,
        exact: bool = False,
    ) -> None:
        for entry in entries:
            validate_seed(entry)
        self._entries = tuple(entries)
        self._exact = exact
        self._backoff: Backoff[str] = Backoff(first=MIN_BACKOFF, limit=MAX_BACKOFF, rng=rng)
        self.failures: dict[str, str] = {}
        """seed -> why it has no address at present, for people"""

    async def run(self, propose: ProposeAddresses) -> None:
        await asyncio.gather(*(self._poll_seed(entry, propose) for entry in self._entries))

    async def _poll_seed(self, entry: str, propose: ProposeAddresses) -> None:
        while True:
            for address in await self._resolve_seed_or_warn(entry):
                propose(*self._list_candidates(address))
            await asyncio.sleep(self._backoff.record_failure(entry, 0.0))

    async def _resolve_seed_or_warn(self, entry: str) -> list[str]:
        """Return the addresses of a seed. Logs a failure once, and again when its reason changes."""
        try:
            addresses = await resolve_seed(entry)
        except UnresolvedName as error:
            if self.failures.get(entry) != str(error):
                log.warning("a seed does not resolve", seed=entry, error=str(error))
            self.failures[entry] = str(error)
            return []
        self.failures.pop(entry, None)
        return addresses

    def _list_candidates(self, address: str) -> tuple[str, ...]:
        if not self._exact:
            with contextlib.suppress(BadAddress):
                return shift_port(address, JOIN_OFFSET), address
        return (address,)


class FormerAddresses:
    """Proposes former join addresses of members, until this node has met one.

    `is_needed`: whether this node has still met no member.
    """

    def __init__(self, addresses: Sequence[str], *, rng: random.Random, is_needed: Callable[[], bool]) -> None:
        self._addresses = tuple(addresses)
        self._rng = rng
        self._is_needed = is_needed

    async def run(self, propose: ProposeAddresses) -> None:
        while self._addresses and self._is_needed():
            await asyncio.sleep(FORMER_ADDRESS_DELAY)
            if self._is_needed():
                for address in self._rng.sample(self._addresses, min(FORMER_ADDRESSES_PER_ROUND, len(self._addresses))):
                    propose(address)
