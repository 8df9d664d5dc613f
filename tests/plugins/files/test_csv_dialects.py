"""CSV as people and their programs write it: what is recognised, what an option says, and what is refused."""

import gzip
import io
import zipfile
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from collect_node.plugin import CollectContext, Dropped, Permanent, Range, Since
from collect_node.plugin.testing import FolderRoots, check_source, make_context
from plugins.files.formats.csv import CsvSource
from plugins.shared.options.decoding import decode_options
from tests.plugins.sample_data import collect_drops, collect_run, make_request

ROWS = [{"id": "1", "town": "Ulm"}, {"id": "2", "town": "Bern"}]
TABLE = b"id,town\n1,Ulm\n2,Bern\n"


async def read_csv(folder: Path, data: bytes, shards: int = 1, **options: Any) -> tuple[list[Any], list[Any]]:
    name = options.setdefault("path", "x.csv")
    (folder / name).write_bytes(data)
    chosen = decode_options(CsvSource.Options, options)
    _, records, rejected = await collect_run(CsvSource, chosen, folder, make_request(hints={"shards": shards}))
    return records, [letter.raw for letter in rejected]


@pytest.mark.costly
@pytest.mark.parametrize("pack", [bytes, gzip.compress], ids=["plain", "packed"])
@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize(
    ("data", "options"),
    [
        (b"id;town\n1;Ulm\n2;Bern\n", {}),
        (b"id\ttown\n1\tUlm\n2\tBern\n", {}),
        (b"sep=;\r\nid;town\r\n1;Ulm\r\n2;Bern\r\n", {}),
        (b"sep=;\nid;town\n1;Ulm\n2;Bern\n", {"delimiter": ";"}),
        (b"id||town\n1||Ulm\n2||Bern\n", {"delimiter": "||"}),
        (b"id,town\r1,Ulm\r2,Bern\r", {}),
        ("id\ttown\n1\tUlm\n2\tBern\n".encode("utf-16"), {}),
        ("id,town\n1,Ulm\n2,Bern\n".encode("utf-16-le"), {"encoding": "utf-16-le"}),
        (b"Report of the week\n\nid,town\n1,Ulm\n2,Bern\n", {"skip_lines": 2}),
        (b"id,town\nkey,name\n1,Ulm\n2,Bern\nsum,2\n", {"skip_below_header": 1, "skip_footer": 1}),
        (b'# a 5" note\nid,town\n1,Ulm\n#,"open\n2,Bern\n', {"comment": "#"}),
        (b"id, town\n1, Ulm \n2, Bern\n", {"trim": True}),
        (b"id,town\n1,Ulm,\n2,Bern,\n", {}),
        (b"id,town\n1,Ulm\nid,town\n2,Bern\n", {}),
    ],
    ids=["semicolon", "tab", "sep", "sep-said", "two", "cr", "utf-16", "utf-16-le", "title", "units", "comment", "trim",
         "comma-at-end", "header-again"],
)  # fmt: skip
async def test_each_dialect_gives_the_same_rows(
    tmp_path: Path, data: bytes, options: dict[str, Any], shards: int, pack: Any
) -> None:
    assert await read_csv(tmp_path, pack(data), shards, path="x", **options) == (ROWS, [])


async def test_a_delimiter_of_two_characters_may_stand_within_quotes(tmp_path: Path) -> None:
    data = 'a||b\n"x||y"||ü|z\n'.encode()
    assert await read_csv(tmp_path, data, delimiter="||") == ([{"a": "x||y", "b": "ü|z"}], [])


async def test_backslashes_escape(tmp_path: Path) -> None:
    data = b'a,b\n"say \\"hi\\", go",\\N\n"ends with \\\\","\\N"\n'
    records, rejected = await read_csv(tmp_path, data, escape="\\", null=["\\N"])
    assert records == [{"a": 'say "hi", go', "b": None}, {"a": "ends with \\", "b": "N"}]
    assert not rejected


