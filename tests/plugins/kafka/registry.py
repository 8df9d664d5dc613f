"""An imitation of Confluent's schema registry and of its Avro converter, written from their documentation."""

import base64
import contextlib
import http.server
import io
import json
import threading
from collections.abc import Iterator
from typing import Any

import fastavro

_AVRO_TYPES = {"int8": "int", "int16": "int", "int32": "int", "int64": "long"}
_LOGIN = "Basic " + base64.b64encode(b"reader:secret").decode()


class ImitatedRegistry:
    """`documents`: a path -> its response. Below `/locked`, it asks for the user reader with the password secret."""

    def __init__(self) -> None:
        self.url = ""
        self.documents: dict[str, dict[str, Any]] = {}

    def register(self, schema: Any, **more: Any) -> bytes:
        """Return the first bytes of the messages with this schema."""
        document = {"schema": json.dumps(schema), **more}
        known = [*self.documents.values()]
        number = known.index(document) if document in known else len(known)
        self.documents[f"/schemas/ids/{number}"] = document
        return b"\0" + number.to_bytes(4)

    def encode_record(self, schema: Any, record: Any) -> bytes:
        return self.register(schema) + encode_avro(schema, record)

    def convert_message(self, text: str | None) -> bytes | None:
        """Turn a key or a value of JsonConverter into that of the Avro converter."""
        if text is None:
            return None
        document = json.loads(text)
        schema = document["schema"]
        return self.encode_record(_convert_schema(schema, set()), _convert_value(schema, document["payload"]))


def encode_avro(schema: Any, record: Any) -> bytes:
    stream = io.BytesIO()
    fastavro.schemaless_writer(stream, schema, record)
    return stream.getvalue()


def _convert_schema(schema: dict[str, Any], defined: set[str]) -> Any:
    kind = schema["type"]
    result: Any = {"type": _AVRO_TYPES.get(kind, kind)}
    result |= {f"connect.{part}": schema[part] for part in ("name", "parameters") if part in schema}
    if kind in ("int8", "int16"):
        result["connect.type"] = kind
    elif kind == "array":
        result["items"] = _convert_schema(schema["items"], defined)
    elif kind == "struct" and schema["name"] in defined:
        result = schema["name"]
    elif kind == "struct":
        defined.add(schema["name"])
        namespace, _, name = schema["name"].rpartition(".")
        fields = [{"name": part["field"], "type": _convert_schema(part, defined)} for part in schema["fields"]]
        result |= {"type": "record", "name": name, "namespace": namespace, "fields": fields}
    elif schema.get("name", "").endswith(".Decimal"):
        parameters = schema["parameters"]
        precision = int(parameters.get("connect.decimal.precision", 64))
        result |= {"logicalType": "decimal", "scale": int(parameters["scale"]), "precision": precision}
    elif len(result) == 1:
        result = result["type"]
    return ["null", result] if schema["optional"] else result


def _convert_value(schema: dict[str, Any], value: Any) -> Any:
    match schema["type"]:
        case _ if value is None:
            return None
        case "struct":
            return {part["field"]: _convert_value(part, value[part["field"]]) for part in schema["fields"]}
        case "array":
            return [_convert_value(schema["items"], item) for item in value]
        case "bytes":
            return base64.b64decode(value)
        case "float" | "double":
            return float(value)
    return value


@contextlib.contextmanager
def run_registry() -> Iterator[ImitatedRegistry]:
    registry = ImitatedRegistry()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status = 200
            document = registry.documents.get(self.path.removeprefix("/locked"))
            if self.path.startswith("/locked") and self.headers["Authorization"] != _LOGIN:
                status, document = 401, {"error_code": 401, "message": "Unauthorized"}
            elif document is None:
                status = 404
                document = {"error_code": 40403 if "/schemas/ids/" in self.path[:20] else 404, "message": "not found"}
            body = json.dumps(document).encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/vnd.schemaregistry.v1+json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        registry.url = f"http://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield registry
        finally:
            server.shutdown()
            thread.join()
