"""Each endpoint of a task becomes an ordinary source, and none takes the credentials to another place."""

import contextlib
import copy
import itertools
from typing import Any

import pytest
from yarl import URL

from collect_node.schema.connections import ConnectionInfo
from collect_node.schema.spec import TaskSpec
from node.core.scheduling.task import derive_requirements
from node.services.tasks.control.edits import list_stream_warnings
from node.spec.check import SpecChecker
from node.spec.connections import list_requests
from node.spec.problems import InvalidSpec
from node.spec.stream_sources import build_stream_source
from node.spec.streams import list_changed_rules
from plugins.catalog.registry import Registry
from tests.node.fake_plugins import make_spec_context

REGISTRY = Registry.from_entry_points()
BASE = "https://api.test/v1"
API = {"plugin": "http", "url": BASE}
CONNECTIONS = {"api@default": ConnectionInfo(name="api", tenant="default", url=BASE, plugin="http")}
CHAIN: dict[str, Any] = {
    "repos": {"url": "/repos?since={since}&all=1"},
    "issues": {"url": "/{parent.id}/issues", "parent": "repos", "params": {"after": "{since:epoch}", "state": "all"}},
    "notes": {"url": "/{parent.parent.id}/{parent.id}", "parent": "issues"},
}


def check_task(endpoints: dict[str, Any], *, context: dict[str, Any] | None = None, **more: Any) -> TaskSpec:
    task = {
        "mode": "incremental",
        "incremental": {"field": "at"},
        "source": API,
        "streams": {name: {"source": options} for name, options in endpoints.items()},
        "sink": {"plugin": "sql", "path": "o.db", "table": "{stream}"},
    }
    known = make_spec_context(connections=CONNECTIONS, **context or {})
    return SpecChecker(REGISTRY, known).check_task_object(copy.deepcopy(task | more)).spec


@pytest.mark.parametrize(
    ("base", "options", "expected"),
    [
        ("/{stream}.json?a=1", {}, "/my%20rows.json?a=1"),
        ("/{stream}.json?a=1&b=2", {"url": "x?b=3"}, "/x?a=1&b=3"),
        ("/api.php?list={stream}", {"url": "?n=5"}, "/api.php?list=my%20rows&n=5"),
        ("/graphql", {"method": "POST", "body": {"query": "{ a }"}}, "/graphql"),
        ("/a", {"url": f"{BASE}/b"}, "/b"),
    ],
)
def test_the_url_of_an_endpoint(base: str, options: dict[str, Any], expected: str) -> None:
    spec = check_task({"my rows": options}, source=API | {"url": BASE + base})
    assert build_stream_source(spec, "my rows")["url"] == BASE + expected


def test_an_endpoint_overrides_single_defaults() -> None:
    defaults = {"params": {"a": 1, "b": 1, "c": 1}, "headers": {"X-A": "1", "X-B": "1"}, "records": "{stream}"}
    own = {"url": "/x?c=2", "params": {"b": 2}, "headers": {"x-b": {"secret": "B"}}}
    spec = check_task({"x": own}, source=API | defaults, context={"secrets": frozenset("B")})
    source = build_stream_source(spec, "x")
    assert (source["params"], source["records"]) == ({"a": 1, "b": 2}, "x")
    assert source["headers"] == {"X-A": "1", "x-b": {"secret": "B"}}
    assert derive_requirements(spec, {}, "").secrets == {"B"}


def test_parents_are_listed_without_their_cursors() -> None:
    assert build_stream_source(check_task(CHAIN), "notes")["parent"] == [
        {"url": BASE + "/repos?all=1"},
        {"url": BASE + "/{parent.id}/issues", "params": {"state": "all"}},
    ]


@pytest.mark.parametrize(
    ("change", "restarted"),
    [
        ({"timeout": 5, "headers": {"X-A": "1"}}, []),
        ({"add_fields": {"a": 1}}, ["issues"]),
        ({"params": {"state": "open"}}, ["issues", "notes"]),
    ],
)
def test_an_edit_restarts_the_tables_whose_rows_it_changes(change: dict[str, Any], restarted: list[str]) -> None:
    edited = check_task(CHAIN | {"issues": CHAIN["issues"] | change})
    assert list_changed_rules(check_task(CHAIN), edited, REGISTRY) == restarted


@pytest.mark.costly
@pytest.mark.parametrize("source", [API, {"connection": "api"}])
def test_no_url_leads_to_another_origin(source: dict[str, Any]) -> None:
    starts = ["", "/", "//", "\\\\", " ", "http://", "HTTPS://", "https://api.test", "http://api.test", BASE, "{parent"]
    middles = ["", ".", "@", ":1/", "/", "/../", "/%2e%2e/", "\\@", "#@", "?", "}"]
    accepted = 0
    for start, middle in itertools.product(starts, middles):
        url = f"{start}{middle}evil.test/x"
        for options in ({"url": url}, {"url": "/{parent.id}", "parent": {"url": url}}):
            with contextlib.suppress(InvalidSpec):
                for request in list_requests(build_stream_source(check_task({"x": options}, source=source), "x")):
                    assert str(URL(request["url"])).startswith(BASE if "connection" in source else "https://api.test/")
                accepted += 1
    assert accepted


@pytest.mark.parametrize(
    ("options", "more", "expected"),
    [
        ({"url": "/x", "recods": "a"}, {}, "/streams/x/source/recods: is not an option"),
        ({"url": 5}, {}, "/streams/x/source/url"),
        ({"url": "/x"}, {"source": API | {"timeout": 0}}, "^/source/timeout: is not positive$"),
        ({"parent": "y"}, {}, "not in .streams"),
        ({"parent": "x"}, {}, "a parent of itself"),
        ({"url": "/{parent.id}", "parent": "other", "headers": {"If-Modified-Since": "{since}"}}, {}, "all its rows"),
        ({}, {}, "has no endpoint"),
        ({"url": "/x?token=abc"}, {}, "credential token in clear text"),
        ({"connection": "api"}, {}, "the same for all endpoints"),
        ({"headers": {"Host": "evil.test"}}, {"source": {"connection": "api"}}, "not that of its connection"),
        ({"params": {"q": "{token}"}}, {"source": {"connection": "api"}}, "cannot hold a secret"),
        ({"url": "/{target.id}"}, {}, "no list of targets"),
        ({"url": "/x"}, {"source": API | {"url": "https://{stream}.test"}}, "in its host"),
        ({"url": "/x"}, {"source": {"plugin": "sql", "url": "postgresql://db/a"}}, "only for the endpoints"),
        ({"url": "/x"}, {"sites": {}}, "/sites: cannot be used"),
    ],
)
def test_a_wrong_endpoint_is_refused(options: dict[str, Any], more: dict[str, Any], expected: str) -> None:
    with pytest.raises(InvalidSpec, match=expected):
        check_task({"x": options, "other": {"url": "/other"}}, **more)


def test_a_new_endpoint_does_not_warn_that_its_copy_is_replaced() -> None:
    one = check_task({"issues": {"url": "/issues"}})
    two = check_task({"issues": {"url": "/issues"}, "labels": {"url": "/labels"}})
    changed = check_task({"issues": {"url": "/issues"}, "labels": {"url": "/tags"}})
    assert list_stream_warnings(one, two, REGISTRY) == []
    (warning,) = list_stream_warnings(two, changed, REGISTRY)
    assert "'labels' have changed" in warning
