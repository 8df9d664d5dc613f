"""Builds the lines of a batch of tasks, and the context in which they are checked."""

from typing import Any

import msgspec

from collect_node.schema.connections import ConnectionInfo
from node.spec.model import SpecContext
from plugins.catalog.registry import Registry

REGISTRY = Registry.from_entry_points()
CONNECTIONS = {
    f"{name}@{tenant}": ConnectionInfo(name=name, tenant=tenant, url=url.format(tenant), plugin=plugin, fingerprint="1")
    for tenant in ("default", "acme", "other")
    for name, url, plugin in (
        ("api", "https://{}.example.org/v1/", "http"),
        ("db", "postgresql://me@db.example.org/{}", "sql"),
    )
}
CONTEXT = SpecContext(
    roots={"default": True},
    secrets=frozenset({"known", "bound", "acme.key"}),
    bindings=[("bound", ("example.org",))],
    programs=frozenset({"clean:rows#1"}),
    nodes=frozenset("a"),
    voters=3,
    connections=CONNECTIONS,
)
HTTP = {"plugin": "http", "url": "https://example.org/items/1"}


def make_line(source: Any, rest: Any = (), **more: Any) -> bytes:
    return msgspec.json.encode({"source": source, "sink": {"plugin": "discard"}} | dict(rest) | more)
