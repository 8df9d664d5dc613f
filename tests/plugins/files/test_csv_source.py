import csv
import gzip
import io
import zipfile
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from collect_node.plugin import CollectContext, CollectError, Permanent, Range, Retryable, Since
from collect_node.plugin.testing import FolderRoots, count_records, make_context
from plugins.files.formats.csv import CsvSource
from plugins.files.formats.csv_dialect import CsvOptions
from plugins.files.reading.shards import parse_segments
from plugins.shared.options.decoding import OptionErrors, decode_options
from tests.plugins.sample_data import collect_run, make_request
from tests.support.outside_data import NYCFLIGHTS, needs_flights

CELLS = st.text(alphabet='ab,;"\n\r é\u2028\x0b\x1c\x85', max_size=6)


def make_options(**changes: Any) -> CsvOptions:
    return CsvOptions(**{"path": "x.csv", **changes})


async def read_csv(folder: Path, data: bytes, **changes: Any) -> tuple[list[Any], list[Any]]:
    (folder / "x.csv").write_bytes(data)
    shards = changes.pop("shards", 3)
    _, records, rejected = await collect_run(
        CsvSource, make_options(**changes), folder, make_request(hints={"shards": shards})
    )
    return records, rejected


@pytest.mark.slow
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None, max_examples=150)
@given(
    rows=st.lists(st.lists(CELLS, min_size=2, max_size=2), max_size=30),
    end=st.sampled_from(["\n", "\r\n"]),
    bom=st.booleans(),
    trailing=st.booleans(),
    shards=st.integers(1, 6),
)
async def test_shards_never_tear_a_record(
    tmp_path: Path, rows: list[list[str]], end: str, bom: bool, trailing: bool, shards: int
) -> None:
    text = io.StringIO(newline="")
    writer = csv.writer(text, lineterminator=end, quoting=csv.QUOTE_ALL)
    writer.writerows([["p", "q"], *rows])
    data = text.getvalue().removesuffix("" if trailing else end).encode()
    records, rejected = await read_csv(tmp_path, (b"\xef\xbb\xbf" if bom else b"") + data, shards=shards)
    assert [[record["p"], record["q"]] for record in records] == [row for row in rows if "".join(row).strip(" \t")]
    assert not rejected


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"", []),
        (b"a,b\n", []),
        (b"a,b", []),
        (b"a,b\r\n1,2\r\n\r\n3,4", [{"a": "1", "b": "2"}, {"a": "3", "b": "4"}]),
        (b'a,b\n5" pipe,x\n7" pipe,y\n', [{"a": '5" pipe', "b": "x"}, {"a": '7" pipe', "b": "y"}]),
        (b',b\n"",NA\n', [{"column_1": "", "b": "NA"}]),
        (b"a,b\nx\x00y,\xe2\x80\xa8\n", [{"a": "x\x00y", "b": "\u2028"}]),
        (b"\n\n", []),
        (b"\r\n\na,b\n1,2\n", [{"a": "1", "b": "2"}]),
    ],
)
async def test_edge_cases_are_parsed(tmp_path: Path, data: bytes, expected: list[Any]) -> None:
    assert await read_csv(tmp_path, data) == (expected, [])


async def test_options_change_the_reading(tmp_path: Path) -> None:
    data = "1;'a;b';NA\n2;'it''s';\n".encode("cp1252")
    records, _ = await read_csv(
        tmp_path,
        data,
        header=False,
        columns=["n", "t", "v"],
        delimiter=";",
        quotechar="'",
        encoding="cp1252",
        null=["NA", ""],
    )
    assert records == [{"n": "1", "t": "a;b", "v": None}, {"n": "2", "t": "it's", "v": None}]


async def test_a_file_with_fewer_bytes_than_shards_is_read(tmp_path: Path) -> None:
    records, _ = await read_csv(tmp_path, b"1,x\n2,y\n", header=False, columns=["n", "t"], shards=12)
    assert records == [{"n": "1", "t": "x"}, {"n": "2", "t": "y"}]


async def test_blank_lines_before_a_compressed_header_are_skipped(tmp_path: Path) -> None:
    (tmp_path / "x.csv.gz").write_bytes(gzip.compress(b"\n\na\n" + b"".join(b"%d\n" % n for n in range(9))))
    _, records, _ = await collect_run(
        CsvSource, make_options(path="x.csv.gz"), tmp_path, make_request(hints={"shards": 4})
    )
    assert [record["a"] for record in records] == [str(n) for n in range(9)]


async def test_a_header_in_another_encoding_is_refused(tmp_path: Path) -> None:
    with pytest.raises(Permanent, match="header is not utf-8 text; set the option encoding"):
        await read_csv(tmp_path, "a,gr\u00f6\u00dfe\n1,2\n".encode("cp1252"))


