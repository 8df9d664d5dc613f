"""Separates the plain values of an API request from the rest of its source.

A plain value is a path, a query, or a value in `params` or `body` without a placeholder, a secret or a mask. No check
of a task depends on such values. So tasks that differ only in them are checked once, by the node that takes their
submit and by the worker that runs them.
"""

import re

import msgspec

from collect_node.schema.spec import PluginTable
from node.spec.credentials import list_url_credentials
from node.spec.problems import MASK

_PLAIN_URL = re.compile(r"(https?://[\w.:\[\]-]+/|/?)([\w~-][\w~./,@-]*(?:\?[\w~./,@:=&+-]*)?)", re.ASCII)
"""The start of a URL, and a path and query without placeholders and escapes."""
_PLAIN_TYPES = (int, float, bool)


class PlainRequest(msgspec.Struct, frozen=True):
    """The API request of a task, split into its plain values and everything else.

    Attributes:
        key: The source without the plain values, as JSON.
        path: The plain path and query at the end of its URL; "" if it has none.
        values: The plain values in the options `params` and `body`, by option.

    """

    key: bytes
    path: str
    values: dict[str, PluginTable]


def split_request(source: PluginTable) -> PlainRequest | None:
    """Split the options of a source, as submitted or as stored. Returns None unless it has a URL."""
    url = source.get("url")
    if type(url) is not str:
        return None

    # A stored task has the address of its connection in front of its path.
    below = str(source.get("connection_url", "")).partition("#")[0]
    path = ""
    match = _PLAIN_URL.fullmatch(url.removeprefix(below))
    if match and ".." not in url and not ("?" in url and list_url_credentials(url)):
        # The path of an absolute URL decides whether it lies below the connection.
        is_relative = match[1] in ("", "/")
        if is_relative or "connection" not in source:
            path = match[2]

    common = source | {"url": [url.removesuffix(path), bool(path)]}
    values = {}
    for option in ("params", "body"):
        if type(table := source.get(option)) is dict and "secret" not in table:
            values[option] = {name: value for name, value in table.items() if _is_plain_value(value)}
            common[option] = table | dict.fromkeys(values[option], "")
    return PlainRequest(msgspec.json.encode(common), path, values)


def _is_plain_value(value: object) -> bool:
    return type(value) in _PLAIN_TYPES or (type(value) is str and "{" not in value and MASK not in value)
