"""What is refused when a task is checked, before any source is opened."""

import subprocess
import sys
from typing import Any

import duckdb
import pytest

from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.transforms.expressions import engine, syntax
from plugins.transforms.fields import FieldsOptions

REFUSED = {
    "is not valid SQL": ("a >", 'a = "', 'a != ""', "a = 1) OR (1", "a = New York City"),
    "more than one expression": (
        *("a = 1; DROP TABLE t", "a = 1; SELECT 2", "a = 1 b", "a = 1, b", "a = 1 FROM t", "a = 1 LIMIT 1"),
        *("DISTINCT a", "a UNION SELECT b", "a WHERE b", "a ORDER BY 1", "a GROUP BY ALL"),
    ),
    "one row at a time": (
        *("sum(a) > 1", "count(*) > 1", "b AND max(a) > 1"),
        *("row_number() OVER () < 5", "unnest(a)", "a IN (SELECT 1)", "EXISTS (FROM read_text('/etc/passwd'))"),
    ),
    "another result each time": ("random() < 0.1", "uuid() = a", "GEN_RANDOM_UUID() = a", "[random() FOR x IN a] = a"),
    "does not depend on the row alone": (
        *("current_setting('threads') = 1", "getvariable('a')", "version() = ''", "pg_sleep(9) IS NULL"),
        *("read_text('/etc/passwd')", "json_serialize_plan('FROM t') = ''", "a > ago('1 day')", "nextval('s') = 1"),
        *("current_database() = ''", "pg_get_viewdef(1) = ''", "geomean(a) > 1", "write_log('a')"),
    ),
    "did you mean lower()?": ("lowr(a) = 'x'",),
    "does not exist": ("getenv('HOME') = ''",),
    "has a dot": ("a.lower() = 'x'", "system.main.lower(a) = 'x'"),
    "name each column": ("*", "COLUMNS('a') > 1", "#1 > 1", "a = ?", "a = $b"),
    "IS NULL": ("a = NULL", "NULL <> a"),
    "give the digits": ("a::numeric > 1", "CAST(a AS DECIMAL[]) IS NULL"),
    "age(current_date": ("age(a) > INTERVAL 1 DAY",),
    "between CASE and WHEN": (
        "CASE " * 12 + "a" + " WHEN 1 THEN 1 WHEN 2 THEN 2 END" * 12,
        "'äöü' = CASE a.when + /* when */ {'when': 1}.x + CASE a WHEN 1 THEN 1 END WHEN 1 THEN 'x' END",
    ),
    "is empty": ("", " ", "a = 1\0 AND b", "a = '\ud800'"),
    "too long": ("a + " * 200 + "1", "abs(" * 900 + "a" + ")" * 900, "a = '" + "x" * 20_000 + "'"),
}


def describe_refusal(options: dict[str, Any]) -> str:
    with pytest.raises(OptionErrors) as refused:
        decode_options(FieldsOptions, options)
    (problem,) = refused.value.problems
    assert problem.remedy
    return f"{problem.pointer} {problem.message}; {problem.remedy}"


@pytest.mark.parametrize("words", REFUSED)
def test_an_expression_must_depend_on_one_row_alone(words: str) -> None:
    for text in REFUSED[words]:
        assert words in describe_refusal({"where": ["true", text]}), text
        assert describe_refusal({"compute": {"x": text}}).startswith("/compute/x "), text


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"compute": {"a": "b", "b": "a"}}, "computed from each other"),
        ({"compute": {f"c{n}": f"c{n + 1} + c{n + 1}" for n in range(40)}}, "too long"),
        ({"compute": {"a": "1"}, "set": {"a": 1}}, "/set 'a' is computed"),
        ({"compute": {"a": "1"}, "drop": ["a"]}, "/drop 'a' is computed"),
        ({"compute": {"a": "1"}, "rename": {"a": "b"}}, "/rename 'a' is computed"),
        ({"compute": {"a": "1"}, "rename": {"b": "a"}}, "two fields the name 'a'"),
        ({"compute": {"a": "1"}, "types": {"a": "text"}}, "use CAST"),
        ({"compute": {"b": "upper(a)"}, "mask": {"a": "redact"}}, "would show 'a', which is masked"),
        ({"compute": {"b": "a.email"}, "mask": {"a": "redact"}}, "would show 'a.email'"),
        ({"compute": {"b": "a"}, "mask": {"a.email": "redact"}, "flatten": "."}, "would show 'a'"),
        ({"compute": {"b": "lower(a)", "c": "b"}, "mask": {"b": "redact"}}, "would show 'b'"),
    ],
)
def test_computed_columns_must_agree_with_the_other_options(options: dict[str, Any], words: str) -> None:
    assert words in describe_refusal(options)