@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("cp1252", "Müller"),
        ("cp1252", "12 €"),
        ("cp1252", "São Paulo, Besançon, Köln, Málaga, Tromsø"),
        ("cp1250", "Łódź, Wrocław, Gdańsk"),
        ("cp1250", "Plzeň, České Budějovice, Třebíč"),
        ("cp1254", "Eskişehir, Muğla, Aydın"),  # noqa: RUF001 -- Turkish
        ("cp1251", "Москва, Новосибирск"),
        ("cp1253", "Αθήνα, Θεσσαλονίκη"),
        ("cp1255", "ירושלים, תל אביב"),
        ("cp932", "東京都, さいたま市"),
        ("gb18030", "北京市, 浙江省, 重庆"),
        ("big5", "臺北市, 高雄市"),
        ("cp949", "서울특별시, 부산"),
    ],
)
async def test_the_error_suggests_the_encoding(tmp_path: Path, encoding: str, text: str) -> None:
    with pytest.raises(Permanent, match=f'probably to "{encoding}"'):
        await read_csv(tmp_path, f'a,"{text}"\n1,2\n'.encode(encoding))
    _, [rejected] = await read_csv(tmp_path, f'a,b\n1,"{text}"\n'.encode(encoding))
    assert rejected.reason.endswith(f'not utf-8 text; set the option encoding, probably to "{encoding}"')


async def test_no_encoding_is_suggested_for_one_damaged_row(tmp_path: Path) -> None:
    _, [rejected] = await read_csv(tmp_path, "a,b\n1,Köln\n2,Zürich\n".encode() + b"3,M\xfcnchen\n")
    assert rejected.reason.endswith("although other lines are; repair the file")


@pytest.mark.parametrize("shards", [1, 3])
async def test_a_quote_that_is_never_closed_costs_one_line(tmp_path: Path, shards: int) -> None:
    records, rejected = await read_csv(tmp_path, b'a,b\n1,x\n2,"y\n3,z\n4,w\n', shards=shards)
    assert records == [{"a": "1", "b": "x"}, {"a": "3", "b": "z"}, {"a": "4", "b": "w"}]
    assert [(letter.raw, "never closed" in letter.reason) for letter in rejected] == [('2,"y', True)]


async def test_what_cannot_be_read_is_set_aside_with_its_place(tmp_path: Path) -> None:
    data = b"a,b\n1,2\n3\n4,5,6\n\xff,7\n8,9\n"
    records, rejected = await read_csv(tmp_path, data, shards=1)
    assert records == [{"a": "1", "b": "2"}, {"a": "8", "b": "9"}]
    assert [(letter.code, letter.raw) for letter in rejected] == [
        ("encoding", {"a": "\ufffd", "b": "7"}),
        ("ragged", {"a": "3"}),
        ("ragged", {"a": "4", "b": "5", "_extra": ["6"]}),
    ]
    assert "1 field, but there are 2 columns" in rejected[1].reason
    assert "x.csv, line " in rejected[1].reason


async def test_a_field_without_end_is_one_dead_letter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("plugins.files.formats.csv_reader.MAX_FIELD_CHARS", 1000)
    data = b"a,b\n1,2\n" + b"3," + b"x" * 2000 + b"\n4,5\n"
    records, rejected = await read_csv(tmp_path, data, shards=1)
    assert records == [{"a": "1", "b": "2"}, {"a": "4", "b": "5"}]
    assert ["a field has more than" in letter.reason for letter in rejected] == [True]


@pytest.mark.slow
async def test_huge_fields_are_read_whole(tmp_path: Path) -> None:
    big = "é\n" * 1_500_000
    records, rejected = await read_csv(tmp_path, f'a,b\n1,"{big}"\n2,x\n'.encode(), shards=2)
    assert [record["a"] for record in records] == ["1", "2"]
    assert records[0]["b"] == big
    assert not rejected


async def plan_source(folder: Path, **changes: Any) -> tuple[CsvSource, list[Any]]:
    source = CsvSource()
    await source.initialize(make_context(make_options(**changes), roots=FolderRoots(folder)))
    return source, list(await source.plan(make_request(hints={"shards": 2})))


async def read_shard(source: CsvSource, plan: Any) -> list[Any]:
    context = CollectContext(request=make_request(), shard=plan)
    return [record async for batch in source.collect(context) for record in batch.records]


