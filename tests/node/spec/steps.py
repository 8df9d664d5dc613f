"""Checks tasks in a context that has connections to a warehouse and to a proxy."""

import json
from typing import Any

from collect_node.schema.connections import ConnectionInfo
from node.spec.check import CheckedSpec, SpecChecker
from plugins.catalog.registry import Registry
from tests.node.fake_plugins import make_spec_context

REGISTRY = Registry.from_entry_points()
DWH = ConnectionInfo(name="dwh", tenant="default", url="postgresql://me@db/dwh", plugin="sql", allow_sql=True)
LOAD = {"name": "load", "source": {"plugin": "bench"}, "sink": {"connection": "dwh", "table": "t"}}


def check_task(task: dict[str, Any], **context: Any) -> CheckedSpec:
    proxy = ConnectionInfo(name="office", url="socks5://127.0.0.1:9", plugin="http", proxy=True)
    connections = {"dwh@default": DWH, "office@default": proxy}
    checker = SpecChecker(REGISTRY, make_spec_context(connections=connections, **context))
    return checker.check_line(json.dumps(task).encode())
