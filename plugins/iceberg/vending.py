"""Fetches the temporary keys that a REST catalog hands out for the folder of one table ("vended credentials").

Only the keys are taken from the answer. The task still names the store, so a catalog cannot lead a node elsewhere.
"""

import math
from typing import Any

import msgspec
from msgspec.structs import replace

from collect_node._plugin.context import AwsKeys, replace_internal
from collect_node.plugin import Permanent, PluginContext
from plugins.files.stores.bucket import S3
from plugins.iceberg.files import normalize_location
from plugins.iceberg.options import name_table
from plugins.iceberg.rest import RestSession
from plugins.shared.credentials.renewal import Issued, Renewable

_STAGED_SCHEMA = {"type": "struct", "fields": [{"id": 1, "name": "id", "type": "long", "required": False}]}


class _StorageCredential(msgspec.Struct):
    prefix: str
    config: dict[str, Any]


class _Metadata(msgspec.Struct):
    location: str


class _LoadedTable(msgspec.Struct, rename="kebab"):
    metadata: _Metadata
    config: dict[str, Any] | None = None
    storage_credentials: list[_StorageCredential] | None = None

    def choose_settings(self, location: str) -> dict[str, Any]:
        """Apply the credential with the longest prefix that matches, as the specification asks."""
        matching = [
            credential
            for credential in self.storage_credentials or ()
            if f"{location}/".startswith(normalize_location(credential.prefix))
        ]
        best = max(matching, key=lambda credential: len(credential.prefix), default=None)
        return (self.config or {}) | (best.config if best else {})


def use_vended_keys(context: PluginContext, *, writes: bool) -> PluginContext:
    """Return the context in which to open the folder of the table. Call it on the event loop."""
    vendor = _KeyVendor(context, writes=writes)
    bucket = replace(context.options.s3 or S3(), access_key="", secret_key="", session_token="")
    keys = Renewable(vendor.label, vendor.issue_keys, clock=context.clock)
    return replace_internal(replace(context, options=replace(context.options, s3=bucket)), aws_keys=keys)


class _KeyVendor:
    def __init__(self, context: PluginContext, *, writes: bool) -> None:
        options = context.options
        self._location = normalize_location(options.path)
        self._table = name_table(options.catalog, self._location)
        self._session = RestSession(context, options.catalog, self._table)
        self._has_endpoint = bool(options.s3 and options.s3.endpoint)
        self._writes = writes
        self.label = self._session.label

    def issue_keys(self) -> tuple[AwsKeys, Issued]:
        """Fetch keys for the table's folder. Raises CollectError, which never quotes a successful answer."""
        try:
            table = msgspec.json.decode(self._fetch_table(), type=_LoadedTable)
            settings = table.choose_settings(self._location)
            expires_at = float(settings.get("s3.session-token-expires-at-ms") or math.inf) / 1000
        except (ValueError, TypeError):
            raise self._build_error("has sent an answer that is not a table", "check catalog.url") from None
        location = normalize_location(table.metadata.location)
        if location != self._location:
            raise self._build_error(
                f"has the table {self._table} in {location}, not in {self._location}",
                "set path to that folder, or name another table in catalog.table",
            )

        names = ("s3.access-key-id", "s3.secret-access-key", "s3.session-token")
        keys = AwsKeys(*(str(settings.get(name) or "") for name in names))
        if not (keys.access_key and keys.secret_key):
            remedy = "turn on credential vending there, or remove catalog.vended_credentials"
            raise self._build_error(f"hands out no S3 keys for the table {self._table}", remedy)

        # Without an endpoint in the task, these keys would be sent to Amazon.
        endpoint = str(settings.get("s3.endpoint") or "")
        if endpoint and ".amazonaws.com" not in endpoint and not self._has_endpoint:
            remedy = "set it as s3.endpoint, or for a command as AWS_ENDPOINT_URL"
            raise self._build_error(f"hands out keys for the store at {endpoint[:200]}", remedy)
        return keys, Issued((keys.secret_key, keys.session_token), expires_at)

    def _fetch_table(self) -> bytes:
        """Return the catalog's answer for the table, with its keys.

        A sink writes files before it creates its table. A staged creation gives keys, and registers nothing.
        """
        session = self._session
        session.fetch_config()
        url = f"{session.table_url}?snapshots=refs"
        response = session.send("GET", url, accepted=404, asks_for_keys=True)
        if response.status != 404:
            return response.body
        if not self._writes:
            raise self._build_error(f"has no table {self._table}", "check catalog.table")

        session.ensure_namespace()
        body = {"name": session.name, "location": self._location, "schema": _STAGED_SCHEMA, "stage-create": True}
        response = session.send("POST", session.tables_url, body, accepted=409, asks_for_keys=True)
        if response.status == 409:  # it has been created meanwhile
            response = session.send("GET", url, asks_for_keys=True)
        return response.body

    def _build_error(self, problem: str, remedy: str) -> Permanent:
        return Permanent(f"{self.label} {problem}; {remedy}", code="catalog")
