"""Talks to an Acme server, and maps our types to its columns."""

import asyncio
import http.client
import json
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlsplit

from msgspec.structs import replace

from collect_acme.system import SYSTEM
from collect_node.plugin import Field, Permanent, PluginContext, Retryable, parse_type, to_json, to_json_value

Statement = tuple[str, Sequence[Any]]
_SUBSTITUTES = {"list": "json", "struct": "json", "map": "json", "uint64": "decimal", "null": "text"}


class Conflict(Exception):
    """Another writer came first. Read again, and repeat the write."""


class AcmeClient:
    """`version`: that of the database at the last request."""

    def __init__(self, context: PluginContext) -> None:
        self._context = context
        self._url = urlsplit(context.options.url)
        self.version = 0

    async def execute(self, statements: Sequence[Statement], version: int | None = None) -> list[list[Any]]:
        """Return the rows of each statement. A write gives the `version` that it has read, and may raise Conflict."""
        host = self._url.hostname or ""
        port = self._url.port or SYSTEM.ports["acme"]
        network = self._context.network
        address = (await network.check_host(host, port))[-1] if network else host
        request = {"password": self._context.options.password, "version": version, "statements": statements}
        try:
            status, answer = await asyncio.to_thread(self._post, address, port, json.dumps(request))
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise Retryable(f"{host}:{port}: {error}; check that Acme runs there", code="unreachable") from None
        if status == 409:
            raise Conflict
        if status != 200:
            raise Permanent(f"Acme has refused: {answer}", code="credentials" if status == 401 else "refused")
        self.version = answer["version"]
        return list(answer["results"])

    def _post(self, address: str, port: int, body: str) -> tuple[int, Any]:
        connection = http.client.HTTPConnection(address, port, timeout=600)
        try:
            connection.request("POST", self._url.path, body)
            response = connection.getresponse()
            return response.status, json.load(response)
        finally:
            connection.close()


def quote_name(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def choose_field(field: Field) -> Field:
    substitute = _SUBSTITUTES.get(field.type.kind)
    return replace(field, type=parse_type(substitute) if substitute else field.type, nullable=True)


def declare_column(field: Field) -> str:
    """Declare a column with the name of our type. The suffix keeps SQLite from turning a decimal into a float."""
    is_number = field.type.kind.startswith(("int", "uint", "float", "bool"))
    return f"{quote_name(field.name)} {quote_name(str(field.type) + ('' if is_number else ' TEXT'))}"


def parse_column(name: str, declaration: str, *, not_null: bool) -> Field:
    word = declaration.lower().removesuffix(" text")
    try:
        column_type = parse_type({"integer": "int64", "int": "int64", "real": "float64"}.get(word, word))
    except ValueError:
        raise Permanent(f"the column {name} has the unknown type {declaration!r}; choose another table") from None
    return Field(name=name, type=column_type, nullable=not not_null)


def encode_value(column: Field, value: Any) -> Any:
    if value is not None and column.type.kind == "json":
        return to_json(value).decode()
    return to_json_value(value)
