"""Keeps what the small tasks of a tenant have in common, so that a process works it out once.

Each part is derived from one input alone: a version of a connection, the name of a mask key, or the sections of a task
that name fields. Each job presents that input as it is now, so no part is ever out of date. No part holds a decision:
each job checks its own rights, the hosts of its secrets and its own URL, and gets options of its own, which its plugins
may change.

Invariant: tenants share no part, and a job changes none.
"""

import secrets
import uuid
from collections.abc import Callable, Hashable
from typing import TypeVar

import msgspec
from cachetools import LRUCache

from collect_node.schema.spec import TaskSpec
from node.execution.host.binding import TaskNames
from node.spec import connections
from plugins.catalog.registry import PluginRegistry

T = TypeVar("T")

MAX_PARTS = 128
"""The number of connections, of salts and of `TaskNames` that one process caches."""


class PreparedConnection:
    """One version of a connection, as the options of a plugin need it.

    Attributes:
        options: Its options, with `{secret = NAME}` in the place of each credential.
        credentials: The value for each such NAME.
        secrets: All forms of these values, each with the hosts of the connection.

    """

    def __init__(self, connection: connections.Connection) -> None:
        self.connection = connection
        self.credentials: dict[str, str] = {}
        self.options = connections.build_options(connection, self._name_credential)

        hosts = tuple(host for host, _ in connections.list_endpoints(connection.spec))
        self.secrets = {
            form: hosts for value in self.credentials.values() for form in connections.iter_credential_forms(value)
        }

    def _name_credential(self, value: str) -> str:
        name = uuid.uuid4().hex  # no task can guess this name
        self.credentials[name] = value
        return name


def _ensure_part(parts: LRUCache[Hashable, T], key: Hashable, build: Callable[[], T]) -> T:
    try:
        return parts[key]
    except KeyError:
        pass
    part = parts[key] = build()
    return part


class PreparedParts:
    """Caches the prepared connections, salts and field names that the jobs of one process have used most recently."""

    def __init__(self) -> None:
        self._connections = LRUCache[Hashable, PreparedConnection](MAX_PARTS)
        self._names = LRUCache[Hashable, TaskNames](MAX_PARTS)
        self._salts = LRUCache[Hashable, str](MAX_PARTS)

    def ensure_connection(self, tenant: str, connection: connections.Connection) -> PreparedConnection:
        key = tenant, msgspec.json.encode(connection)
        return _ensure_part(self._connections, key, lambda: PreparedConnection(connection))

    def ensure_salt(self, tenant: str, secret: str) -> str:
        """Return the random salt with which the mask key in this secret is hashed to notice a change; see `mask_keys`.

        It is cached by the name of the secret, and does not depend on its value.
        """
        return _ensure_part(self._salts, (tenant, secret), lambda: secrets.token_hex(8))

    def ensure_names(self, tenant: str, spec: TaskSpec, registry: PluginRegistry) -> TaskNames:
        """Return the task's `TaskNames`, cached. Raises CollectError if a transform is unknown or invalid."""
        source = registry.get_source(spec.source["plugin"])
        # The sections are compared as text, because Python treats 1, 1.0 and true as equal.
        key = tenant, source, msgspec.json.encode((spec.transform, spec.streams, spec.sink))
        return _ensure_part(self._names, key, lambda: TaskNames(spec, registry))
