"""What /openapi.json calls valid is not refused as invalid."""

import json
import math
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from collect_node.schema.sites import SITE_PATH
from node.api.openapi import build_openapi
from node.spec.units import parse_duration, parse_rate, parse_size
from tests.node.api.conftest import ROUTES
from tests.node.running import RunningNode, wait_until_ready

pytestmark = pytest.mark.costly

DOCUMENT = json.loads(json.dumps(build_openapi(ROUTES, "1")))
AMOUNT_PARSERS = {"duration": parse_duration, "size": parse_size, "rate": parse_rate}
STREAMING_OPERATIONS = {"read_events", "verify"}
OPERATIONS = {
    operation["operationId"]: (method, path, operation)
    for path, operations in DOCUMENT["paths"].items()
    for method, operation in operations.items()
    if operation["operationId"] not in STREAMING_OPERATIONS
}


def build_value_strategy(schema: dict[str, Any]) -> st.SearchStrategy[Any]:
    """Values that the schema allows. Understands what the description uses."""
    if "$ref" in schema:
        return build_value_strategy(DOCUMENT["components"]["schemas"][schema["$ref"].rpartition("/")[2]])
    if schema.get("title") in AMOUNT_PARSERS:
        return _build_amount_strategy(schema)
    if "anyOf" in schema:
        return st.one_of(*map(build_value_strategy, schema["anyOf"]))
    if schema.get("format") == "cidr":
        return st.ip_addresses().map(str)
    if schema.get("format") in ("ipv4", "ipv6"):
        return st.ip_addresses(v=4 if schema["format"] == "ipv4" else 6).map(str)
    if schema.get("format") == "uri" and schema.get("pattern") == "^https://":
        return st.ip_addresses(v=4).map("https://{}".format)
    if schema.get("format") == "date-time":
        return st.datetimes().map(lambda time: f"{time.isoformat()}Z")
    if "enum" in schema:
        return st.sampled_from(schema["enum"])
    kinds = [schema["type"]] if "type" in schema else ["string", "number"]
    return st.one_of(*(_build_type_strategy(kind, schema) for kind in kinds))


def _build_amount_strategy(schema: dict[str, Any]) -> st.SearchStrategy[Any]:
    """A number or text. The bounds of the number also hold for the text, which a pattern cannot express."""
    number, text = schema["anyOf"]
    parse = AMOUNT_PARSERS[schema["title"]]
    low, high = number["minimum"], number.get("maximum", math.inf)
    return build_value_strategy(number) | build_value_strategy(text).filter(lambda value: low <= parse(value) <= high)


def _build_type_strategy(kind: str, schema: dict[str, Any]) -> st.SearchStrategy[Any]:
    low, high = schema.get("minimum"), schema.get("maximum")
    match kind:
        case "null":
            return st.none()
        case "boolean":
            return st.booleans()
        case "integer":
            return st.integers(low, high)
        case "number":
            return st.floats(
                schema.get("exclusiveMinimum", low),
                high,
                exclude_min="exclusiveMinimum" in schema,
                allow_nan=False,
                allow_infinity=False,
            )
        case "string" if "pattern" in schema:
            return st.from_regex(re.compile(schema["pattern"], re.ASCII)).map(lambda text: text.rstrip("\n"))
        case "string":
            return st.text("ab-é.", min_size=schema.get("minLength", 0), max_size=8)
        case "array":
            return st.lists(build_value_strategy(schema["items"]), min_size=schema.get("minItems", 0), max_size=2)
    known = {name: build_value_strategy(inner) for name, inner in schema.get("properties", {}).items()}
    needed = set(schema.get("required", ()))
    return st.fixed_dictionaries(
        {name: known[name] for name in known if name in needed},
        optional={name: known[name] for name in known if name not in needed},
    )


def build_request_strategy(operation: dict[str, Any]) -> st.SearchStrategy[dict[str, Any]]:
    optional: dict[str, Any] = {"query": {}, "header": {}, "path": {}}
    needed: dict[str, Any] = {"query": {}, "header": {}, "path": {}}
    for parameter in operation["parameters"]:
        if parameter["name"] != "cursor":  # comes from an answer
            kind = needed if parameter["required"] else optional
            kind[parameter["in"]][parameter["name"]] = build_value_strategy(parameter["schema"])
    parts = {where: st.fixed_dictionaries(needed[where], optional=optional[where]) for where in optional}
    body = operation.get("requestBody", {}).get("content", {}).get("application/json")
    return st.fixed_dictionaries({**parts, "body": build_value_strategy(body["schema"]) if body else st.none()})


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """A node of its own: requests at random change the tasks, tokens and secrets of a node."""
    with closing(RunningNode(tmp_path_factory.mktemp("alone"))) as new_node:
        new_node.run(wait_until_ready(new_node.app))
        yield new_node


@pytest.fixture
def disposable(tmp_path: Path) -> Iterator[RunningNode]:
    """A node for a request after which it no longer accepts its token."""
    with closing(RunningNode(tmp_path)) as new_node:
        new_node.run(wait_until_ready(new_node.app))
        yield new_node


@pytest.mark.parametrize("name", [name for name, (_, path, _) in OPERATIONS.items() if not path.startswith(SITE_PATH)])
def test_a_request_that_matches_the_openapi_schema_is_accepted(name: str, request: pytest.FixtureRequest) -> None:
    alone: RunningNode = request.getfixturevalue("disposable" if name == "rotate_join_key" else "alone")
    method, path, operation = OPERATIONS[name]
    has_options = re.search("NewTask|TaskFile|Connection", json.dumps(operation.get("requestBody")))

    async def send(request: dict[str, Any]) -> tuple[int, str]:
        target = path.format_map({key: value.strip(".") or "x" for key, value in request["path"].items()})
        query = {key: json.dumps(v) if not isinstance(v, str) else v for key, v in request["query"].items()}
        if path.startswith("/v1/tasks:"):
            query["all"] = "true"  # or one of the filters
        headers = {**alone.headers, **request["header"]}
        async with (
            ClientSession(alone.url) as http,
            http.request(method, target, params=query, headers=headers, json=request["body"]) as response,
        ):
            return response.status, await response.text()

    @settings(max_examples=4, deadline=None, suppress_health_check=list(HealthCheck), phases=[Phase.generate])
    @given(build_request_strategy(operation))
    def check(request: dict[str, Any]) -> None:
        status, text = alone.run(send(request))
        assert status < 500 or status in (503, 507), text
        assert status != 401 or name == "rotate_join_key", text
        may_be_invalid = has_options or "problem:no-node" in text  # no schema has the plugins' rules or the live nodes
        assert status not in ((400,) if may_be_invalid else (400, 422)), text

    check()
