"""The program that parses a workbook with calamine. It imports no other plugin code, so that it starts quickly.

calamine holds a sheet as a dense table, and aborts its process if memory runs out. A file of 2 kB with one cell in each
corner of a sheet is enough for that. So it runs in a process of its own, with a memory limit.

Standard input has the workbook. The arguments are "names" or "rows", and the name or pattern of the sheets. Standard
output gets JSON Lines: ["sheet", name], then ["merges", the corners of merged cells] and ["rows", rows from row 1 on];
["warning", text] and ["error", text].

calamine's Python interface returns an error cell as an empty one, and a date before the epoch as a time of day. The
functions `_repair_*` rewrite such cells before it sees them.
"""

import contextlib
import datetime as dt
import fnmatch
import io
import itertools
import json
import os
import re
import sys
import zipfile
from collections.abc import Callable, Iterator
from typing import Any

from collect_node.platform.processes import limit_memory

MIN_MEMORY_BYTES = 1 << 30
MAX_MEMORY_BYTES = 4 << 30
MEMORY_RATIO = 1000
"""The memory limit grows with the size of the file, so that a small one cannot take all of it."""
MAX_UNPACKED_BYTES = 2 << 30
MAX_COMPRESSION_RATIO = 200
"""Applies above `MIN_BOMB_BYTES`. Real sheets shrink to a twentieth, and deflate reaches a thousandth."""
MIN_BOMB_BYTES = 1 << 26
CHUNK_CELLS = 20_000
MERGED_ROWS = 1000
"""Merged cells matter only in a header, so those further down are not reported."""
NO_RESULT = "\ufdd0"
"""Replaces the missing result of a formula. It is a noncharacter, so no text contains it."""
TOO_LARGE = (
    f"it needs more memory than the limit of {MIN_MEMORY_BYTES >> 30} to {MAX_MEMORY_BYTES >> 30} GiB, which grows "
    "with the file; delete cells that are very far apart from the table, or save the sheet as CSV"
)
UNPACKS_TOO_LARGE = f"it is larger than the limit of {MAX_UNPACKED_BYTES >> 30} GiB, unpacked; save the sheet as CSV"

_TEMPORAL_PARSERS: dict[str, Callable[[Any], Any]] = {
    "date": dt.date.fromisoformat,
    "datetime": dt.datetime.fromisoformat,
    "time": dt.time.fromisoformat,
    "timedelta": lambda count: dt.timedelta(microseconds=count),
}
_ERROR_TEXTS = {0: "#NULL!", 7: "#DIV/0!", 15: "#VALUE!", 23: "#REF!", 29: "#NAME?", 36: "#NUM!", 42: "#N/A"}
_XLSX_ERROR = re.compile(rb"""(<(?:\w+:)?c\s[^<>]*?\bt=["'])e(?=["'])""")
_XLSX_NO_RESULT = re.compile(
    rb'<c ((?:(?!t=)\w+="[^"]*" ?)*)(?:t="n" ?)?><f(?:[^<>]*/>|[^<>]*>[^<]*</f>)(?:<v ?/>|<v></v>)?</c>'
)
_ODS_ERROR = re.compile(
    rb'office:string-value=""(?=[^<>]*calcext:value-type="error")|calcext:value-type="error"(?=[^<>]*>)'
)
_XLS_ERROR = re.compile(
    rb"\x05\x02\x08\0.{6}[\0\x07\x0f\x17\x1d\x24\x2a]\x01|\x06\0.{8}\x02\0[\0\x07\x0f\x17\x1d\x24\x2a].{3}\xff\xff",
    re.DOTALL,
)
"""The records BOOLERR and FORMULA with an error."""
_XLS_STYLES = re.compile(rb"(?:\xe0\0\x14\0.{20}){15,}|(?:\xe0\0\x10\0.{16}){15,}", re.DOTALL)
"""The list of XF records, in Excel 97 and in Excel 95. It has at least 15."""


