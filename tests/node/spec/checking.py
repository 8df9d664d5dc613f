"""Checks variations of a valid task, and collects the errors."""

from typing import Any

import msgspec
import pytest

from collect_node.schema.spec import TaskSpec
from collect_node.schema.tasks import ProblemItem
from node.spec.check import SpecChecker
from node.spec.model import SpecContext
from node.spec.problems import InvalidSpec
from tests.node.fake_plugins import make_spec_context, registry

VALID_TASK: dict[str, Any] = {"source": {"plugin": "files", "path": "in.csv"}, "sink": {"plugin": "log"}}


def check_task(changes: dict[str, Any] | None = None, known: SpecContext | None = None) -> TaskSpec:
    data = (
        SpecChecker(registry(), known or make_spec_context()).check_task_object({**VALID_TASK, **(changes or {})}).data
    )
    return msgspec.json.decode(data, type=TaskSpec)


def collect_errors(changes: Any, known: SpecContext | None = None) -> dict[str, ProblemItem]:
    value = {**VALID_TASK, **changes} if isinstance(changes, dict) else changes
    checker = SpecChecker(registry(), known or make_spec_context())
    with pytest.raises(InvalidSpec) as caught:
        checker.check_task_object(value)
    with pytest.raises(InvalidSpec) as again:
        checker.check_line(msgspec.json.encode(value))
    assert [item.pointer for item in again.value.items] == [item.pointer for item in caught.value.items]
    return {item.pointer: item for item in caught.value.items}
