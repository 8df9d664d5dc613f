"""A command words a remedy in its own terms, and leaves the user's names as they are."""

from pathlib import Path

import pytest

from collect_node._plugin.faults import Fault
from tests.node.commands.copy.conftest import read_result

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("name", ["data in root_2024.csv", "set key of the node.csv"])
def test_a_name_that_reads_like_a_message_stays(name: str) -> None:
    error = read_result(name, "out.jsonl", code=2).error
    assert error is not None
    assert error.message == f"source {name}: there is no such file; check the path"


def test_a_remedy_is_worded_for_the_arguments_or_for_the_file() -> None:
    Path("in.jsonl").write_text('{"id": 1}\n')
    Path("task.toml").write_text(
        'source = {plugin = "jsonl", path = "in.jsonl"}\nsink = {plugin = "jsonl", path = "b"}\nexpect.records = 2'
    )
    by_arguments = read_result("in.jsonl", "a.jsonl", "--set", "expect.records=2", code=1).error
    assert by_arguments is not None
    assert by_arguments.message.endswith("add --set expect.records=1")
    by_file = read_result("task.toml", code=1).error
    assert by_file is not None
    assert by_file.message.endswith("set expect.records = 1")


def test_the_result_has_the_error_as_a_value() -> None:
    error = read_result("postgresql://ann:hunter22@127.0.0.1:1/shop", "out/", code=1).error
    assert error is not None
    assert error.message.startswith("source: ")
    assert error.fault == Fault(code="unreachable", side="source", plugin="sql", may_be_local=True)
