"""The names and the special values of Debezium's format."""

import base64
import hashlib
import uuid
from typing import Any

from collect_node._data.exact_json import to_json

DECIMAL = "org.apache.kafka.connect.data.Decimal"
VARIABLE_DECIMAL = "io.debezium.data.VariableScaleDecimal"
POINT = "io.debezium.data.geometry.Point"
BITS = "io.debezium.data.Bits"
UNLIMITED_BITS = 2**31 - 1
"""The length of a bit string that has no limit."""

UNAVAILABLE = "__debezium_unavailable_value"
"""Stands for a large value that an update has not changed, and that the log therefore omits."""
OLD_KEY_HEADER = "__debezium.oldkey"
NEW_KEY_HEADER = "__debezium.newkey"
EXACT_HEADER = "collect.exact"
"""Our own header: `{"before": {...}, "after": {...}}` with the values that Debezium's spelling cannot hold.

`_unchanged` there names the omitted values whose type has no placeholder."""
OWN_VERSION = "collect-node"
"""Our `source.version`."""

INFINITE_DAYS = {"infinity": 2_146_033_979, "-infinity": -2_147_472_691}
INFINITE_MILLISECONDS = {"infinity": 9_223_372_036_825_200_000, "-infinity": -9_223_372_036_832_400_000}
INFINITE_INSTANTS = {"infinity": 2**63 - 1, "-infinity": -(2**63)}
"""The numbers that stand for infinite dates and timestamps. Older versions use those of milliseconds for all units."""


def list_placeholders(schema: dict[str, Any], text: str) -> list[Any]:
    """List the stored values with which Debezium marks an omitted value of a column. `text`: its placeholder."""
    raw = text.encode()
    match schema["type"]:
        case "string":
            is_json = schema.get("name") == "io.debezium.data.Json"
            return [text, to_json({text: text}).decode()] if is_json else [text]
        case "bytes" if schema.get("name") != DECIMAL:
            return [raw, base64.b64encode(raw).decode()]
        case "map":
            return [{text: text}]
        case "array" if schema["items"]["type"] in ("int32", "int64") and "name" not in schema["items"]:
            return [list(raw)]
        case "array" if schema["items"].get("name") == "io.debezium.data.Uuid":
            return [[str(uuid.UUID(bytes=hashlib.md5(raw, usedforsecurity=False).digest(), version=3))]]
        case "array" if schema["items"]["type"] in ("string", "bytes"):
            return [[item] for item in list_placeholders(schema["items"], text)]
    return []
