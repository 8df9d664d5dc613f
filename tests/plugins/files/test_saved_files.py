"""A table as a spreadsheet saves it gives the rows of the clean file, or a message that names the cause."""

import csv
import datetime as dt
import gzip
import io
from decimal import Decimal

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from collect_node.plugin import Permanent
from plugins.files.formats.csv import CsvSource
from tests.plugins.files.outcomes import read_file, write_rows
from tests.plugins.files.typed_copy import copy_to_parquet

FORMATS = ["x.csv", pytest.param("x.xlsx", marks=pytest.mark.slow)]


async def copy_text(folder, text, name="x.csv", **options):
    (folder / name).write_bytes(gzip.compress(text.encode()) if name.endswith(".gz") else text.encode())
    return await copy_to_parquet(CsvSource, CsvSource.Options(path=name, **options), folder)


async def read_rows(path, rows, **options):
    return await read_file(write_rows(path, rows), **({"sheet": ""} if path.suffix == ".xlsx" else {}), **options)


@pytest.mark.parametrize(
    ("saved", "clean"),
    [
        ("10,5|3", "10.5|3"),
        ("1.234,50|-0,25", "1234.50|-0.25"),
        ("1,234.50|NA|7.00", "1234.50|NA|7.00"),
        ("31.01.2024|1.2.2024", "2024-01-31|2024-02-01"),
        ("2024/01/31|2024/02/01", "2024-01-31|2024-02-01"),
        ("31 Jan 2024|1 February 2024", "2024-01-31|2024-02-01"),
        ("01/31/2024 1:05 PM|02/01/2024 9:00 AM", "2024-01-31 13:05:00|2024-02-01 09:00:00"),
        ("31.01.2024 10:00 +01:00", "2024-01-31T09:00:00Z"),
    ],
)
async def test_a_column_with_one_reading_gets_it(tmp_path, saved, clean):
    copies = [
        await copy_text(tmp_path, "name;value\n" + "".join(f"x;{value}\n" for value in values.split("|")))
        for values in (saved, clean)
    ]
    assert copies[0].rows == copies[1].rows
    assert copies[0].schema.fields[1].type == copies[1].schema.fields[1].type


@pytest.mark.parametrize(
    "values",
    [
        "01/02/2024|03/04/2024", "1,2|3,4,5", "31.01.24|01.02.24", "+49,5|3,5", "01,5|2,5", "1 200,5|3,5",
        "1.2.3|4.5.6", "2024.01.15|2024.02.01", "192.168.100.200|10.100.200.250", "31.01.2024|soon", "1,5|2.5",
    ],
)  # fmt: skip
async def test_other_columns_stay_text(tmp_path, values):
    copy = await copy_text(tmp_path, "price;value\n" + "".join(f"1,50;{value}\n" for value in values.split("|")))
    assert [row["value"] for row in copy.rows] == values.split("|")


@pytest.mark.parametrize(
    ("others", "value", "expected"),
    [
        ("12,50;x", "1.200", 1200),
        ("12,50;x", "1,200", Decimal("1.200")),
        ("12.50;x", "1.200", Decimal("1.200")),
        ("12.50;x", "1,200", 1200),
        ("12;x", "1.200", Decimal("1.200")),
        ("12;x", "1,200", "1,200"),
        ("12,50;0.5", "1.200", "1.200"),
        ("31/01/2024;x", "01/02/2024", dt.date(2024, 2, 1)),
    ],
)
async def test_a_column_with_two_readings_follows_the_others(tmp_path, others, value, expected):
    assert (await copy_text(tmp_path, f"a;b;value\n{others};{value}\n")).rows[0]["value"] == expected


@pytest.mark.parametrize("types", [{"price": "decimal(9,2)"}, {"count": "number"}])
async def test_a_declared_column_belongs_to_the_same_file(tmp_path, types):
    copy = await copy_text(tmp_path, "price;count\n12,50;1.200\n", types=types)
    assert copy.rows == [{"price": Decimal("12.50"), "count": 1200}]


