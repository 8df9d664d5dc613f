"""Files that were made for people: titles, totals, headers of several rows, and documents that wrap their rows."""

import gzip
import json
from pathlib import Path
from typing import Any

import pytest

from collect_node.plugin.testing import FolderRoots, check_source
from plugins.files.formats import json as json_source
from plugins.files.formats.csv import CsvSource
from tests.plugins.files.outcomes import Outcome, read_file, write_rows, write_sheet
from tests.support.bank_statements import FOOTER, HEADER, TITLE, make_table, parse_table

UNITS = ",,,EUR,2002=100\n"
FOOTNOTES = '\n\nFootnotes:\n1,"A "basket", of goods"\n2,"Revised"\n'


@pytest.mark.parametrize("name", ["x.csv", "x.csv.gz"])
@pytest.mark.parametrize("rows", [0, 1, 40])
async def test_a_title_is_skipped_with_a_note(tmp_path: Path, name: str, rows: int) -> None:
    data = (TITLE + make_table(rows)).encode()
    (tmp_path / name).write_bytes(gzip.compress(data) if name.endswith(".gz") else data)
    note = "header: line 4 (the lines above it are not copied)"
    assert await read_file(tmp_path / name) == Outcome(parse_table(make_table(rows)), notes=[note])


async def test_a_shard_resumes_below_a_title(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text(TITLE + make_table(9))
    options = CsvSource.Options(path="x.csv")
    await check_source(CsvSource, options, roots=FolderRoots(tmp_path), expected=parse_table(make_table(9)))


async def test_a_stated_header_is_not_sought(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text(TITLE + make_table(9))
    assert (await read_file(tmp_path / "x.csv", header=True)).hints == {"skip_lines": 3}


@pytest.mark.parametrize(
    ("text", "encoding", "rows"),
    [
        (TITLE + make_table(5) + FOOTER, "utf-8", 5),
        (TITLE + make_table(3000) + FOOTER, "utf-8", 3000),
        (make_table(5) + FOOTER, "utf-8", 5),
        ("交易记录明细\n" + make_table(5) + "-----\n共5笔记录\n", "gb18030", 5),
        ("Statement,,,,\n,,,,\n" + make_table(5) + "Total,,,7.50,\n", "utf-8", 5),
        ("Account,main\nOpening,1.00\nClosing,2.00\n\n" + make_table(9), "utf-8", 9),
        (TITLE + make_table(5, '2024-01-02,"商店 {}"\t,card,"1.50" ,7\n'), "utf-8", 5),
        (make_table(5, '2024-01-02,"商店 {}"\t,card,"1.50"\t,7\n'), "utf-8", 5),
        ("数据库\n年度数据\n" + make_table(5) + "注\n数据来源\n", "gb18030", 5),
        (make_table(5).replace(HEADER, HEADER + UNITS), "utf-8", 5),
        (TITLE + make_table(5).replace(HEADER, HEADER + UNITS) + FOOTNOTES, "utf-8", 5),
        ("交易记录明细\n" + make_table(5).replace(HEADER, HEADER + UNITS) + FOOTNOTES, "gb18030", 5),
    ],
    ids=[
        "footer", "large", "only-footer", "gbk", "padded", "summary", "title-and-tabs", "tabs", "footer-like-title",
        "units", "units-and-footnotes", "gbk-units",
    ],
)  # fmt: skip
async def test_one_round_of_hints_gives_the_table(tmp_path: Path, text: str, encoding: str, rows: int) -> None:
    path = tmp_path / "x.csv"
    path.write_text(text, encoding)
    second = await read_file(path, **(await read_file(path)).hints)
    assert second.records == parse_table(make_table(rows))
    assert (second.reasons, second.warnings, second.hints) == ([], [], {})


@pytest.mark.parametrize(
    ("text", "hints"),
    [
        ("a,b,c\n1,2\n3,4\n5,6,7\n", {"null_padding": True}),
        ('a,b\n1,"say \\"hi\\""\n2,x\n', {"escape": "\\"}),
        ("a,b\n1,'x,y'\n2,'y,z'\n", {"quotechar": "'"}),
        ('a,b\n1,"5" disk\n2,"3" disk\n', {"quotechar": ""}),
        ("a,b\n1,2\n# later\n3,4\n", {"comment": "#"}),
        ("a,b,c\nx,2,3,4\ny,6,7,8\n", {"skip_lines": 1, "header": False}),
        ("a,b,c\n1,2,3\n4,5,6\n7,8\n", {}),  # the file is cut off
    ],
)
async def test_rejected_rows_suggest_an_option(tmp_path: Path, text: str, hints: dict[str, Any]) -> None:
    (tmp_path / "x.csv").write_text(text)
    outcome = await read_file(tmp_path / "x.csv")
    assert outcome.reasons or outcome.error
    assert outcome.hints == hints


async def test_amounts_with_a_comma_suggest_their_type(tmp_path: Path) -> None:
    path = tmp_path / "x.csv"
    path.write_text("de;us;plain;list;mixed\n+1.234,56;-1,200.00;1.50;1,2,3;1,50\n-11,00;+3.10;2.50;3,14;1.50\n")
    first = await read_file(path)
    assert first.hints == {"types": {"de": "decimal(18,2)", "us": "decimal(18,2)"}}

    second = await read_file(path, **first.hints)
    assert [(str(row["de"]), str(row["us"])) for row in second.records] == [("1234.56", "-1200.00"), ("-11.00", "3.10")]
    assert second.notes == (await read_file(path, infer=False)).notes == []


async def test_trim_leaves_the_inside_of_quotes_alone(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text('a,b\n"x,"\t,""" ,y\n,"" ,z" \n')
    assert (await read_file(tmp_path / "x.csv", trim=True)).records == [{"a": "x,", "b": '" ,y\n," ,z'}]


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        (",value\na,x\nb,3\nc,4\n", 3),
        (",,value\na,b,x\nb,c,3\nc,d,4\n", 3),
        ("id,name,\na,b,\nc,d,remark\ne,f,2\n", 3),
        ("id,name,,,\n1,a,,,\nx,b,see,the,note\n3,c,,,\n4,d,,,\n5,e,,,\n", 5),
        ("quote\nYes\nI came, I saw, I ate, I left, I slept\nNo\nWhy\n", 3),
        ("name\nAda\nBob\nEve\nSmith, John\nDoe, 3\n", 3),
    ],
)
async def test_the_first_line_of_an_ordinary_file_stays_its_header(tmp_path: Path, text: str, rows: int) -> None:
    (tmp_path / "x.csv").write_text(text)
    outcome = await read_file(tmp_path / "x.csv")
    assert len(outcome.records) == rows
    assert outcome.records == (await read_file(tmp_path / "x.csv", header=True)).records
    assert outcome.reasons or not (outcome.warnings or outcome.notes)


async def test_a_title_that_fits_the_columns_is_a_doubt(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text("Statement,,,,\n" + make_table(5))
    outcome = await read_file(tmp_path / "x.csv")
    assert (outcome.records, outcome.hints) == ([], {"skip_lines": 1})
    assert "unclear-layout" in outcome.error

    confirmed = await read_file(tmp_path / "x.csv", header=True)
    assert [record["Statement"] for record in confirmed.records] == ["day", *["2024-01-02"] * 5]
    assert (await read_file(tmp_path / "x.csv", dismiss="unclear-layout")).records == confirmed.records


GROUPS: list[Any] = [["Region", 2023, None, 2024], [None, "Q1", "Q2", "Q1", "Q2"], ["North", 1, 2, 3, 4]]
GROUPED = [{"Region": "North", "2023 Q1": 1, "2023 Q2": 2, "2024 Q1": 3, "2024 Q2": 4}]


@pytest.mark.slow
async def test_a_merged_header_below_a_title_is_found(tmp_path: Path) -> None:
    rows = [["Sales"], *GROUPS, ["Total", 1, 2, 3, 4], [], ["Source: us"]]
    path = write_sheet(tmp_path / "x.xlsx", rows, "A1:E1 A2:A3 B2:C2 D2:E2")
    first = await read_file(path, "Sheet")
    assert "seems to end with a row of totals" in first.error
    whole = await read_file(path, "Sheet", skip_footer=0)
    assert whole.notes[0].startswith("header: rows 2 to 3")
    assert [record["Region"] for record in whole.records] == ["North", "Total", "Source: us"]
    assert first.hints == {"skip_footer": {"Sheet": 2}}
    assert (await read_file(path, "Sheet", **first.hints)).records == GROUPED


@pytest.mark.slow
@pytest.mark.parametrize("merges", ["A1:A2 B1:C1 D1:E1", "B1:C1 D1:E1", ""])
async def test_a_header_of_two_rows_is_a_doubt_until_it_is_named(tmp_path: Path, merges: str) -> None:
    path = write_sheet(tmp_path / "x.xlsx", GROUPS, merges)
    first = await read_file(path, sheet="")
    assert "unclear-layout" in first.error
    assert [record["2023"] for record in (await read_file(path, sheet="", header_row=1)).records] == ["Q1", 1]
    assert first.hints == {"header_row": [1, 2]}
    assert await read_file(path, sheet="", **first.hints) == Outcome(GROUPED)


@pytest.mark.slow
async def test_merged_cells_among_the_data_are_no_header(tmp_path: Path) -> None:
    rows: list[Any] = [["team", "name", "goals"], ["red", "Ada", None], [None, "Bob", 2], ["blue", None, 2]]
    outcome = await read_file(write_sheet(tmp_path / "x.xlsx", rows, "A2:A3"), sheet="")
    assert outcome == Outcome([dict(zip(rows[0], row, strict=True)) for row in rows[1:]])


@pytest.mark.parametrize("name", ["x.csv", pytest.param("x.xlsx", marks=pytest.mark.slow)])
@pytest.mark.parametrize("count", [2, 250])
async def test_each_of_several_tables_gets_its_options(tmp_path: Path, name: str, count: int) -> None:
    orders: list[Any] = [["order", "item", "price"], *([f"o{n}", "tea", n] for n in range(count))]
    returns: list[Any] = [["return", "amount", "reason"], ["r1", 2, "cold"], ["r2", 3, "late"]]
    stock: list[Any] = [["item", "shelf", "left"], ["tea", "top", 4]]
    rows = [*orders, ["Total", "", 9], [], [], ["Returns"], *returns, [], *stock]
    path = write_rows(tmp_path / name, rows)
    options: dict[str, Any] = {"sheet": ""} if name == "x.xlsx" else {}

    whole = await read_file(path, dismiss="unclear-layout", **options)
    assert len(whole.records) + len(whole.reasons) == sum(map(bool, rows)) - 1
    first = await read_file(path, **options)
    assert first.records == []
    for remedy, table in zip(first.error.split("to copy only")[1:], (orders, returns, stock), strict=True):
        outcome = await read_file(path, **options, **Outcome(warnings=[remedy]).hints)
        assert [list(outcome.records[0]), *([*map(str, row.values())] for row in outcome.records)] == [
            [*map(str, row)] for row in table
        ]
        assert (outcome.reasons, outcome.warnings, outcome.notes) == ([], [], [])


@pytest.mark.parametrize("name", ["x.csv", pytest.param("x.xlsx", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "rows",
    [
        [["Ada", "red", "unknown"], ["Bob", "red", 2], ["Eve", "red", 3]],
        [["Ada", "red", 1], [], ["Bob", "red", ""], ["Eve", "red", 3]],
        [["Ada", "red", "x"], [], ["Bob", "red", "y"], ["Eve", "red", "z"]],
        [["Ada", "red", 1], ["Al", "red", 1], ["Jo", "red", "ill"], [], ["Bob", "red", "ill"], ["Eve", "red", 3]],
    ],
)
async def test_gaps_and_texts_among_the_data_get_no_hint(tmp_path: Path, name: str, rows: list[Any]) -> None:
    path = write_rows(tmp_path / name, [["name", "team", "goals"], *rows])
    outcome = await read_file(path, "Sheet" if name == "x.xlsx" else "")
    assert outcome.records
    assert (outcome.warnings, outcome.notes) == ([], [])


async def test_joined_exports_are_one_table(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_text(make_table(3) + "\n" + make_table(3))
    assert await read_file(tmp_path / "x.csv") == Outcome(parse_table(make_table(3)) * 2)

    (tmp_path / "x.csv").write_text(make_table(3) + "\nRefunds\n" + make_table(3))
    assert "unclear-layout" in (await read_file(tmp_path / "x.csv")).error


@pytest.mark.parametrize("name", ["x.csv", pytest.param("x.xlsx", marks=pytest.mark.slow)])
async def test_a_file_without_a_header_may_have_several_tables(tmp_path: Path, name: str) -> None:
    path = write_rows(tmp_path / name, [["item", "price"], ["tea", 1], ["jam", 2], [], ["shelf", "left"], ["top", 4]])
    options: dict[str, Any] = {"sheet": "", "header_row": 0} if name == "x.xlsx" else {"header": False}
    assert len((await read_file(path, **options)).records) == 5


@pytest.mark.slow
async def test_only_a_copied_formula_needs_its_result(tmp_path: Path) -> None:
    path = write_sheet(tmp_path / "x.xlsx", [["item", "price"], ["tea", 1], ["Total", "=SUM(B2:B2)"]])
    stopped = await read_file(path, sheet="")
    assert stopped.records == []
    assert "uncomputed-formulas" in stopped.error
    assert await read_file(path, sheet="", skip_footer=1) == Outcome([{"item": "tea", "price": 1}])


async def test_text_with_the_suffix_of_a_workbook_is_named(tmp_path: Path) -> None:
    (tmp_path / "x.xlsx").write_text(make_table(2))
    assert 'use plugin = "csv"' in (await read_file(tmp_path / "x.xlsx", sheet="")).error


ITEMS = [{"n": 1}, {"n": 2}]


@pytest.mark.parametrize(
    ("document", "path"),
    [
        ({"type": "FeatureCollection", "id": "map", "features": ITEMS[:1]}, "features"),
        ({"ok": True, "result": {"fields": ITEMS, "rows": ITEMS * 2}}, "result.rows"),
        ({"order_id": 7, "lines": ITEMS}, ""),
        ({"name": "Ada", "tags": ["a", "b"]}, ""),
    ],
)
async def test_a_document_stays_one_row_and_suggests_its_list(tmp_path: Path, document: Any, path: str) -> None:
    (tmp_path / "x.json").write_text(json.dumps(document))
    outcome = await read_file(tmp_path / "x.json")
    assert outcome.records == [document]
    assert outcome.hints == ({"records": path} if path else {})


async def test_a_document_that_is_too_large_suggests_its_list(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_source, "MAX_LINE_BYTES", 10_000)
    (tmp_path / "x.json").write_text(json.dumps({"features": ITEMS * 30_000}))
    assert (await read_file(tmp_path / "x.json")).hints == {"records": "features"}
