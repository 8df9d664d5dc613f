"""The section `expect` of a task."""

import pytest

from node.spec.check import SpecChecker
from node.spec.problems import InvalidSpec
from tests.node.fake_plugins import make_spec_context, registry


def test_an_unknown_warning_cannot_be_dismissed() -> None:
    task = {"source": {"plugin": "files", "path": "x"}, "sink": {"plugin": "log"}, "expect": {"dismiss": "."}}
    with pytest.raises(InvalidSpec, match=r"/expect: dismiss has '\.'; give the name or the id"):
        SpecChecker(registry(), make_spec_context()).check_task_object(task)
