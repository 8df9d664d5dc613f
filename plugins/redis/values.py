"""What Redis stores, as JSON values. Redis stores bytes: they are text if they are UTF-8, otherwise Base64 text."""

import base64
from typing import Any

from collect_node.plugin import Record
from collect_node.plugin.exact_json import to_json


def text(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return base64.b64encode(value).decode()


def texts(fields: dict[bytes, bytes]) -> dict[str, Any]:
    return {text(name): text(value) for name, value in fields.items()}


def packed(record: Record) -> dict[str, str | bytes]:
    """The fields of a record as Redis stores them. Fields that are null are left out. Lists and objects become JSON."""
    return {
        name: value if isinstance(value, str) else to_json(value)
        for name, value in record.items()
        if value is not None
    }