@pytest.mark.parametrize(
    "text",
    [
        "(" * 19_000,
        "CASE [" + "1," * 4000 + "1] " + "WHEN 1 THEN 1 " * 700 + "END",
        "CASE\xa0CASE\u2003a WHEN 1 THEN 1 END WHEN 1 THEN 1 END",
        "CASE a./**/when + CASE a WHEN 1 THEN 1 END WHEN 1 THEN 1 END",
        "[f() OVER w, f() OVER w] WINDOW w AS (ORDER BY a)",
        "1 GROUP BY CUBE(a, b, c)",
        "1; UPDATE t SET (a, b) = c",
        "(WITH u AS (UPDATE t SET (a, b) = c) FROM u)",
    ],
    ids=lambda text: text[:20],
)
def test_text_that_the_parser_would_multiply_does_not_reach_it(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setattr(syntax, "parse_tree", pytest.fail)
    assert describe_refusal({"where": text})


def test_the_word_of_a_clause_may_be_a_name() -> None:
    text = """a.group = 'select' AND "pivot"::TIMESTAMP WITH TIME ZONE > b; -- group"""
    assert FieldsOptions(where=text).expressions.conditions[0].inputs == ("a.group", "pivot", "b")


@pytest.mark.costly
def test_a_check_measures_computed_columns_without_expanding_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(syntax.Expression, "expand_node")
    doubling = {"a0": "x + x"} | {f"a{n}": f"a{n - 1} + a{n - 1}" for n in range(1, 12)}
    assert FieldsOptions(compute=doubling).describe_names().computed["a11"] == ("x",)
    assert "each time" in describe_refusal({"compute": doubling | {f"c{n}": "a11" for n in range(20)}})
    assert "too deeply" in describe_refusal({"compute": {f"c{n}": f"c{n + 1}" for n in range(400)}})


def test_the_cache_of_trees_is_bounded_by_their_length() -> None:
    for number in range(40):
        FieldsOptions(where=f"a = '{number:019000}'")
    assert syntax.parse_expressions.cache_info().currsize < 15


def test_the_options_tell_which_fields_they_read() -> None:
    options = FieldsOptions(
        where=['"Unit price" > 1 AND user.age > 2', 'total < 9 AND current_date > "current_time"'],
        compute={"total": "price * qty", "tags": "list_transform(tags, lambda tag: tag.name || suffix)"},
        keep=["id", "total"],
    )
    names = options.describe_names()
    assert [name for option, name in names.uses if option == "where"] == [
        "Unit price", "user.age", "price", "qty", "current_time",
    ]  # fmt: skip
    assert [name for option, name in names.uses if option != "where"] == ["price", "qty", "tags", "suffix", "id"]
    assert set(names.outputs) == {"id", "total", "tags"}, "a field that is only read may still be held back"


@pytest.mark.parametrize(
    "statement",
    [
        "FROM read_text('/etc/passwd')",
        "FROM 'http://127.0.0.1:1/a.csv'",
        "COPY (SELECT 1) TO '/tmp/leak.csv'",
        "ATTACH '/tmp/leak.duckdb'",
        "INSTALL httpfs",
        "SET enable_external_access = true",
    ],
)
def test_the_engine_is_confined_even_without_the_checks(statement: str) -> None:
    with engine.open_cursor() as cursor, pytest.raises(duckdb.Error, match=r"disabled|locked"):
        cursor.execute(statement)


@pytest.mark.costly
def test_duckdb_is_imported_only_for_an_expression() -> None:
    program = (
        "import sys; from plugins.transforms.fields import FieldsOptions\n"
        "FieldsOptions(mask={'a': 'redact'}).describe_names(); assert 'duckdb' not in sys.modules\n"
        "FieldsOptions(where='a > 1'); assert 'duckdb' in sys.modules and 'pyarrow' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
