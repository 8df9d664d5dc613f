"""Finds the other nodes of a mesh on the local network by mDNS, without configuration.

A node advertises `_collect-node._tcp.local.` with its mesh id (a public hash of the cluster key, never the key),
region and join address. It proposes the join addresses that others advertise with the same mesh id. Its name
is its id and a checksum of its addresses, so that a node and its clone see each other.

Anyone on the network can advertise anything, even ten thousand names. So a proposal is worth nothing without the
key, and everything is bounded: the length of texts, 64 lookups at a time, 1024 waiting names, 256 results. If a
list is full, a new name replaces a random one. A flood can therefore delay a real name but never shut it out. Names
of nodes on the roster are looked up at once.
"""

import asyncio
import contextlib
import itertools
import logging
import random
import socket
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from zeroconf import Error as ZeroconfError
from zeroconf import InterfaceChoice, IPVersion, NonUniqueNameException, ServiceInfo, ServiceStateChange, Zeroconf
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from collect_node._plugin.hosts import is_loopback
from gossip.identity import NodeId
from node.base.address import LOOPBACK, BadAddress, list_local_addresses, split_address
from node.base.logs import get_logger
from node.mesh.membership.seeds import ProposeAddresses
from plugins.shared.concurrency import cancel_and_wait, wait_for_event

SERVICE = "_collect-node._tcp.local."
MAX_CANDIDATES = 256
MAX_WAITING = 1024
MAX_LOOKUPS = 64
MAX_TEXT = 255
ALTERNATE_KEYS = tuple(f"join{number}" for number in range(2, 10))  # of the TXT record
LOOKUP_TIMEOUT_MS = 1_000  # milliseconds to wait for the details of a name
PROPOSE_INTERVAL = 5.0  # seconds between proposals of known addresses: a first attempt may have come too early
PROPOSALS_PER_ANNOUNCEMENT = 12  # browsers rarely ask again, so they would miss a node after a partition

log = get_logger(__name__)


def _strip_traceback(record: logging.LogRecord) -> bool:
    """Keep zeroconf's log to one line. A vanished interface or a malformed packet is not a failure of this node."""
    record.exc_info = None
    return True


logging.getLogger("zeroconf").addFilter(_strip_traceback)


@dataclass(frozen=True, slots=True)
class MdnsAdvert:
    """What one node advertises. None of it is proven. `alternates`: its join socket on other interfaces."""

    mesh: str
    region: str
    join: str
    alternates: tuple[str, ...] = ()


IsKnownNode = Callable[[NodeId], bool]
"""Whether the roster has this node id. A name that claims such an id is only looked up sooner."""


class MdnsBrowser:
    """Looks up advertised names. `adverts`: service name -> what it advertises. `own`: the name of this node."""

    def __init__(
        self,
        zeroconf: AsyncZeroconf,
        service: str,
        on_found: Callable[[MdnsAdvert], None],
        *,
        own: str = "",
        known: IsKnownNode = lambda _: False,
        rng: random.Random | None = None,
    ) -> None:
        self._service = service
        self._on_found = on_found
        self._own = own
        self._known = known
        self._rng = rng or random.Random()
        self._tasks: set[asyncio.Task[None]] = set()
        self._waiting: list[str] = []
        self._zeroconf = zeroconf.zeroconf
        self.adverts: dict[str, MdnsAdvert] = {}
        self._browser = AsyncServiceBrowser(zeroconf.zeroconf, service, handlers=[self._on_service_change])

    async def close(self) -> None:
        await self._browser.async_cancel()
        self._waiting.clear()
        await cancel_and_wait(*self._tasks)

    def _on_service_change(
        self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange
    ) -> None:
        """Track a name. zeroconf calls this on the loop, with keyword arguments."""
        del service_type, zeroconf
        if state_change is ServiceStateChange.Removed:
            self.adverts.pop(name, None)
        elif name == self._own:
            return
        elif len(self._tasks) < MAX_LOOKUPS or self._known(_parse_node_id(name)):
            self._start_lookup(name)
        elif len(self._waiting) < MAX_WAITING:
            self._waiting.append(name)
        else:
            self._waiting[self._rng.randrange(MAX_WAITING)] = name

    def _start_lookup(self, name: str) -> None:
        task = asyncio.ensure_future(self._look_up_advert(name))
        self._tasks.add(task)
        task.add_done_callback(self._on_lookup_done)

    def _on_lookup_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if self._waiting and len(self._tasks) < MAX_LOOKUPS and not task.cancelled():
            position = self._rng.randrange(len(self._waiting))
            self._waiting[position], self._waiting[-1] = self._waiting[-1], self._waiting[position]
            self._start_lookup(self._waiting.pop())

    async def _look_up_advert(self, name: str) -> None:
        with contextlib.suppress(ZeroconfError, BadAddress, UnicodeDecodeError, OSError):
            info = AsyncServiceInfo(self._service, name)
            if await info.async_request(self._zeroconf, LOOKUP_TIMEOUT_MS):
                advert = parse_advert(info.properties)
                if name not in self.adverts and len(self.adverts) >= MAX_CANDIDATES:
                    del self.adverts[self._rng.choice(list(self.adverts))]
                self.adverts[name] = advert
                self._on_found(advert)


