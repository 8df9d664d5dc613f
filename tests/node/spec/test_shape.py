"""The answer for a line does not depend on the line before it, nor that for a request on earlier requests."""

import itertools
from typing import Any

import msgspec
import pytest

from collect_node.schema.access import TenantPolicy
from node.spec.check import MAX_DEPTH, Precedent, SpecChecker
from node.spec.model import SpecContext
from node.spec.problems import InvalidSpec
from plugins.registry import Registry

CONTEXT = SpecContext(roots={"default": True}, secrets=frozenset({"known"}), nodes=frozenset())
MESH = SpecContext(roots={"default": True}, secrets=frozenset(), nodes=frozenset("a"), voters=3)
REGISTRY = Registry.installed()
HTTP = {"plugin": "http", "url": "https://example.org/"}


def line(rest: Any = (), **source: Any) -> bytes:
    return msgspec.json.encode({"source": {"plugin": "bench", **source}, "sink": {"plugin": "discard"}, **dict(rest)})


LINES = [
    line(),
    line(records=2, payload="x"),
    line(records=-1),
    line(recods=1),
    line(payload="x" * 70_000),
    line({"priority": 1}),
    line({"priority": True}),
    line({"tenant": "other"}),
    line({"name": "one"}),
    line({"limits": {"rate": "60/m"}}),
    line({"source": []}),
    line(plugin="http"),
    line(**HTTP),
    line(**HTTP, headers={"X-Key": {"secret": "known"}}),
    line(**HTTP, headers={"X-Key": {"secret": "unknown"}}).replace(b"secret", b"\\u0073ecret"),
    line(plugin="csv", path="https://example.org/a.csv"),
    line(plugin="csv", path="../a.csv"),
    line()[:-1],
    line(payload="?").replace(b"?", b"\xff"),
]


def answer(checker: SpecChecker, text: bytes) -> Any:
    try:
        return checker.check_line(text)
    except InvalidSpec as error:
        return error.items


def test_each_line_after_each_other() -> None:
    alone = {text: answer(SpecChecker(REGISTRY, CONTEXT), text) for text in LINES}
    assert sum(isinstance(found, list) for found in alone.values()) == 10
    for pair in itertools.product(LINES, repeat=2):
        checker = SpecChecker(REGISTRY, CONTEXT)
        assert [answer(checker, text) for text in pair] == [alone[text] for text in pair]


def precedent_of(text: bytes, own: str | None = None) -> Precedent | None:
    checker = SpecChecker(REGISTRY, lambda: MESH, own=own)
    return checker.lasting_precedent(text, checker.check_line(text))


@pytest.mark.parametrize("source", [{}, {**HTTP, "headers": {"Accept": "text/csv"}}])
def test_a_later_request_gets_the_answer_of_the_full_check(source: dict[str, Any]) -> None:
    precedent, later = precedent_of(line(**source)), SpecChecker(REGISTRY, CONTEXT)
    assert precedent is not None
    short = {text: found for text in LINES if (found := later.check_like(precedent, text))}
    assert short
    assert short == {text: answer(SpecChecker(REGISTRY, CONTEXT), text) for text in short}


@pytest.mark.parametrize(
    "rest",
    [
        {"placement": {"nodes": ["a"]}},
        {"on_partition": "pause"},
        {"sink": {"plugin": "jsonl", "path": "out"}},
        {"schedule": "every 1d"},
    ],
)
def test_a_check_that_may_not_hold_later_is_no_precedent(rest: dict[str, Any]) -> None:
    assert precedent_of(line(rest)) is None


def test_isolated_tenants_neither_give_nor_take_a_precedent() -> None:
    text = line({"tenant": "other"})
    assert precedent_of(text, own="other") is None
    precedent = precedent_of(text)
    assert precedent is not None
    assert SpecChecker(REGISTRY, CONTEXT).check_like(precedent, text)
    assert not SpecChecker(REGISTRY, CONTEXT, own="third").check_like(precedent, text)
    assert not SpecChecker(REGISTRY, CONTEXT, tenants={"other": TenantPolicy()}).check_like(precedent, text)


@pytest.mark.parametrize("depth", [MAX_DEPTH, MAX_DEPTH + 1, 600])
def test_deep_options_are_refused_also_after_a_like_task(depth: int) -> None:
    flat, checker = line(**HTTP, method="POST", body={"a": "?"}), SpecChecker(REGISTRY, CONTEXT)
    checker.check_line(flat)
    found = answer(checker, flat.replace(b'"?"', b"[" * (depth - 3) + b"]" * (depth - 3)))
    refused = [(item.pointer, item.message) for item in found] if isinstance(found, list) else []
    assert refused == [("/source", "is nested more than 100 levels deep")] * (depth > MAX_DEPTH)