def _repair_xlsx_sheet(data: bytes) -> bytes:
    if b'"e"' in data or b"'e'" in data:
        data = _XLSX_ERROR.sub(rb"\1str", data)
    if b"<f" in data:
        data = _XLSX_NO_RESULT.sub(rb'<c \1 t="str"><v>%s</v></c>' % NO_RESULT.encode(), data)
    return data


def _repair_xlsb_sheet(data: bytes) -> bytes:
    """Replace the records BrtCellError and BrtFmlaError by BrtCellSt."""
    pieces = []
    copied = 0
    offset = 0
    while offset < len(data):
        # A record begins with its kind and its size. Both have 7 bits a byte; the high bit says that more follow.
        start = offset
        kind = data[offset]
        size = 0
        offset += 1 + (kind >> 7)
        for shift in (0, 7, 14, 21):
            size = size | (data[offset] & 0x7F) << shift
            offset = offset + 1
            if data[offset - 1] < 0x80:
                break

        if kind in (3, 11):
            text = _ERROR_TEXTS.get(data[offset + 8], "#ERROR!")
            cell = data[offset : offset + 8] + len(text).to_bytes(4, "little") + text.encode("utf-16-le")
            pieces += [data[copied:start], bytes((6, len(cell))), cell]
            copied = offset + size
        offset += size
    return b"".join([*pieces, data[copied:]])


def _repair_part(name: str, data: bytes) -> bytes:
    if name == "content.xml":
        return _ODS_ERROR.sub(b"", data)
    if name.endswith(".xml"):  # otherwise calamine strips the spaces around a text
        data = data.replace(b"<t>", b'<t xml:space="preserve">')
    if not re.search(r"(?i)(?:worksheets[/\\][^/\\]+|sheet\d*)\.(?:xml|bin)$", name):
        return data
    return _repair_xlsb_sheet(data) if name.endswith(".bin") else _repair_xlsx_sheet(data)


def _rewrite_package(data: bytes, rewrite: Callable[[str, bytes], bytes]) -> bytes:
    """Apply a function to each part of a zip file. That also verifies the sizes and checksums."""
    result = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(data)) as package, zipfile.ZipFile(result, "w") as copy:
        size = sum(part.file_size for part in package.infolist())
        if size > max(MIN_BOMB_BYTES, MAX_COMPRESSION_RATIO * len(data)):
            ratio = f"more than the limit of {MAX_COMPRESSION_RATIO} times as many"
            raise ValueError(f"its {len(data):,} bytes unpack to {size:,}, {ratio}, so it may be a zip bomb")
        if size > MAX_UNPACKED_BYTES:
            raise ValueError(UNPACKS_TOO_LARGE)
        for part in package.infolist():
            with package.open(part) as content:
                copy.writestr(part.filename, rewrite(part.filename, content.read(part.file_size + 1)))
    return result.getvalue()


def _clear_xls_formats(match: re.Match[bytes]) -> bytes:
    records = bytearray(match[0])
    for offset in range(0, len(records), 4 + records[2]):
        records[offset + 6 : offset + 8] = b"\0\0"
    return bytes(records)


def _remove_formats(data: bytes) -> bytes:
    """Return a workbook that gives numbers in place of dates."""
    if not data.startswith(b"PK"):
        return _XLS_STYLES.sub(_clear_xls_formats, data)
    empty = {"styles.xml": b"<styleSheet/>", "styles.bin": b"\xe9\x04\x04\0\0\0\0"}  # BrtBeginCellXFs, with none
    return _rewrite_package(data, lambda part, content: empty.get(part.rpartition("/")[2], content))


def _counts_from_1904(data: bytes) -> bool:
    """Read the record DATEMODE of .xls, the record BrtWbProp of .xlsb, or the attribute of .xlsx."""
    if not data.startswith(b"PK"):
        flags = re.search(rb"\x22\0\x02\0([\0\x01])\0", data)
    elif "xl/workbook.bin" in (package := zipfile.ZipFile(io.BytesIO(data))).namelist():
        flags = re.search(rb"(?s)\x99\x01[\x0c-\x7f](.)", package.read("xl/workbook.bin"))
    else:
        return bool(re.search(rb"""date1904=["'](?:1|true)""", data))
    return bool(flags and flags[1][0] & 1)


