"""Workbooks, as openpyxl writes and reads them, and damaged ones."""

import base64
import datetime as dt
import io
import random
import zipfile
import zlib
from pathlib import Path
from typing import Any

import openpyxl
import pytest
from openpyxl.utils.datetime import CALENDAR_MAC_1904, CALENDAR_WINDOWS_1900

from collect_node._plugin.outcomes import NoticeRules
from collect_node.plugin import CollectContext, Permanent
from collect_node.plugin.testing import FolderRoots, check_source, make_context
from plugins.files.formats.excel import ExcelOptions, ExcelSource
from tests.plugins.files.typed_copy import copy_to_parquet
from tests.plugins.sample_data import collect_run, make_request
from tests.support.plugin_contexts import change_context

pytestmark = [pytest.mark.core, pytest.mark.slow]

EARLY_XLS = """
eNq7cF7wwcKNUg8Z0IAdAzPDv/+cDGxIYoxAzAnjCDAA5f//BzFhNAcQ/x8FQwpwcgAjko2VYTfvGXZQHILi+yEDE8MGloNAkoHhERDHMBQw+OXnpSrQ
ETiB3ZDICHKDLZBkZJgDFOFjkAS7SghMJoNJYTC5HqxyD5h0AIv0gklboNoHjFEM5+39tCygqTiCSYkBZCIfmNwO1nMLrNqQQZThBCgV109ghKhlZXAs
ykzMGWISciw8DEsYgBHqnpqXWgTi8zMsZeBiYKgEAt3cXN2UlAcMIsDIXsLw9b8CA8MXWK4+oDAqTl9xRgag+A9UcXZgZGET5wBidPHJTCwMDA0M/xPA
maQVWEC/YYakBcc/4BIZArhAZTc4rwug5HVecB7gAZIpDPxgtiA4JwgA9f5Z+fGSb1KAfTxYpAFqGiilqYIsZfjP0AjSAdTMB5dhAKvVApPaYLIJbKo0
mC0FJkWAyRRIqwWIQhluzWA1LWBZNaA9xmBw2V4dia0BZLe+Dtwh1/rYXhPIXuf+sEpk3XX7hQxKQE+nAPWDYDODDqMO46yZILDTHkYzQkuMu2BSEqP0
4GASgLr9P7Sq42fYC9QDAoIM8/v+/hdiOA32oR2TEMM2kBZgKcOAErqjYBSMglEwCkbBKBgFo2AUDH7ACG2xg/oMoDY9K7RfwA4d1/kLxP9Gh0mGLQhi
yAfCEmCn0pUhD0gXMVSSlH7EGFgZYWYxEqkHNl4IAuFA24sYshmSwO7IJjn9Avt1jMj+IVqjAPWyEKn2/yPFnTS2HwCe48ZK
"""
"""From xlwt, in the 1904 date system: -400.25 as a date, and 0.5 as a time."""


def write_workbook(path: Path, epoch: dt.datetime = CALENDAR_WINDOWS_1900, **sheets: list[Any]) -> Any:
    workbook: Any = openpyxl.Workbook()  # its first sheet stays empty
    workbook.epoch = epoch
    for name, rows in sheets.items():
        sheet = workbook.create_sheet(name)
        for row in rows:
            sheet.append(row)
    workbook.save(path)
    return workbook


async def read_sheet(folder: Path, sheet: str = "", **options: Any) -> list[Any]:
    return (await collect_run(ExcelSource, ExcelOptions(path="x.xlsx", sheet=sheet, **options), folder))[1]


@pytest.mark.parametrize("epoch", [CALENDAR_WINDOWS_1900, CALENDAR_MAC_1904])
async def test_cells_keep_their_types(tmp_path: Path, epoch: dt.datetime) -> None:
    rng, rows = random.Random(1), list[Any]([["id", "real", "text", "flag", "at", "clock", "length", "late"]])
    for number in range(1600):
        at = dt.datetime.fromisoformat("1850-01-01") + dt.timedelta(
            days=rng.choice([9, 30_000]) + number, seconds=rng.choice([0, 3723])
        )
        text, length = rng.choice(["007", " ü\n<", None, "#N/A"]), dt.timedelta(minutes=rng.randrange(9999))
        rows.append([rng.getrandbits(49), rng.random(), text, rng.random() < 0.5, at, at.time(), length, number])
    rows[1501][-1] = "unknown"
    write_workbook(tmp_path / "x.xlsx", epoch, Data=rows)
    names, *expected = openpyxl.load_workbook(tmp_path / "x.xlsx")["Data"].values
    copy = await copy_to_parquet(ExcelSource, ExcelOptions(path="x.xlsx", sheet="Data"), tmp_path)
    assert copy.rows == [dict(zip(names, [*row[:-1], str(row[-1])], strict=True)) for row in expected]


