"""The request schema in /openapi.json allows the tasks of the examples, and the short forms that a submit accepts."""

import ast
import itertools
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft202012Validator

from collect_node import Client, ProblemError
from node.spec.problems import SpecProblems
from node.spec.toml import parse_toml
from node.spec.units import parse_amounts
from tests.docs.blocks import ALL_PAGES, read_examples
from tests.docs.tasks import TASKS
from tests.node.running import RunningNode, module_node
from tests.tools.reference import ROOT

__all__ = ["module_node"]

pytestmark = pytest.mark.costly

SOURCE = {"plugin": "bench"}
SINK = {"plugin": "discard"}
TASK = {"source": SOURCE, "sink": SINK}
HERE_DOCUMENT = re.compile(r"collect submit -[^\n]*<<'END'\n(.*?)^END$", re.DOTALL | re.MULTILINE)
CURL_TOML = re.compile(r"application/toml\" --data-binary '([^']*)'")
CURL_JSON = re.compile(r"--json '([^']*)'")


@pytest.fixture(scope="module")
def document(node: RunningNode) -> dict[str, Any]:
    with Client([node.url]) as client:
        return client.get_openapi()


@pytest.fixture(scope="module")
def validator(document: dict[str, Any]) -> Any:
    body = document["paths"]["/v1/tasks"]["post"]["requestBody"]["content"]["application/json"]
    return Draft202012Validator(body["schema"] | {"components": document["components"]})


def read_tables(page: Path) -> Iterator[dict[str, Any]]:
    """Yield the TOML documents, request bodies and literal Python dictionaries in the code blocks of a page."""
    for kind, text in read_examples(page):
        language = kind.partition(" ")[0]
        if language == "toml" and kind != "toml part":  # `TASKS` has each part within a whole task
            yield parse_toml(text.encode())
        elif language == "sh":
            yield from (parse_toml(body.encode()) for body in HERE_DOCUMENT.findall(text) + CURL_TOML.findall(text))
            yield from map(json.loads, CURL_JSON.findall(text))
        elif language == "python":
            yield from read_dictionaries(text)


def read_dictionaries(code: str) -> Iterator[dict[str, Any]]:
    for expression in ast.walk(ast.parse(code)):
        if isinstance(expression, ast.Dict):
            try:
                yield ast.literal_eval(expression)
            except ValueError:
                continue  # it has variables


def is_task(table: dict[str, Any]) -> bool:
    return bool(table.keys() & {"source", "sink", "sinks", "steps"})


def list_errors(validator: Any, task: dict[str, Any]) -> list[str]:
    return [f"{error.json_path}: {error.message}" for error in validator.iter_errors(task)]


def test_the_schema_allows_the_task_files_of_the_examples(validator: Any) -> None:
    files = [file for file in ROOT.glob("examples/**/*.toml") if file.name != "pyproject.toml"]
    assert ROOT / "examples/weather.toml" in files
    for file in files:
        assert not list_errors(validator, parse_toml(file.read_bytes())), file


def test_the_schema_allows_the_tasks_of_the_documentation(validator: Any) -> None:
    tasks = [(page.name, table) for page in ALL_PAGES for table in read_tables(page) if is_task(table)]
    tasks += [(name, parse_toml(text.encode())) for name, text in TASKS.items() if name.startswith("part-")]
    assert {name for name, _ in tasks} >= {"task-file.md", "curl.md", "client.md", "many-urls.md"}
    errors = [(name, error) for name, task in tasks for error in list_errors(validator, task)]
    assert not errors


def test_the_schema_allows_the_example_of_each_key(document: dict[str, Any], validator: Any) -> None:
    """The tables of task-file.md show these examples."""
    for name, schema in document["components"]["schemas"].items():
        for key, field in schema.get("properties", {}).items():
            for example in field.get("examples", ()):
                assert validator.evolve(schema=field).is_valid(example), (name, key, example)


@pytest.mark.parametrize(
    ("task", "is_valid"),
    [
        (TASK, True),
        ({"source": SOURCE, "sink": [SINK]}, True),
        ({"name": "split", "source": SOURCE, "sinks": {"a": SINK, "b": [SINK]}}, True),
        (TASK | {"limits": {"timeout": "0.5h", "rate": "0.5/s", "batch_bytes": "4mib"}}, True),
        (TASK | {"retry": {"delay": "1m 30s", "max_delay": 600}}, True),
        ({}, False),
        ({"source": SOURCE}, False),
        ({"sink": SINK}, False),
        (TASK | {"sink": "out"}, False),
        (TASK | {"sink": {"plugin": 1}}, False),
        (TASK | {"limits": {"timeout": "soon"}}, False),
        (TASK | {"limits": {"timeout": 0}}, False),
        (TASK | {"priorty": 1}, False),
    ],
)
def test_the_schema_agrees_with_a_submit(
    node: RunningNode, validator: Any, task: dict[str, Any], is_valid: bool
) -> None:
    assert validator.is_valid(task) == is_valid
    with Client([node.url]) as client:
        if is_valid:
            client.request("POST", "/v1/tasks", object, json=task)
        else:
            with pytest.raises(ProblemError) as refusal:
                client.request("POST", "/v1/tasks", object, json=task)
            assert refusal.value.problem.status == 422


@pytest.mark.parametrize("field", ["retry.delay", "limits.timeout", "limits.rate", "limits.batch_bytes"])
def test_the_schema_allows_the_same_amounts_as_the_parser(validator: Any, field: str) -> None:
    section, key = field.split(".")
    numbers = ["", "0", "0.0", "1", "1.", "2.5", " 10", "-1", "1e3", "0h1"]
    units = ["", "ms", "s", "S", "m", "h30m", "w ", "b", "k", "kB", "Mi", "MiB", "gb", "/s", "/ Min", "/sec", "/w"]
    for parts in itertools.product(numbers, ["", " "], units):
        task = TASK | {section: {key: "".join(parts)}}
        problems = SpecProblems()
        parse_amounts(task, problems)
        assert validator.is_valid(task) == (not problems.items), parts
