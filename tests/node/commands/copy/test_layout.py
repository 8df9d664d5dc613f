"""A plain copy of a file that was made for people says what it has chosen, and its hints work as they are printed."""

import json
import re
import shlex
from pathlib import Path

import pytest

from tests.node.commands.copy.conftest import read_result, run_copy
from tests.support.bank_statements import FOOTER, TITLE, make_table, parse_table

pytestmark = pytest.mark.slow


@pytest.mark.core
def test_a_statement_is_right_after_one_hint() -> None:
    Path("bank.csv").write_text("交易记录明细\n" + TITLE + make_table(3) + FOOTER, "gb18030")
    hints = shlex.split(" ".join(re.findall(r"--set [^\s;]+", run_copy("bank.csv", "out.csv").stderr)))
    result = read_result("bank.csv", "out.csv", *hints)
    assert (result.notes, result.warnings) == (["header: line 5 (the lines above it are not copied)"], [])
    assert parse_table(Path("out.csv").read_text()) == parse_table(make_table(3))


def test_a_second_table_replaces_nothing() -> None:
    orders = "id,item\n1,tea\n2,jam\n"
    copy = ("x.csv", "out.csv", "--set", "source.min_age=0")
    Path("x.csv").write_text(orders)
    read_result(*copy)
    before = Path("out.csv").read_text()

    Path("x.csv").write_text(orders + "\nreturn,reason\n7,cold\n")
    stopped = run_copy(*copy)
    assert (stopped.returncode, Path("out.csv").read_text()) == (1, before)
    first_table = shlex.split(re.findall(r"--set [^\s;]+", stopped.stderr)[0])
    assert read_result(*copy, *first_table).warnings == []
    assert Path("out.csv").read_text() == before


def test_rejected_rows_are_counted_by_cause() -> None:
    Path("x.csv").write_text("a,b,c\n" + "1,2,3\n" * 99 + "1,2\n" * 32 + '1,"2"x,3\n1,2,3\n')
    ragged, malformed = read_result("x.csv", "out.csv", code=3).warnings
    assert re.fullmatch(r"32 rejected, for example: x.csv, line \d+: 2 fields, but there are 3 columns", ragged)
    assert malformed == "1 rejected: x.csv, line 133: text follows a closing quote"


def test_many_columns_with_one_change_get_one_warning() -> None:
    Path("x.jsonl").write_text("".join(json.dumps(dict.fromkeys("abcdef", value)) + "\n" for value in (1, "x")))
    assert read_result("x.jsonl", "out.db").describe_changed_values() == [
        "6 values changed in a, b, c, d and 2 more: a value that is not text was stored as text"
    ]


def test_each_feature_of_geojson_is_a_row() -> None:
    features = [{"type": "Feature", "properties": {"n": n}, "geometry": None} for n in range(3)]
    Path("map.geojson").write_text(json.dumps({"type": "FeatureCollection", "features": features}))
    assert list(map(json.loads, run_copy("map.geojson", "-").stdout.splitlines())) == features