def _parse_node_id(name: str) -> NodeId:
    return NodeId(name.partition(".")[0].partition("_")[0])


def parse_advert(properties: dict[bytes, bytes | None]) -> MdnsAdvert:
    """Parse the TXT record of a node. Raises BadAddress, UnicodeDecodeError."""
    mesh, region, address = ((properties.get(key) or b"")[:MAX_TEXT].decode() for key in (b"mesh", b"region", b"join"))
    alternates = tuple(text.decode() for key in ALTERNATE_KEYS if (text := properties.get(key.encode())))
    for candidate in (address, *alternates):
        if not split_address(candidate)[1]:
            raise BadAddress(f"{candidate!r} has no port")
    return MdnsAdvert(mesh, region, address, alternates)


class MdnsDiscovery:
    """Advertises this node and proposes others of its mesh. Without multicast it logs a warning and ends."""

    def __init__(
        self,
        node: NodeId,
        me: MdnsAdvert,
        *,
        service: str = SERVICE,
        known: IsKnownNode = lambda _: False,
        list_alternates: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        self._list_alternates = list_alternates
        self._me = me
        self._service = service
        self._known = known
        checksum = zlib.crc32(" ".join([me.join, *list_alternates()]).encode())
        self._name = f"{node}_{checksum:08x}.{service}"
        self.adverts: dict[str, MdnsAdvert] = {}

    async def run(self, propose: ProposeAddresses) -> None:
        while (zeroconf := open_zeroconf(split_address(self._me.join)[0])) is not None:
            try:
                await self._advertise_and_browse(zeroconf, propose)
            except (OSError, ZeroconfError) as error:
                log.warning("mDNS stopped; use --seed to find other nodes", error=str(error))
                return
            finally:
                await zeroconf.async_close()

    async def _advertise_and_browse(self, zeroconf: AsyncZeroconf, propose: ProposeAddresses) -> None:
        """Return when this host's addresses change, because zeroconf uses only those that it was opened with."""
        interfaces = list_local_addresses(socket.AF_INET)
        own = {self._me.join, *self._list_alternates()}  # other hosts may have them too, behind NAT or on a bridge

        def propose_if_peer(advert: MdnsAdvert) -> None:
            addresses = [address for address in (advert.join, *advert.alternates) if address not in own]
            if advert.mesh == self._me.mesh and addresses:
                propose(*addresses)

        browser = MdnsBrowser(zeroconf, self._service, propose_if_peer, own=self._name, known=self._known)
        self.adverts = browser.adverts
        try:
            info = await self._register_service(zeroconf)
            rounds = itertools.count(1)
            while list_local_addresses(socket.AF_INET) == interfaces:
                if next(rounds) % PROPOSALS_PER_ANNOUNCEMENT == 0:
                    await zeroconf.async_update_service(info)
                await asyncio.sleep(PROPOSE_INTERVAL)
                for advert in random.sample(list(browser.adverts.values()), len(browser.adverts)):
                    propose_if_peer(advert)
        finally:
            await browser.close()

    async def _register_service(self, zeroconf: AsyncZeroconf) -> ServiceInfo:
        host, port = split_address(self._me.join)
        alternates = dict(zip(ALTERNATE_KEYS, self._list_alternates(), strict=False))
        info = ServiceInfo(
            self._service,
            self._name,
            port=port,
            properties={"mesh": self._me.mesh, "region": self._me.region, "join": self._me.join, **alternates},
            server=f"{self._name.partition('.')[0]}.local.",
            addresses=_pack_address(host),
        )
        try:
            await zeroconf.async_register_service(info, strict=False)
        except NonUniqueNameException:
            log.warning("another process advertises the name of this node", name=self._name)
        return info


def _pack_address(host: str) -> list[bytes]:
    """Return the address as in a DNS record. Empty for a host name, which only the TXT record carries."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError):
            return [socket.inet_pton(family, host)]
    return []


def open_zeroconf(host: str | None = None) -> AsyncZeroconf | None:
    """Open multicast on every interface that has it. Logs a warning and returns None if there is none.

    `host`: the host of the node to advertise. A node on loopback is not advertised on the local network.
    """
    interfaces = [LOOPBACK] if host is not None and is_loopback(host) else InterfaceChoice.All
    try:
        return AsyncZeroconf(interfaces=interfaces, ip_version=IPVersion.V4Only)
    except OSError as error:
        log.warning("mDNS is not available here; use --seed or --join", error=str(error))
        return None


async def discover_nodes(seconds: float, service: str = SERVICE) -> list[MdnsAdvert]:
    """Wait up to `seconds` for a node of any mesh. Returns the distinct adverts; none without multicast."""
    if (zeroconf := open_zeroconf()) is None:
        return []
    met = asyncio.Event()
    browser = MdnsBrowser(zeroconf, service, lambda _: met.set())
    try:
        await wait_for_event(met, seconds)
        return list(dict.fromkeys(browser.adverts.values()))
    finally:
        await browser.close()
        await zeroconf.async_close()
