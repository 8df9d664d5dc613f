"""The answer for a line does not depend on the line before it."""

import itertools
from typing import Any

import msgspec

from node.spec.check import SpecChecker
from node.spec.model import SpecContext
from node.spec.problems import InvalidSpec
from plugins.registry import Registry

CONTEXT = SpecContext(roots={"default": True}, secrets=frozenset({"known"}), nodes=frozenset(), replicas=1)
HTTP = {"plugin": "http", "url": "https://example.org/"}


def line(rest: Any = (), **source: Any) -> bytes:
    return msgspec.json.encode(
        {"source": {"plugin": "bench", **source}, "sink": {"plugin": "discard"}, **dict(rest)}
    )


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
    registry = Registry.installed()
    alone = {text: answer(SpecChecker(registry, CONTEXT), text) for text in LINES}
    assert sum(isinstance(found, list) for found in alone.values()) == 10
    for pair in itertools.product(LINES, repeat=2):
        checker = SpecChecker(registry, CONTEXT)
        assert [answer(checker, text) for text in pair] == [alone[text] for text in pair]