async def test_sheets_are_streams(tmp_path: Path) -> None:
    write_workbook(tmp_path / "1.xlsx", A=[["n"], [1], ["=1+1"]], B=[["m"], [2]])
    write_workbook(tmp_path / "2.xlsx", A=[["n"], [1.5]])
    source, notes, found = ExcelSource(), list[str](), {}
    context = make_context(ExcelOptions(path="*.xlsx"), roots=FolderRoots(tmp_path))
    rules = NoticeRules(["uncomputed-formulas"])
    await source.initialize(change_context(context, note=notes.append, notice_rules=rules))
    for name in await source.list_streams():
        request = make_request(stream=name)
        shards = [CollectContext(request=request, shard=plan) for plan in await source.plan(request)]
        found[name] = [record for shard in shards async for batch in source.collect(shard) for record in batch.records]
    await source.shutdown()
    assert found == {"A": [{"n": 1}, {"n": None}, {"n": 1.5}], "B": [{"m": 2}]}
    assert "1 formula" in notes[0]


async def test_the_layout_of_a_report(tmp_path: Path) -> None:
    rows = [
        ["Report"],
        [],
        [None, "x", "x", None, 2024],
        [None, 1, "#DIV/0!", "a", "-"],
        [],
        [None, 2, 3],
        [None, "sum"],
    ]
    workbook = write_workbook(tmp_path / "x.xlsx", Data=rows)
    workbook["Data"].merge_cells("C6:D6")
    workbook.save(tmp_path / "x.xlsx")
    with pytest.raises(Permanent, match="set header_row = 3"):
        await read_sheet(tmp_path)
    options = ExcelOptions(path="x.xlsx", sheet="", header_row={"Data": 3}, skip_footer=1, null=["-"])
    expected: list[Any] = [
        {"x": 1, "x_1": "#DIV/0!", "column_4": "a", "2024": None},
        {"x": 2, "x_1": 3, "column_4": None, "2024": None},
    ]
    await check_source(ExcelSource, options, roots=FolderRoots(tmp_path), expected=expected, sizes=(1,))


@pytest.mark.parametrize(("sheet", "message"), [("", "several sheets.*A, B"), ("C", "no sheet 'C'.*A, B")])
async def test_an_error_lists_the_sheets(tmp_path: Path, sheet: str, message: str) -> None:
    write_workbook(tmp_path / "x.xlsx", A=[["n"]], B=[["m"]])
    with pytest.raises(Permanent, match=message):
        await read_sheet(tmp_path, sheet)


@pytest.mark.parametrize("fault", ["truncated", "empty", "html", "cut sheet", "zip bomb", "corners", "stray"])
async def test_a_damaged_workbook_is_an_error(tmp_path: Path, fault: str) -> None:
    path = tmp_path / "x.xlsx"
    workbook = write_workbook(path, A=[["n"], [1], [2]])
    data = path.read_bytes()
    with zipfile.ZipFile(io.BytesIO(data)) as old, zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as new:
        for name in old.namelist():
            part = old.read(name)
            if name.endswith("sheet2.xml"):
                part = part + b" " * (70 << 20) if fault == "zip bomb" else part[: part.find(b'<row r="3"')]
            new.writestr(name, part)
    if far := {"corners": "XFD1048576", "stray": "XFD3000"}.get(fault):
        workbook["A"][far] = 1
        workbook.save(path)
    elif (content := {"truncated": data[:-30], "empty": b"", "html": b"<html>"}.get(fault)) is not None:
        path.write_bytes(content)
    with pytest.raises(Permanent, match="far apart" if far else {"zip bomb": "zip bomb"}.get(fault, "cannot be read")):
        await read_sheet(tmp_path)


async def test_an_error_cell_of_libreoffice_keeps_its_text(tmp_path: Path) -> None:
    cell = (
        '<table:table-cell office:value-type="string" office:string-value="" calcext:value-type="error">'
        "<text:p>#DIV/0!</text:p></table:table-cell>"
    )
    table = f'<table:table table:name="A"><table:table-row>{cell}</table:table-row></table:table>'
    with zipfile.ZipFile(tmp_path / "x.ods", "w") as file:
        file.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        file.writestr("META-INF/manifest.xml", "<manifest:manifest/>")
        file.writestr("content.xml", f"<office:spreadsheet>{table}</office:spreadsheet>")
    _, records, _ = await collect_run(ExcelSource, ExcelOptions(path="x.ods", header_row=0), tmp_path)
    assert records == [{"column_1": "#DIV/0!"}]


async def test_a_negative_date_in_an_xls_file_stays_a_date(tmp_path: Path) -> None:
    (tmp_path / "x.xls").write_bytes(zlib.decompress(base64.b64decode(EARLY_XLS)))
    _, records, _ = await collect_run(ExcelSource, ExcelOptions(path="x.xls", header_row=0), tmp_path)
    assert records == [{"column_1": "1902-11-26T18:00:00", "column_2": "12:00:00"}]
