"""Resolves the host names that nodes advertise, without ever waiting for a name server.

libzmq must get numeric addresses only. It resolves a name at each reconnect, in the one thread that moves all messages,
so a silent name server would cut this node off from every member (libzmq issues 2961 and 3243).
"""

import ipaddress
import math
import re
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from cachetools import FIFOCache

from node.base.logs import get_logger

REFRESH_INTERVAL = 5.0
"""Seconds after which a name that is in use is resolved again, since its host may have got another address."""
RETRY_INTERVAL = 1.0
"""The same for a name that has never had an address. The record of a new container appears a moment after it."""
MAX_NAMES = 10_000

_NAME = re.compile(r"\w[\w.-]*", re.ASCII)

log = get_logger(__name__)


def is_host_name(host: str) -> bool:
    """Whether a host is a name that can be resolved, and neither a numeric address nor invalid."""
    return _NAME.fullmatch(host) is not None and not is_numeric_host(host)


def is_numeric_host(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


@dataclass(slots=True)
class _Entry:
    addresses: tuple[str, ...] = ()
    refresh_at: float = -math.inf
    """Infinite while a lookup runs."""
    has_failed: bool = False
    waiting: list[Callable[[], None]] = field(default_factory=list)


class NameCache:
    """Keeps the last IPv4 addresses of each name, also while the name does not resolve. Any thread may use it."""

    def __init__(self) -> None:
        self._entries = FIFOCache[str, _Entry](MAX_NAMES)
        self._lock = threading.Lock()

    def get_addresses(self, name: str) -> tuple[str, ...]:
        """Return the last addresses of a name, if it has had any. Starts a lookup in the background if one is due."""
        with self._lock:
            entry = self._entries.get(name)
            if entry is None:
                entry = self._entries[name] = _Entry()
            if time.monotonic() >= entry.refresh_at:
                entry.refresh_at = math.inf
                # Not in the loop's pool of threads, which a few silent lookups would fill.
                threading.Thread(target=self._look_up, args=(name, entry), name="resolver", daemon=True).start()
            return entry.addresses

    def call_after_lookup(self, name: str, callback: Callable[[], None]) -> None:
        """Call back, on any thread, when the running lookup of a name has ended. If none runs, call back at once."""
        with self._lock:
            entry = self._entries.get(name)
            if entry is not None and entry.refresh_at == math.inf:
                entry.waiting.append(callback)
                return
        callback()

    def _look_up(self, name: str, entry: _Entry) -> None:
        try:
            answers = socket.getaddrinfo(name, None, socket.AF_INET, socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:  # UnicodeError: the name is not valid in DNS
            if not entry.has_failed:
                log.warning("the name of a node does not resolve", name=name, error=str(error), last=entry.addresses)
            answers = []

        with self._lock:
            entry.has_failed = not answers
            entry.addresses = tuple(str(answer[4][0]) for answer in answers) or entry.addresses
            entry.refresh_at = time.monotonic() + (REFRESH_INTERVAL if entry.addresses else RETRY_INTERVAL)
            callbacks = entry.waiting
            entry.waiting = []
        for callback in callbacks:
            callback()


NODE_NAMES = NameCache()
"""All planes of a process share it, so that a plane can dial a node that only another has needed so far."""
