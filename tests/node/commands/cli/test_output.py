"""Tables, facts and csv."""

from types import SimpleNamespace

import pytest

from node.commands.cli.session import DEFAULT_ENDPOINT
from node.commands.cli.tasks import targets
from node.commands.terminal.output import format_changes, format_csv, format_pairs, format_table, print_result

ROWS = [
    {"name": "a", "state": "failed", "count": 12345, "note": None},
    {"name": "long-name", "state": "running", "count": 7, "note": "x,\x1b[31m"},
]


def test_columns_are_aligned_and_numbers_stand_right() -> None:
    assert format_table(ROWS).splitlines() == [
        "NAME       STATE     COUNT  NOTE",
        "a          failed   12,345  -",
        "long-name  running       7  x,·[31m",
    ]


@pytest.mark.parametrize("pointer", ["/source/code", "/transform/0/code", "/streams/orders/transform/1/code"])
def test_a_change_of_sent_code_is_put_into_words(pointer: str) -> None:
    (line,) = format_changes({pointer: ("a" * 64, "b" * 64)})
    assert line.endswith(".code: the Python files have changed (aaaaaaaa -> bbbbbbbb)")


def test_another_option_named_code_keeps_its_values() -> None:
    assert format_changes({"/source/code": ("DE", "FR")}) == ['source.code: "DE" -> "FR"']
    assert "b" * 64 in format_changes({"/source/params/code": ("a" * 64, "b" * 64)})[0]


def test_a_column_without_a_value_is_left_out() -> None:
    assert format_table([{"a": 1, "b": None}, {"a": 2, "b": None}]) == "A\n1\n2"


def test_only_headings_for_people_say_table_and_rows() -> None:
    rows = [{"stream": "a", "records": 1}]
    assert format_table(rows) == "TABLE  ROWS\na         1"
    assert format_table(rows, headings={}).startswith("STREAM  RECORDS\n")
    assert format_csv(rows) == "stream,records\na,1\n"


def test_colour_only_where_asked() -> None:
    assert "\x1b[31mfailed " in format_table(ROWS, colour=True)
    assert "\x1b" not in format_table(ROWS)


def test_empty_results_have_no_table() -> None:
    assert format_table([]) == "nothing found"
    assert format_csv([]) == ""


def test_facts_leave_out_what_is_not_known() -> None:
    assert format_pairs({"id": "x", "reason": None, "records": 1000}) == "id       x\nrecords  1,000"


def test_csv_values_are_not_formatted() -> None:
    assert format_csv([{"a": 1000, "b": ["x"], "c": None}]) == 'a,b,c\n1000,"[""x""]",\n'


def test_a_listing_escapes_formulas_unless_it_is_data(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [{"=a": "=A1", "b": -5, "c": "- see above"}]
    print_result(rows, rows, "csv")
    assert capsys.readouterr().out == "'=a,b,c\n'=A1,-5,- see above\n"
    print_result(rows, rows, "csv", exact=True)
    assert capsys.readouterr().out == "=a,b,c\n=A1,-5,- see above\n"


def test_failed_targets_are_listed_exactly(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    page = SimpleNamespace(items=[SimpleNamespace(entry={"id": "=A1"})])
    monkeypatch.setattr(targets, "call_mesh", lambda *_: page)
    targets.show_failed_targets("prices", None, "csv", DEFAULT_ENDPOINT)
    assert capsys.readouterr().out == "id\n=A1\n"


def test_json_forms_print_the_answer(capsys: pytest.CaptureFixture[str]) -> None:
    print_result([{"a": 1}, {"a": 2}], [], "jsonl")
    assert capsys.readouterr().out == '{"a":1}\n{"a":2}\n'
    print_result({"a": 1}, [], "json")
    assert capsys.readouterr().out == '{\n  "a": 1\n}\n'
