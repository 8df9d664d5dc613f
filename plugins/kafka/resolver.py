"""Applies the network rules to each broker that a client connects to.

A broker names the other brokers of its cluster, and librdkafka connects to them from its own threads. It has a callback
that replaces the look-up of their addresses, but the Python driver does not expose it. So it is set through ctypes, in
a client that knows no broker yet. If that fails, the client connects to nothing.
"""

import ctypes
import functools
import socket
import weakref
from collections.abc import Sequence
from typing import Any, Protocol

_RESOLVE_CALLBACK = ctypes.CFUNCTYPE(
    ctypes.c_int, ctypes.c_char_p, ctypes.c_char_p, ctypes.c_void_p, ctypes.POINTER(ctypes.c_void_p), ctypes.c_void_p
)
"""`resolve_cb` of librdkafka: host, port, hints, result and an opaque pointer. It returns what `getaddrinfo` does."""


class Resolver(Protocol):
    def find_address(self, host: str, port: int) -> str:
        """Return the IP address to connect to, or "" to refuse. The driver's threads call it."""


_resolvers = weakref.WeakValueDictionary[int | None, Resolver]()
"""By the address of the client, which the driver passes as the opaque pointer."""


@functools.cache
def _load_library() -> ctypes.CDLL:
    """Load the driver's extension, through which the functions of librdkafka and of the C library are found."""
    from confluent_kafka import cimpl

    library = ctypes.CDLL(cimpl.__file__)
    library.rd_kafka_conf.argtypes = [ctypes.c_void_p]
    library.rd_kafka_conf.restype = ctypes.c_void_p
    library.rd_kafka_conf_set_resolve_cb.argtypes = [ctypes.c_void_p, _RESOLVE_CALLBACK]
    library.rd_kafka_brokers_add.argtypes = [ctypes.c_void_p, ctypes.c_char_p]
    library.getaddrinfo.argtypes = [ctypes.c_char_p, ctypes.c_char_p, ctypes.c_void_p, ctypes.c_void_p]
    library.freeaddrinfo.argtypes = [ctypes.c_void_p]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(_resolve_broker))  # a client may outlive this module at exit
    return library


@_RESOLVE_CALLBACK  # type: ignore[untyped-decorator]  # ctypes has no types for it
def _resolve_broker(host: bytes | None, port: bytes | None, hints: int | None, result: Any, client: int | None) -> int:
    if host is None and hints is None:  # the request to free an earlier result
        _load_library().freeaddrinfo(result[0])
        return 0
    try:
        address = _resolvers[client].find_address((host or b"").decode(), int(port or 0))
    except Exception:  # noqa: BLE001 -- ctypes would print it, and return an undefined value
        address = ""
    return int(_load_library().getaddrinfo(address.encode(), port, hints, result)) if address else socket.EAI_NONAME


def attach_brokers(client: object, brokers: Sequence[str], resolver: Resolver) -> None:
    """Make a new client use the resolver for as long as that exists. Then give it its brokers, each as `host:port`."""
    library = _load_library()
    _resolvers[id(client)] = resolver
    handle = ctypes.c_void_p.from_address(id(client) + object.__basicsize__)  # the first field of all its clients
    library.rd_kafka_conf_set_resolve_cb(library.rd_kafka_conf(handle), _resolve_broker)
    library.rd_kafka_brokers_add(handle, ",".join(brokers).encode())