@pytest.mark.parametrize(
    ("quoted", "expected"), [(True, [None, None, None]), (False, ["", None, "NA"])], ids=["null", "text"]
)
async def test_null_may_depend_on_quotes(tmp_path: Path, quoted: bool, expected: list[Any]) -> None:
    data = b'id,a,b,c\n1,"",,"NA"\n2,x,"\n\n","a,,b"\n'
    records, _ = await read_csv(tmp_path, data, null=["", "NA"], quoted_null=quoted)
    assert [records[0][name] for name in "abc"] == expected
    assert records[1] == {"id": "2", "a": "x", "b": "\n\n", "c": "a,,b"}


async def test_a_null_text_keeps_its_spelling_in_the_header_and_in_dead_letters(tmp_path: Path) -> None:
    data = b",EU,NA\n1,NA,2\n2,NA\n3,NA,caf\xe9\n"
    records, rejected = await read_csv(tmp_path, data, null=["", "NA"], quoted_null=False)
    assert records == [{"column_1": "1", "EU": None, "NA": "2"}]
    assert rejected == [{"column_1": "3", "EU": "NA", "NA": "caf\ufffd"}, {"column_1": "2", "EU": "NA"}]


async def test_an_unquoted_null_is_outside_of_every_range(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_bytes(b"code,n\nb,1\n,2\n")
    request = make_request(mode="range", range=Range(field="code", from_="a", to="\uffff"), ranges=[("a", "\uffff")])
    options = CsvSource.Options(path="x.csv", null=[""], quoted_null=False)
    _, records, _ = await collect_run(CsvSource, options, tmp_path, request)
    assert records == [{"code": "b", "n": "1"}]


async def test_a_malformed_line_is_located_after_rows_with_types(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_bytes(b'id,tags\n1,"[1,\n2]"\n2,"x"y\n3,[]\n')
    options = CsvSource.Options(path="x.csv", types={"id": "integer", "tags": "json"})
    _, records, rejected = await collect_run(CsvSource, options, tmp_path)
    assert records == [{"id": 1, "tags": [1, 2]}, {"id": 3, "tags": []}]
    assert [letter.reason.partition(":")[0] for letter in rejected] == ["x.csv, line 4"]


async def test_short_rows_are_filled_if_the_task_says_so(tmp_path: Path) -> None:
    data = b"id,town,note\n1,Ulm\n2\n"
    assert await read_csv(tmp_path, data) == ([], [{"id": "1", "town": "Ulm"}, {"id": "2"}])
    records, _ = await read_csv(tmp_path, data, null_padding=True)
    assert records == [{"id": "1", "town": "Ulm", "note": None}, {"id": "2", "town": None, "note": None}]


@pytest.mark.parametrize("pack", [bytes, gzip.compress], ids=["plain", "packed"])
@pytest.mark.parametrize("shards", [1, 4])
async def test_stray_quotes_cost_one_line_each(tmp_path: Path, shards: int, pack: Any) -> None:
    lines = [f"{number},plain,text" for number in range(3000)]
    lines[10], lines[500], lines[2999] = '10,"5 inch,text', '500,"5"x,text', '2999,"open,text'
    lines[20] = '20,"two\nlines",text'
    records, rejected = await read_csv(tmp_path, pack("\n".join(["a,b,c", *lines]).encode()), shards, path="x")
    assert [record["a"] for record in records] == [str(n) for n in range(3000) if n not in (10, 500, 2999)]
    assert rejected == [lines[10], lines[500], lines[2999]]


async def test_types_make_numbers_and_dates(tmp_path: Path) -> None:
    lines = ("id;price;sold;ok;more;zip", "1;1.234,5;31.01.2024;yes;[1];01067", "2;10;;no;null;80331")
    data = "\n".join([*lines, "x;1,5;1.2.2024;maybe;1;1"]).encode()
    types = {"id": "integer", "price": "number", "sold": "date", "ok": "boolean", "more": "json"}
    records, rejected = await read_csv(tmp_path, data, types=types)
    assert records == [
        {"id": 1, "price": 1234.5, "sold": "2024-01-31", "ok": True, "more": [1], "zip": "01067"},
        {"id": 2, "price": 10, "sold": None, "ok": False, "more": None, "zip": "80331"},
    ]
    assert [type(record["price"]) for record in records] == [float, float]
    assert rejected == [{"id": "x", "price": "1,5", "sold": "1.2.2024", "ok": "maybe", "more": "1", "zip": "1"}]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"<!DOCTYPE html>\n<html><body>sign in</body></html>\n", "a web page"),
        (b"PAR1\x15\x04\x15", 'use plugin = "parquet"'),
        (b'{"id": 1}\n{"id": 2}\n', 'use plugin = "jsonl"'),
        (b'[{"id": 1},\n {"id": 2}]\n', 'a JSON array; use plugin = "json"'),
        ("id,town\n1,Ulm\n".encode("utf-16-le"), 'encoding = "utf-16-le"'),
        (
            b"Report of the week\nfrom Monday\n\nid,town,note\nx,Ulm,a\ny,Bern,b\nz,Rom,c\n",
            "set skip_lines = 3",
        ),
    ],
)
async def test_a_file_that_is_not_a_table_is_refused(tmp_path: Path, data: bytes, message: str) -> None:
    with pytest.raises(Permanent, match=message):
        await read_csv(tmp_path, data)


