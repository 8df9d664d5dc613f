"""Reads Avro messages in Confluent's wire format: a zero byte, the id of a schema in four bytes, and the record."""

import io
import json
from typing import Annotated, Any, NamedTuple
from urllib.parse import quote

from cachetools import FIFOCache
from yarl import URL

from collect_node._plugin.options import InvalidOption, about, check_url, require_package
from collect_node.plugin import Permanent, PluginContext, Record, Schema
from plugins.http.answer import classify_response
from plugins.http.client import HttpClient
from plugins.http.request import HttpRequest
from plugins.http.sign_in import Auth, Credentials
from plugins.kafka.options import KafkaOptions
from plugins.shared.records.avro import AvroSchema

MAGIC = b"\0"
HEADER_BYTES = 5
MAX_SCHEMAS = 1000
"""Schemas that one source remembers, and that one schema may refer to."""
NO_REGISTRY = "it looks like Avro; set registry_url in the source to the address of its schema registry"


class RegistryOptions(KafkaOptions, kw_only=True):
    """The options of the sources that read Avro."""

    registry_url: Annotated[
        str, about("The schema registry, for messages in Avro.", "https://registry.example.org:8081")
    ] = ""
    registry_auth: Annotated[
        Auth | None,
        about("How to sign in there.", {"type": "basic", "user": "reader", "password": {"secret": "REGISTRY"}}),
    ] = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.registry_url:
            if check_url("registry_url", self.registry_url, ("http", "https"), "https://host:8081").username:
                raise InvalidOption("registry_url", "contains a user", remedy="put it into registry_auth")
            require_package("registry_url", "fastavro", "avro")
        elif self.registry_auth:
            raise InvalidOption("registry_auth", "has no effect without registry_url", remedy="remove it")


class UnreadableMessage(ValueError):
    """One message cannot be decoded. It becomes a dead letter."""


class RegisteredSchema(NamedTuple):
    """An Avro schema from the registry.

    `definition`: its JSON, with the schemas that it refers to. `schema`: the columns of its records.
    """

    definition: Any
    reader: AvroSchema
    schema: Schema


def is_avro(message: bytes) -> bool:
    """Check whether a key or a value is in Confluent's wire format. No JSON text begins with a zero byte."""
    return message.startswith(MAGIC) and len(message) >= HEADER_BYTES


def read_avro_record(reader: AvroSchema, message: bytes) -> Record:
    """Decode a message in Confluent's wire format. Raises UnreadableMessage."""
    stream = io.BytesIO(message)
    stream.seek(HEADER_BYTES)
    try:
        record = reader.read_record(stream)
    except Exception as error:  # noqa: BLE001 -- fastavro raises whatever the damaged bytes lead to
        raise UnreadableMessage(f"it does not fit its Avro schema: {str(error)[:200] or 'it is truncated'}") from None
    if stream.tell() != len(message):
        raise UnreadableMessage("it does not fit its Avro schema: it has more bytes than its record")
    return record


class SchemaRegistry:
    """Fetches each schema once. A schema never changes under its id."""

    def __init__(self, context: PluginContext) -> None:
        options: RegistryOptions = context.options
        self.url = options.registry_url.rstrip("/")
        self._client = HttpClient(context, options.registry_auth)
        self._schemas = FIFOCache[bytes, RegisteredSchema | str](MAX_SCHEMAS)
        """The header of a message -> its schema, or why there is none."""

    async def find_schema(self, message: bytes) -> RegisteredSchema:
        """Return the schema of a message. Raises UnreadableMessage if it has none, or the error of a request."""
        if not self.url:
            raise UnreadableMessage(NO_REGISTRY)
        header = message[:HEADER_BYTES]
        try:
            schema = self._schemas[header]
        except KeyError:
            schema = None
        if schema is None:
            schema = self._schemas[header] = await self._fetch_schema(int.from_bytes(header))
        if isinstance(schema, str):
            raise UnreadableMessage(schema)
        return schema

    async def _fetch_schema(self, number: int) -> RegisteredSchema | str:
        from fastavro.schema import SchemaParseException

        if (document := await self._fetch_document(f"schemas/ids/{number}")) is None:
            return f"the schema registry {self.url} has no schema with the id {number}"
        if (kind := document.get("schemaType", "AVRO")) != "AVRO":
            raise Permanent(f"the schema {number} is of the type {kind}, but only AVRO can be read", code="format")
        try:
            definition = _inline_references(json.loads(document["schema"]), await self._fetch_references(document), "")
            reader = AvroSchema(definition)
        except (LookupError, TypeError, ValueError, RecursionError, SchemaParseException) as error:
            raise Permanent(f"the schema {number} of {self.url} is invalid: {error!s:.200}", code="format") from None
        return RegisteredSchema(definition, reader, Schema(tuple(reader.fields)))

    async def _fetch_references(self, document: dict[str, Any]) -> dict[str, Any]:
        """Map the name of each type that a schema refers to, directly or not, to its definition."""
        definitions: dict[str, Any] = {}
        references = list(document.get("references", ()))
        for reference in references:
            if reference["name"] in definitions:
                continue
            path = f"subjects/{quote(reference['subject'], safe='')}/versions/{int(reference['version'])}"
            other = await self._fetch_document(path) if len(definitions) < MAX_SCHEMAS else None
            if other is None:
                raise ValueError(f"it refers to {reference['name']}, which cannot be fetched")
            definitions[reference["name"]] = json.loads(other["schema"])
            references += other.get("references", ())
        return definitions

    async def _fetch_document(self, path: str) -> dict[str, Any] | None:
        """Return None if the registry itself says that there is none, and not just any web server."""

        def build_request(credentials: Credentials | None) -> HttpRequest:
            headers = {
                "Accept": "application/vnd.schemaregistry.v1+json",
                **(credentials.headers if credentials else {}),
            }
            return HttpRequest(
                method="GET", url=URL(f"{self.url}/{path}", encoded=True), headers=headers, format="json"
            )

        response = await self._client.send_request(build_request)
        document = response.document if isinstance(response.document, dict) else {}
        if response.status == 404 and document.get("error_code") in (40401, 40402, 40403):
            return None
        try:
            classify_response(response, (), self._client.context.clock())
        except Permanent:
            if response.status in (401, 403):
                raise Permanent(f"{response.summary}; check registry_auth", code="permission") from None
            raise
        if not isinstance(document.get("schema"), str):
            raise Permanent(f"{response.summary}: the response has no schema; check registry_url", code="format")
        return document


def qualify_type_name(name: str, namespace: str) -> str:
    """Return the full name of an Avro type."""
    return name if "." in name or not namespace else f"{namespace}.{name}"


def _inline_references(schema: Any, definitions: dict[str, Any], namespace: str) -> Any:
    """Replace the first use of each name by its definition, which is removed from `definitions`."""
    if isinstance(schema, list):
        return [_inline_references(part, definitions, namespace) for part in schema]
    if isinstance(schema, str):
        name = qualify_type_name(schema, namespace)
        return _inline_references(definitions.pop(name), definitions, "") if name in definitions else schema
    if "fields" in schema:
        namespace = qualify_type_name(schema["name"], schema.get("namespace", namespace)).rpartition(".")[0]
    parts = [part for part in ("type", "fields", "items", "values") if part in schema]
    return schema | {part: _inline_references(schema[part], definitions, namespace) for part in parts}
