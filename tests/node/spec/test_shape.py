"""The answer for a line does not depend on the line before it, nor that for a request on earlier requests."""

import itertools
from typing import Any

import msgspec
import pytest

from collect_node.plugin.nesting import MAX_DOCUMENT_DEPTH, MAX_TASK_DEPTH
from collect_node.schema.access import TenantPolicy
from node.spec.check import SpecCache, SpecChecker
from node.spec.model import SpecContext
from node.spec.problems import InvalidSpec
from plugins.registry import Registry

CONTEXT = SpecContext(roots={"default": True}, secrets=frozenset({"known"}), nodes=frozenset())
MESH = SpecContext(roots={"default": True}, secrets=frozenset(), nodes=frozenset("a"), voters=3)
REGISTRY = Registry.from_entry_points()
HTTP = {"plugin": "http", "url": "https://example.org/"}


def make_task_line(rest: Any = (), **source: Any) -> bytes:
    return msgspec.json.encode({"source": {"plugin": "bench", **source}, "sink": {"plugin": "discard"}, **dict(rest)})


LINES = [
    make_task_line(),
    make_task_line(records=2, payload="x"),
    make_task_line(records=-1),
    make_task_line(recods=1),
    make_task_line(payload="x" * 70_000),
    make_task_line({"priority": 1}),
    make_task_line({"priority": True}),
    make_task_line({"tenant": "other"}),
    make_task_line({"name": "one"}),
    make_task_line({"limits": {"rate": "60/m"}}),
    make_task_line({"source": []}),
    make_task_line(plugin="http"),
    make_task_line(**HTTP),
    make_task_line(**HTTP, headers={"X-Key": {"secret": "known"}}),
    make_task_line(**HTTP, headers={"X-Key": {"secret": "unknown"}}).replace(b"secret", b"\\u0073ecret"),
    make_task_line(**HTTP, auth={"type": "login", "url": "https://me:pw@example.org/login"}),
    make_task_line(plugin="csv", path="https://example.org/a.csv"),
    make_task_line(plugin="csv", path="../a.csv"),
    make_task_line()[:-1],
    make_task_line(payload="?").replace(b"?", b"\xff"),
]


def check_or_get_errors(checker: SpecChecker, text: bytes) -> Any:
    try:
        return checker.check_line(text)
    except InvalidSpec as error:
        return error.items


@pytest.mark.costly
def test_the_result_for_a_line_does_not_depend_on_the_previous_line() -> None:
    alone = {text: check_or_get_errors(SpecChecker(REGISTRY, CONTEXT), text) for text in LINES}
    assert sum(isinstance(result, list) for result in alone.values()) == 11
    for pair in itertools.product(LINES, repeat=2):
        checker = SpecChecker(REGISTRY, CONTEXT)
        assert [check_or_get_errors(checker, text) for text in pair] == [alone[text] for text in pair]


def make_spec_cache(text: bytes, own: str | None = None) -> SpecCache | None:
    checker = SpecChecker(REGISTRY, lambda: MESH, own=own)
    return checker.build_lasting_cache(text, checker.check_line(text))


@pytest.mark.parametrize("source", [{}, {**HTTP, "headers": {"Accept": "text/csv"}}])
def test_a_later_request_gets_the_answer_of_the_full_check(source: dict[str, Any]) -> None:
    precedent, later = make_spec_cache(make_task_line(**source)), SpecChecker(REGISTRY, CONTEXT)
    assert precedent is not None
    short = {text: result for text in LINES if (result := later.check_against_cache(precedent, text))}
    assert short
    assert short == {text: check_or_get_errors(SpecChecker(REGISTRY, CONTEXT), text) for text in short}


@pytest.mark.parametrize(
    "rest",
    [
        {"placement": {"nodes": ["a"]}},
        {"on_partition": "pause"},
        {"sink": {"plugin": "jsonl", "path": "out"}},
        {"schedule": "every 1d"},
    ],
)
def test_a_check_that_may_not_hold_later_is_not_cached(rest: dict[str, Any]) -> None:
    assert make_spec_cache(make_task_line(rest)) is None


def test_isolated_tenants_neither_fill_nor_use_the_spec_cache() -> None:
    text = make_task_line({"tenant": "other"})
    assert make_spec_cache(text, own="other") is None
    precedent = make_spec_cache(text)
    assert precedent is not None
    assert SpecChecker(REGISTRY, CONTEXT).check_against_cache(precedent, text)
    assert not SpecChecker(REGISTRY, CONTEXT, own="third").check_against_cache(precedent, text)
    assert not SpecChecker(REGISTRY, CONTEXT, tenants={"other": TenantPolicy()}).check_against_cache(precedent, text)


@pytest.mark.parametrize(
    ("depth", "expected"),
    [
        (MAX_TASK_DEPTH, []),
        (MAX_TASK_DEPTH + 1, [("/source", "is nested more than 100 levels deep")]),
        (MAX_DOCUMENT_DEPTH, [("/source", "is nested more than 100 levels deep")]),
        (600, [("", "not JSON: it is nested too deeply: at most 256 levels of lists and objects are allowed")]),
    ],
)
def test_deep_options_are_refused_also_after_a_similar_task(depth: int, expected: list[tuple[str, str]]) -> None:
    flat, checker = make_task_line(**HTTP, method="POST", body={"a": "?"}), SpecChecker(REGISTRY, CONTEXT)
    checker.check_line(flat)
    result = check_or_get_errors(checker, flat.replace(b'"?"', b"[" * (depth - 3) + b"]" * (depth - 3)))
    refused = [(item.pointer, item.message) for item in result] if isinstance(result, list) else []
    assert refused == expected