async def test_the_note_on_an_unclear_column_gives_its_type(tmp_path):
    (tmp_path / "x.csv").write_text("day\n01/02/2024\n")
    hints = (await read_file(tmp_path / "x.csv")).hints
    assert hints == {"types": {"day": "date"}, "formats": {"day": "%d/%m/%Y"}}
    assert (await read_file(tmp_path / "x.csv", **hints)).records == [{"day": "2024-02-01"}]


@pytest.mark.costly
@pytest.mark.parametrize("name", ["x.csv", "x.csv.gz"])
async def test_a_large_file_is_read_alike_beyond_its_sample(tmp_path, name):
    line = f"{'x' * 100};2,50;3\n"
    text = f"name;price;count\n{line * 12_000};;\na;2,50;1.200\nb;2,50;1.5\n{line * 12_000}Total;60.005,00;\n"
    copy = await copy_text(tmp_path, text, name)
    assert (len(copy.rows), sum(row["count"] for row in copy.rows)) == (24_001, 73_200)
    assert [code for code, _ in copy.letters] == ["type"]
    assert copy.dropped == {"an empty row": 1, "a row of totals": 1}
    assert copy.columnar_rows > 10_000


ORDERS = [["id", "city", "count", "amount"], *([n, f"c{n}", n + 1, n * 2.5] for n in range(1, 7))]
FIRMS = [["firm", "stations", "staff"], *([f"f{n}", n, 10 * n] for n in range(1, 7))]
HOURS = [["client", "hours", "calls"], *([f"c{n}", "1:30", n] for n in range(1, 7))]


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize(
    ("table", "last", "verdict"),
    [
        (ORDERS, ["Total", "", 27, 52.5], "total"),
        (ORDERS, ["Σ", "", 27, 52.5], "total"),
        (ORDERS, ["", "Summe", "", 52.5], "total"),
        (ORDERS, ["Total", "", 4.5, 52.5], "total"),
        (FIRMS, ["Total", 21, 210], "total"),
        (FIRMS, ["All firms", 21, 210], "total"),
        (ORDERS, ["Total", "", 99, 999], "likely"),
        (ORDERS, ["", "", 27, 52.5], "likely"),
        (ORDERS, ["", "", "", 52.5], "likely"),
        (HOURS, ["Total", "9:00", 21], "total"),
        (HOURS, ["Total", "1:30", 7], "data"),
        (FIRMS, ["Average", 3.5, 35], "data"),
        (FIRMS, ["Total", 8, 90], "data"),
        (FIRMS, ["f7", 21, 70], "data"),
        (ORDERS, [7, "Total", 8, 52.5], "data"),
        (ORDERS, [7, "", 27, 52.5], "likely"),
        (ORDERS, [7, "", 3, 1], "data"),
    ],
)
async def test_the_last_row_is_judged(tmp_path, name, table, last, verdict):
    outcome = await read_rows(tmp_path / name, [*table, last])
    if verdict == "likely":
        assert outcome.hints == {"skip_footer": 1}
        assert "unclear-layout" in outcome.error
    else:
        assert (len(outcome.records), bool(outcome.notes)) == ((6, True) if verdict == "total" else (7, False))
    if verdict != "data":
        assert len((await read_rows(tmp_path / name, [*table, last], skip_footer=0)).records) == 7


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize(
    ("rows", "footer"),
    [
        ([*FIRMS, ["Total", 21, 210], ["Average", 3.5, 35]], 2),
        ([["firm", "staff"], ["Shell", 10], ["BP", 20], ["Total Quality Ltd", 30]], 1),
    ],
)
async def test_an_end_that_may_be_totals_is_a_doubt(tmp_path, name, rows, footer):
    outcome = await read_rows(tmp_path / name, rows)
    assert "unclear-layout" in outcome.error
    assert outcome.hints == {"skip_footer": footer}


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize(
    ("first", "is_header"),
    [
        ([7, "Oslo", 3], False),
        ([2024, "Oslo", ""], True),
        (["id", 2023, 2024], True),
        ([0, 1, 2], True),
        (["id", "city", 3], True),
    ],
)
async def test_a_first_row_that_looks_like_data_is_a_doubt(tmp_path, name, first, is_header):
    rows = [first, [8, "Leeds", 5], [9, "Turku", 4]]
    outcome = await read_rows(tmp_path / name, rows)
    assert ("unclear-layout" not in outcome.error) is is_header
    assert len((await read_rows(tmp_path / name, rows, **outcome.hints)).records) == (2 if is_header else 3)