def _repair_early_dates(data: bytes, name: str, rows: list[list[Any]]) -> None:
    """Replace the times of day that are really negative dates."""
    from python_calamine import CalamineWorkbook

    plain = CalamineWorkbook.from_filelike(io.BytesIO(_remove_formats(data)))
    numbers = plain.get_sheet_by_name(name).to_python(skip_empty_area=False)
    epoch = dt.datetime(1904, 1, 1) if _counts_from_1904(data) else dt.datetime(1899, 12, 30)  # noqa: DTZ001
    for row, serials in zip(rows, numbers, strict=True):
        for index, serial in enumerate(serials):
            if type(row[index]) is dt.time and isinstance(serial, float | int) and serial < 0:
                row[index] = serial
                with contextlib.suppress(OverflowError):
                    moment = epoch + dt.timedelta(milliseconds=round(serial * 86_400_000))
                    row[index] = moment if serial % 1 else moment.date()


def read_workbook(data: bytes, wanted: str, *, with_rows: bool) -> Iterator[tuple[str, Any]]:
    """Yield the messages for the sheets with this name or pattern. Empty sheets match no pattern."""
    from python_calamine import CalamineWorkbook, MergedCellsNotSupported, SheetTypeEnum

    if data.startswith(b"PK"):  # a zip file: .xlsx, .xlsb or .ods
        data = _rewrite_package(data, _repair_part)
    elif _XLS_ERROR.search(data):
        yield "warning", "error cells such as #N/A are read as null in an .xls file; save it as .xlsx to keep them"

    workbook = CalamineWorkbook.from_filelike(io.BytesIO(data))
    # Only the XML of .xlsx shows cheaply that there is no negative number.
    may_be_negative = not data.startswith(b"PK") or b"v>-" in data or b"xl/workbook.bin" in data
    names = [sheet.name for sheet in workbook.sheets_metadata if sheet.typ == SheetTypeEnum.WorkSheet]
    chosen = [wanted] if wanted in names else fnmatch.filter(names, wanted)

    for name in chosen:
        sheet = workbook.get_sheet_by_name(name)
        if sheet.start is not None or name == wanted:  # `start` is None for an empty sheet
            yield "sheet", name
        if with_rows and sheet.start is not None:
            try:
                merges = sheet.merged_cell_ranges
            except MergedCellsNotSupported:  # .ods
                merges = []
            yield "merges", [(*start, *end) for start, end in merges if start[0] < MERGED_ROWS]
            rows = sheet.to_python(skip_empty_area=False)
            if may_be_negative and dt.time in map(type, itertools.chain.from_iterable(rows)):
                _repair_early_dates(data, name, rows)
            step = CHUNK_CELLS // len(rows[0]) + 1
            yield from (("rows", rows[first_row : first_row + step]) for first_row in range(0, len(rows), step))


def _encode_temporal(cell: dt.date | dt.time | dt.timedelta) -> dict[str, Any]:
    return {
        type(cell).__name__: cell // dt.timedelta.resolution if isinstance(cell, dt.timedelta) else cell.isoformat()
    }


def decode_temporal(cell: dict[str, Any]) -> Any:
    """Return the date, time or duration that an object in a message stands for."""
    ((kind, value),) = cell.items()
    return _TEMPORAL_PARSERS[kind](value)


def _write_message(kind: str, content: Any) -> None:
    sys.stdout.write(json.dumps((kind, content), default=_encode_temporal) + "\n")


def main() -> None:
    limit_memory(min(MIN_MEMORY_BYTES + MEMORY_RATIO * os.fstat(0).st_size, MAX_MEMORY_BYTES))
    try:
        for message in read_workbook(sys.stdin.buffer.read(), sys.argv[2], with_rows=sys.argv[1] == "rows"):
            _write_message(*message)
    except BaseException as error:  # noqa: BLE001 -- a panic in Rust is not an Exception
        is_large = isinstance(error, MemoryError) or "limit exceeded" in str(error)
        _write_message("error", TOO_LARGE if is_large else str(error)[:200])


if __name__ == "__main__":
    main()