async def test_a_growing_file_is_read_up_to_its_planned_size(tmp_path: Path) -> None:
    path = tmp_path / "x.csv"
    path.write_bytes(b"a\n" + b"1\n" * 50)
    source, plans = await plan_source(tmp_path)
    with path.open("ab") as file:
        file.write(b"2\n" * 50)
    collected_records = [record for plan in plans for record in await read_shard(source, plan)]
    assert collected_records == [{"a": "1"}] * 50


@pytest.mark.parametrize(
    ("change", "error", "code"),
    [
        (lambda path: path.unlink(), Retryable, "source-missing"),
        (lambda path: path.write_bytes(b"a\n1\n"), Permanent, "source-changed"),
        (lambda path: path.write_bytes(b"a\n" + b"1234567890\n" * 50), Permanent, "source-changed"),
    ],
    ids=["gone", "shrunk", "rewritten"],
)
async def test_a_file_that_changes_during_the_run_is_an_error(
    tmp_path: Path, change: Any, error: type[CollectError], code: str
) -> None:
    path = tmp_path / "x.csv"
    path.write_bytes(b"a\n" + b"1\n" * 50)
    source, plans = await plan_source(tmp_path)
    change(path)
    with pytest.raises(error) as caught:
        await read_shard(source, plans[1])
    assert caught.value.code == code


async def test_a_compressed_file_that_changes_during_the_run_is_an_error(tmp_path: Path) -> None:
    path = tmp_path / "x.csv.gz"
    path.write_bytes(gzip.compress(b"a\n1\n2\n"))
    source, plans = await plan_source(tmp_path, path="x.csv.gz")
    path.write_bytes(gzip.compress(b"a\n1\n2\n3\n"))
    with pytest.raises(Permanent, match="may have changed"):
        await read_shard(source, plans[0])


@pytest.mark.parametrize("cut", [10, 60])
async def test_damaged_compression_is_a_clear_error(tmp_path: Path, cut: int) -> None:
    data = gzip.compress(b"a\n" + bytes(str(list(range(100))), "ascii").replace(b",", b"\n"))
    (tmp_path / "x.csv.gz").write_bytes(data[:-cut])
    with pytest.raises(Permanent, match="damaged"):
        await collect_run(CsvSource, make_options(path="x.csv.gz"), tmp_path)
    (tmp_path / "x.zip").write_bytes(b"PK not a zip")
    with pytest.raises(Permanent, match="damaged"):
        await collect_run(CsvSource, make_options(path="x.zip"), tmp_path)


@pytest.mark.parametrize(
    ("changes", "mode", "part"),
    [
        ({"path": "none.csv"}, {}, "no such file"),
        ({"path": "*.tsv"}, {}, "no such file"),
        ({"path": "../x.csv"}, {}, "lies outside of its root"),
        ({}, {"mode": "incremental", "since": Since("tim", 5)}, "has no field 'tim'; it has: time, b"),
        ({}, {"mode": "range", "range": Range(field="time", from_=5, to=1)}, "after to"),
        ({}, {"mode": "range", "range": Range(field="time", from_="a", to="b", step=1)}, "leave step out"),
    ],
)
async def test_errors_name_the_problem(tmp_path: Path, changes: Any, mode: Any, part: str) -> None:
    (tmp_path / "x.csv").write_bytes(b"time,b\n1,2\n")
    with pytest.raises(Permanent, match=part):
        await collect_run(CsvSource, make_options(**changes), tmp_path, make_request(**mode))


async def test_a_header_with_a_name_twice_is_read_with_other_names(tmp_path: Path) -> None:
    assert await read_csv(tmp_path, b"a,a,a_1,a\n1,2,3,4\n") == ([{"a": "1", "a_2": "2", "a_1": "3", "a_3": "4"}], [])
    records, rejected = await read_csv(tmp_path, b"a,b,a\n1,2,3\n4,5,6\n", header="skip", columns=["a", "b", "c"])
    assert records == [{"a": "1", "b": "2", "c": "3"}, {"a": "4", "b": "5", "c": "6"}]
    assert not rejected


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
async def test_a_header_that_is_skipped_is_in_no_shard(tmp_path: Path, pack: Any) -> None:
    (tmp_path / "x").write_bytes(pack(b"\na,a\n" + b"".join(b"%d,x\n" % n for n in range(9))))
    renamed = make_options(path="x", header="skip", columns=["n", "t"])
    _, records, rejected = await collect_run(CsvSource, renamed, tmp_path, make_request(hints={"shards": 4}))
    assert ([record["n"] for record in records], rejected) == ([str(n) for n in range(9)], [])


async def test_columns_for_a_header_are_as_many_as_it_has(tmp_path: Path) -> None:
    with pytest.raises(Permanent, match="has 3 columns but the option columns names 2"):
        await read_csv(tmp_path, b"a,b,a\n1,2,3\n", header="skip", columns=["a", "b"])
    assert await read_csv(tmp_path, b"", header="skip", columns=["a", "b"]) == ([], [])