DAYS = b"id,day\n1,31.12.2023\n2,01.01.2024\n3,31.01.2024\n4,01.02.2024\n5,\n"
JANUARY = Range(field="day", from_="2024-01-01", to="2024-02-01")


@pytest.mark.parametrize("step", [None, "week"])
async def test_a_range_filters_dates_in_a_local_format(tmp_path: Path, step: str | None) -> None:
    (tmp_path / "x.csv").write_bytes(DAYS)
    request = make_request(mode="range", range=Range(field="day", from_="2024-01-01", to="2024-02-01", step=step))
    options = CsvSource.Options(path="x.csv")
    _, records, _ = await collect_run(CsvSource, options, tmp_path, request)
    assert [record["day"] for record in records] == ["01.01.2024", "31.01.2024"]
    dropped = await collect_drops(CsvSource, options, tmp_path, request)
    outside = [] if step else [Dropped("outside of the range", 2, "31.12.2023", expected=True)]
    assert dropped == [*outside, Dropped("no value in 'day'", 1)]


async def test_a_range_filters_numbers_with_a_decimal_comma(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_bytes(b"id;price\n1;0,5\n2;1,5\n3;9\n4;9,99\n5;12,00\n")
    request = make_request(mode="range", range=Range(field="price", from_=1, to=10))
    _, records, _ = await collect_run(CsvSource, CsvSource.Options(path="x.csv"), tmp_path, request)
    assert [record["price"] for record in records] == ["1,5", "9", "9,99"]


@pytest.mark.parametrize("step", [None, "day"])
async def test_values_that_cannot_be_compared_are_counted(tmp_path: Path, step: str | None) -> None:
    (tmp_path / "x.csv").write_bytes(b"id,day\n1,first\n2,second\n")
    request = make_request(mode="range", range=Range(field="day", from_="2024-01-01", to="2024-02-01", step=step))
    dropped = await collect_drops(CsvSource, CsvSource.Options(path="x.csv"), tmp_path, request)
    assert dropped == [Dropped("no value in 'day' that can be compared with the range", 2, "first")]


async def test_an_ambiguous_date_format_must_be_given(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_bytes(b"id,day\n1,01/02/2024\n2,03/01/2024\n")
    request = make_request(mode="range", range=JANUARY)
    with pytest.raises(
        Permanent, match=r'%d/%m/%Y or as %m/%d/%Y; say which, for example formats = {day = "%d/%m/%Y"}'
    ):
        await collect_run(CsvSource, CsvSource.Options(path="x.csv"), tmp_path, request)
    options = CsvSource.Options(path="x.csv", formats={"day": "%m/%d/%Y"})
    _, records, _ = await collect_run(CsvSource, options, tmp_path, request)
    assert [record["id"] for record in records] == ["1"]


async def test_a_cursor_is_compared_with_times_of_a_log(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_bytes(
        b"id,at\n1,31/Jan/2024:10:00:00 +0000\n2,31/Jan/2024:11:00:00 +0000\n3,01/Feb/2024:00:10:00 +0000\n"
    )
    request = make_request(mode="incremental", since=Since("at", "2024-01-31T10:00:00Z"))
    _, records, _ = await collect_run(CsvSource, CsvSource.Options(path="x.csv"), tmp_path, request)
    assert [record["id"] for record in records] == ["2", "3"]


async def test_only_the_tables_in_an_archive_are_read(tmp_path: Path) -> None:
    def archive(**members: str) -> bytes:
        data = io.BytesIO()
        with zipfile.ZipFile(data, "w") as zip_file:
            for name, text in members.items():
                zip_file.writestr(name.replace("_", "."), text)
        return data.getvalue()

    packed = archive(README_txt="read me\n", x_csv=TABLE.decode())
    assert await read_csv(tmp_path, packed, path="x.zip") == (ROWS, [])
    packed = archive(README_txt="read me\n", x_dat=TABLE.decode())
    with pytest.raises(Permanent, match=r"it has README.txt, x.dat; name them in the option member"):
        await read_csv(tmp_path, packed, path="x.zip")
    assert await read_csv(tmp_path, packed, path="x.zip", member="*.dat") == (ROWS, [])


async def test_the_name_of_the_file_may_be_a_field(tmp_path: Path) -> None:
    for shop in ("north", "south"):
        (tmp_path / shop).mkdir()
        (tmp_path / shop / "x.csv").write_bytes(b"sold\n5\n")
    options = CsvSource.Options(path="*/x.csv", file_field="shop")
    _, records, _ = await collect_run(CsvSource, options, tmp_path)
    assert [record["shop"] for record in records] == ["north/x.csv", "south/x.csv"]


@pytest.mark.slow
async def test_a_header_of_very_many_columns_is_read_at_once(tmp_path: Path) -> None:
    """Each comparison with all other names took hours."""
    names = ",".join(f"c{number}" for number in range(300_000))
    records, _ = await read_csv(tmp_path, f"{names}\n{names}x\n".encode())
    assert len(records[0]) == 300_000


@pytest.mark.parametrize(
    ("text", "expected", "warning"),
    [
        ("\n2020,2025\n5,6\n", [{"2020": "5", "2025": "6"}], ""),
        ("2023,2024\n5,6\n", [{"2023": "5", "2024": "6"}], ""),
        ("land,2023\nNO,6\n", [{"land": "NO", "2023": "6"}], ""),
        ('"x";"x"\n"r1";1;2\n', [{"row_name": "r1", "x": "1", "x_1": "2"}], "one field more"),
        ('a,b\n1,2,"\n"\n3,4, \n', [{"a": "1", "b": "2"}, {"a": "3", "b": "4"}], ""),
    ],
)
@pytest.mark.parametrize("name", ["x.csv", "x.csv.gz"])
async def test_a_doubtful_header_is_reported(
    tmp_path: Path, name: str, text: str, expected: list[Any], warning: str
) -> None:
    (tmp_path / name).write_bytes(gzip.compress(text.encode()) if name.endswith(".gz") else text.encode())
    options, roots = CsvSource.Options(path=name), FolderRoots(tmp_path)
    await check_source(CsvSource, options, roots=roots, expected=expected)
    source, warnings, request = CsvSource(), list[str](), make_request()
    await source.initialize(replace(make_context(options, roots=roots), warn=warnings.append))
    for plan in await source.plan(request):
        assert [batch async for batch in source.collect(CollectContext(request=request, shard=plan))]
    await source.shutdown()
    assert [warning in line for line in warnings] == [True] * bool(warning)


async def test_a_file_without_a_header_gets_numbered_columns(tmp_path: Path) -> None:
    records, _ = await read_csv(tmp_path, b"0.5,a\n0.5,a\n", header=False)
    assert records == [{"column_1": "0.5", "column_2": "a"}] * 2


async def test_one_long_row_does_not_shift_the_columns(tmp_path: Path) -> None:
    records, rejected = await read_csv(tmp_path, b'"a","b"\n"1","2","3"\n"4","5"\n"6","7"\n')
    assert (records, len(rejected)) == ([{"a": "4", "b": "5"}, {"a": "6", "b": "7"}], 1)