@pytest.mark.parametrize("name", FORMATS)
async def test_a_row_of_units_is_a_doubt(tmp_path, name):
    rows = [ORDERS[0], ["", "", "pieces", "EUR"], *ORDERS[1:]]
    outcome = await read_rows(tmp_path / name, rows)
    assert "units" in outcome.error
    assert len((await read_rows(tmp_path / name, rows, **outcome.hints)).records) == 6


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (";;\n  \na;b;c\n;;\n1;2;3\n \t\n ; ; \n", [{"a": "1", "b": "2", "c": "3"}]),
        ('a\n""\n  \nx\n', [{"a": ""}, {"a": "x"}]),
        ('a, b, c\n x, "1, 2",  y \nz, ,\n', [{"a": " x", "b": "1, 2", "c": " y "}, {"a": "z", "b": "", "c": ""}]),
        ("a, b, c\nx,, y\n", [{"a": "x", "b": "", "c": "y"}]),
        ("a,b\nx, y\n", [{"a": "x", "b": " y"}]),
        ("a, b\nx,y\n", [{"a": "x", " b": "y"}]),
    ],
)
async def test_blank_rows_and_spaces_after_delimiters(tmp_path, text, expected):
    (tmp_path / "x.csv").write_text(text)
    outcome = await read_file(tmp_path / "x.csv")
    assert (outcome.records, outcome.reasons, outcome.error) == (expected, [], "")


ROWS = st.lists(
    st.tuples(
        st.sampled_from(["Oslo", "St. John, NB", "Total", "Köln"]),
        st.dates(dt.date(1990, 1, 1), dt.date(2040, 1, 1)),
        st.integers(0, 10**7),
        st.decimals(-(10**6), 10**6, places=2),
    ),
    min_size=1,
    max_size=30,
)


def spell_number(number, decimal_mark, has_groups):
    text = f"{number:,}" if has_groups else str(number)
    return text.translate(str.maketrans(".,", ",.")) if decimal_mark == "," else text


@pytest.mark.slow
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None, max_examples=100)
@given(
    rows=ROWS,
    separator=st.sampled_from([",", ";", "\t", ", ", "; "]),
    decimal_mark=st.sampled_from(".,"),
    has_groups=st.booleans(),
    layout=st.sampled_from(["%Y-%m-%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%Y/%m/%d", "%d %b %Y"]),
    title=st.sampled_from(["", "Sales\n\n", "Sales 2024\nby city\n"]),
    label=st.sampled_from(["", "Total", "Summe", "合计"]),
    blank_rows=st.sets(st.integers(0, 32), max_size=3),
)
async def test_any_spelling_gives_the_clean_table(
    tmp_path, *, rows, separator, decimal_mark, has_groups, layout, title, label, blank_rows
):
    def format_line(cells):
        text = io.StringIO()
        csv.writer(text, delimiter=separator[0], lineterminator="\0").writerows([cell] for cell in cells)
        return separator.join("" if cell == '""' else cell for cell in text.getvalue().split("\0")[:-1]) + "\n"

    def spell(*numbers):
        return [spell_number(number, decimal_mark, has_groups) for number in numbers]

    names = ["city", "day", "count", "amount"]
    lines = [format_line([city, day.strftime(layout), *spell(*numbers)]) for city, day, *numbers in rows]
    if label:
        lines.append(format_line([label, "", *spell(sum(row[2] for row in rows), sum(row[3] for row in rows))]))
    for index in blank_rows:
        lines.insert(index, format_line([""] * 4))
    text = title + format_line(names) + "".join(lines)

    try:
        copy = await copy_text(tmp_path, text)
    except Permanent as error:
        assert label or title, text
        assert "skip_" in str(error), text  # noqa: PT017
        return

    has_two_readings = layout in ("%d/%m/%Y", "%m/%d/%Y") and all(row[1].day <= 12 for row in rows)
    expected = [(city, day.strftime(layout) if has_two_readings else day, *numbers) for city, day, *numbers in rows]
    assert copy.rows == [dict(zip(names, row, strict=True)) for row in expected], text
    assert not copy.letters