@pytest.mark.parametrize(
    "wrong",
    [
        {"delimiter": "\n"},
        {"delimiter": ",", "quotechar": ","},
        {"escape": "ab"},
        {"columns": ["a"]},
        {"header": False, "columns": ["a", "a"]},
        {"header": "skip"},
        {"header": "skip", "columns": ["a", "a"]},
        {"header": "no", "columns": ["a"]},
        {"encoding": "klingon"},
        {"formats": {"day": "%d.%m"}},
        {"formats": {"day": "%d.%m.%Q"}},
        {"types": {"day": "dat"}},
        {"compression": "rar"},
    ],
)
def test_invalid_options_are_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(OptionErrors) as caught:
        decode_options(CsvOptions, {"path": "x", **wrong})
    assert len(caught.value.problems) == 1
    assert caught.value.problems[0].pointer.split("/")[1] in (*wrong, "columns")


async def test_limits_of_a_batch_are_kept(tmp_path: Path) -> None:
    (tmp_path / "x.csv").write_bytes(b"a\n" + b"".join(b"%d\n" % n for n in range(20_000)))
    source, plans = await plan_source(tmp_path)
    context = CollectContext(request=make_request(), shard=plans[0], batch_records=100)
    sizes = [len(batch.records) async for batch in source.collect(context)]
    assert max(sizes) == 100
    context = CollectContext(request=make_request(), shard=plans[0], batch_bytes=500)
    sizes = [batch.bytes async for batch in source.collect(context)]
    assert max(sizes) < 2000


@needs_flights
@pytest.mark.slow
@pytest.mark.campaign
async def test_flights_by_month_are_all_flights() -> None:
    request = make_request(
        mode="range", range=Range(field="time_hour", from_="2013-01-01", to="2014-02-01", step="month")
    )
    plans, records, rejected = await collect_run(CsvSource, make_options(path="flights.csv.zip"), NYCFLIGHTS, request)
    with zipfile.ZipFile(NYCFLIGHTS / "flights.csv.zip") as archive:
        source = list(csv.DictReader(io.TextIOWrapper(archive.open("flights.csv"), "utf-8", newline="")))
    assert len(plans) == 13
    assert not rejected
    assert len(records) == 336_776
    assert count_records(records) == count_records(source)


@pytest.mark.costly
@needs_flights
@pytest.mark.parametrize("name", ["airlines", "airports", "planes", "weather"])
async def test_real_files_are_read_exactly_in_shards(name: str) -> None:
    plans, records, rejected = await collect_run(
        CsvSource, make_options(path=f"{name}.csv"), NYCFLIGHTS, make_request(hints={"shards": 5})
    )
    with (NYCFLIGHTS / f"{name}.csv").open(newline="") as file:
        source = list(csv.DictReader(file))
    assert len(plans) > 1
    assert (records, rejected) == (source, [])


@pytest.mark.costly
async def test_a_slice_reads_where_its_rows_are(tmp_path: Path) -> None:
    rows = [f"{place * 50},{number}" for place in "abcd" for number in range(1000)]
    (tmp_path / "series.csv").write_text("\n".join(["place,n", *rows]) + "\n")
    source = CsvSource()
    await source.initialize(make_context(make_options(path="series.csv"), roots=FolderRoots(tmp_path)))
    request = make_request(mode="range", range=Range(field="n", from_=0, to=1000, step=2))
    plans = await source.plan(request)
    assert len(plans) == 500
    read = sum(end - start for plan in plans for _, start, end in parse_segments(plan) if start is not None and end)
    assert read < 100 * (tmp_path / "series.csv").stat().st_size  # of 500 times, if each read all
    context = CollectContext(request=request, shard=plans[250])
    collected_records = [
        (row["place"][0], row["n"]) async for batch in source.collect(context) for row in batch.records
    ]
    assert collected_records == [(place, number) for place in "abcd" for number in ("500", "501")]


async def test_a_rejected_record_is_named_by_its_line(tmp_path: Path) -> None:
    lines = [b"id,note", *[b"1,NA"] * 5000, b"", b'2,"two', b'lines"', b"3", b"x,NA", b'4,"a"b', b"5,ok"]
    _, rejected = await read_csv(tmp_path, b"\n".join([*lines, b""]), types={"id": "int64"}, null=["NA"])
    numbers = sorted(int(item.reason.partition(", line ")[2].partition(":")[0]) for item in rejected)
    assert [lines[number - 1] for number in numbers] == [b"3", b"x,NA", b'4,"a"b']
