"""The pages about the HTTP API, the metrics and the error codes agree with the source and with a running node."""

import ast
import json
import re
from urllib.request import Request, urlopen

import pytest
from prometheus_client.parser import text_string_to_metric_families

from collect_node import Client
from node.services.metrics import MAX_LABEL_VALUES, MAX_SERIES, MAX_TASKS
from tests.docs.blocks import DOCS
from tests.node.running import RunningNode, module_node
from tests.tools.references.error_codes import find_problem_codes, find_run_codes
from tests.tools.references.errors import read_catalog
from tests.tools.references.http_api import TENANT_GETS
from tests.tools.references.metrics import describe_call
from tests.tools.references.source import SourceFile, read_sources

__all__ = ["module_node"]

METRICS_PAGE = DOCS / "reference" / "metrics.md"


def read_rows(text: str) -> set[tuple[str, ...]]:
    """The rows of all tables, without their heads and without backticks."""
    return {tuple(row.replace("`", "").split(" | ")) for row in re.findall(r"(?m)^\| (`.*) \|$", text)}


def fetch_text(node: RunningNode, path: str) -> str:
    with urlopen(Request(node.url + path, headers=node.headers)) as response:
        return response.read().decode()


@pytest.mark.costly
def test_the_page_has_the_operations_that_a_node_serves(node: RunningNode) -> None:
    served = {
        (
            f"{method.upper()} {path}",
            operation["security"][0]["token"][0] if operation["security"] else "no token",
            TENANT_GETS[operation["x-scope"]],
            " ".join(operation["summary"].replace("`", "").split()),
        )
        for path, operations in json.loads(fetch_text(node, "/openapi.json"))["paths"].items()
        for method, operation in operations.items()
    }
    assert read_rows((DOCS / "reference" / "http-api.md").read_text(encoding="utf-8")) == served


@pytest.mark.costly
def test_the_page_has_the_metrics_that_a_node_serves(node: RunningNode) -> None:
    """The page has more, because this node has no backup, external store or site."""
    with Client([node.url]) as client:
        client.submit({"name": "measured", "source": {"plugin": "bench", "records": 3}, "sink": {"plugin": "discard"}})
        client.wait("measured")

    sections = dict(re.findall(r"(?s)\n## `(\S+)`\n(.*?)(?=\n## |\Z)", METRICS_PAGE.read_text(encoding="utf-8")))
    for path, example in (
        ("/metrics", "collect_records_written_total"),
        ("/metrics/tasks", "collect_task_run_records"),
    ):
        served = {
            (
                f"{family.name}_total" if family.type == "counter" else family.name,
                family.type,
                frozenset(sample.labels.keys() - {"le"}),
                family.documentation,
            )
            for family in text_string_to_metric_families(fetch_text(node, path))
            for sample in family.samples
            if not family.name.startswith("process_")
        }
        listed = {
            (name, kind, frozenset(re.findall(r"\w+", labels)), about)
            for name, kind, labels, about in read_rows(sections[path])
        }
        assert example in {name for name, *_ in served}
        assert served - listed == set()


def test_the_page_of_metrics_states_the_limits_of_the_code() -> None:
    text = METRICS_PAGE.read_text(encoding="utf-8")
    for limit in (f"first {MAX_LABEL_VALUES} values", f"{MAX_SERIES} series", f"{MAX_TASKS} named tasks"):
        assert limit in text


@pytest.mark.parametrize(
    "code",
    [
        'Metric(name, "gauge", "Help.", 1)',
        'Metric("a", "gauge", explain(), 1)',
        'Metric("a", "gauge", "Help.", 1, tags)',
    ],
)
def test_a_metric_that_cannot_be_read_is_not_left_out(code: str) -> None:
    source = SourceFile("service.py", code)
    call = next(each for each in source.nodes if isinstance(each, ast.Call))
    with pytest.raises(LookupError, match=r"service\.py:1"):
        describe_call(source, call)


@pytest.mark.costly
def test_the_catalog_has_exactly_the_codes_of_problems() -> None:
    assert set(read_catalog("problems")) == set(find_problem_codes()), "edit tests/tools/references/errors.toml"


@pytest.mark.costly
def test_the_catalog_has_exactly_the_codes_of_runs() -> None:
    sources = list(read_sources("collect_node/_plugin", "node", "plugins", pattern=""))
    assert set(read_catalog("runs")) == find_run_codes(sources), "edit tests/tools/references/errors.toml"


def test_codes_are_found_however_they_are_passed() -> None:
    code = """
CONSTANT = "constant"
TABLE = {1: "entry"}

class Lost(Permanent):
    code = "attribute"

def reject(row, code): ...

def fail(status):
    variable = "first" if status else "second"
    reject({}, "position")
    Permanent("text", code=variable)
    Permanent("text", code=CONSTANT)
    Retryable("text", code=TABLE.get(status, "default"))
    Retryable("text", code=f"http-{status}")
    InvalidOption("field", "text", code="of-a-field")
"""
    found = find_run_codes([SourceFile("plugin.py", code)])
    assert found == {"attribute", "position", "first", "second", "constant", "entry", "default", "http-NNN"}
