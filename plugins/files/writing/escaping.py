"""Escapes the formulas in CSV that the sink has encoded, and leaves all other bytes as they are.

`collect_node._data.formulas` decides what a formula is. The parts of a sink are always exact, and only a single file or
an export is escaped, while it is put together. So later runs, merges and erasures never meet an added apostrophe.
"""

import re

from collect_node._data.formulas import BLANK, EQUALS_SIGNS, ESCAPE, OTHER_SIGNS, is_formula
from plugins.files.stores.store import NewFile

_SIGNS = EQUALS_SIGNS + OTHER_SIGNS
_ASCII_SIGNS = _SIGNS.encode("ascii", "ignore")
_WIDE_SIGNS = re.compile(b"|".join(sign.encode() for sign in _SIGNS if not sign.isascii()))
_PLAIN_DELIMITERS = ",;|\t"
_CELL_STARTS = f'{_PLAIN_DELIMITERS}\n"'.encode()
_OUTLINE = bytes.maketrans(_CELL_STARTS + _ASCII_SIGNS, b"," * len(_CELL_STARTS) + b"=" * len(_ASCII_SIGNS))
_MAY_BE_BLANK = bytes(byte for byte in range(256) if not 32 < byte < 128 and byte not in _CELL_STARTS)
_SIGN_AT_START = re.compile(b",=")


class FormulaEscaper:
    """Escapes CSV in UTF-8, whose records end with LF, and in which each cell that contains a quote is quoted."""

    def __init__(self, delimiter: str) -> None:
        self._delimiter = delimiter
        self._pending = bytearray()
        """The start of a record whose end has not been fed yet."""
        self._is_in_quotes = False

        # The group has each cell that may be a formula, with its quotes. All other quoted cells match too, so that the
        # search does not go on inside them. Numbers and telephone numbers are frequent, so they are left out here.
        ends = rf"{re.escape(delimiter)}\n"
        sign = f"[{re.escape(_SIGNS)}]"
        quoted_rest = r'[^"]*+(?>""[^"]*+)*+"'
        quoted = rf'"{BLANK}*+{sign}{quoted_rest}'
        number = rf"[-+](?>(?![{ends}])[-\d. ()])*+[{ends}]"
        plain = rf"(?>(?![{ends}]){BLANK})*+(?![{ends}]|{number}){sign}[^{ends}]*+"
        first = rf'(?="|{sign}|{BLANK})'
        self._cells = re.compile(rf'[{ends}]{first}(?:({quoted}|{plain})|"{quoted_rest})')

    def find_formulas(self, data: bytes) -> dict[str, str]:
        """Map each formula in whole records, as it is spelled there, to its text."""
        if not self._may_have_formulas(data):
            return {}
        texts = {cell: _unquote_cell(cell) for cell in set(self._cells.findall(_decode_records(data)))}
        return {cell: text for cell, text in texts.items() if is_formula(text)}

    def _escape_records(self, data: bytes) -> bytes:
        formulas = self.find_formulas(data)
        if not formulas:
            return data

        def escape(match: re.Match[str]) -> str:
            return match[0][0] + self._escape_cell(match[1]) if match[1] in formulas else match[0]

        return self._cells.sub(escape, _decode_records(data))[1:].encode("utf-8", "surrogateescape")

    def feed(self, data: bytes | bytearray) -> bytes:
        """Take the next bytes of a file, cut anywhere, and return the records that they complete, escaped."""
        self._is_in_quotes ^= b'"' in data and data.count(b'"') % 2 == 1
        end = _find_last_record_end(data, ends_in_quotes=self._is_in_quotes)
        if not end:
            self._pending += data
            return b""
        records = b"".join((self._pending, memoryview(data)[:end]))
        self._pending = bytearray(data[end:])
        return self._escape_records(records)

    def finish(self) -> bytes:
        """Return the rest of a file that does not end with a line end, escaped."""
        return self._escape_records(bytes(self._pending))

    def _may_have_formulas(self, data: bytes) -> bool:
        """Rule out most data several times faster than the search for cells would."""
        if self._delimiter not in _PLAIN_DELIMITERS or (not data.isascii() and _WIDE_SIGNS.search(data)):
            return True
        if not any(char in data for char in b"=(|!#"):  # each formula has one of them
            return False
        outline = data.translate(_OUTLINE, _MAY_BE_BLANK)
        return outline.startswith(b"=") or _SIGN_AT_START.search(outline) is not None

    def _escape_cell(self, cell: str) -> str:
        if cell.startswith('"'):
            return f'"{ESCAPE}{cell[1:]}'
        return f'"{ESCAPE}{cell}"' if self._delimiter == ESCAPE else ESCAPE + cell


class EscapedFile:
    """A `NewFile` that escapes the CSV on its way to another one. The last record must end with a line end."""

    def __init__(self, file: NewFile, delimiter: str) -> None:
        self._file = file
        self._escaper = FormulaEscaper(delimiter)

    def write(self, data: bytes | bytearray, /) -> object:
        return self._file.write(self._escaper.feed(data))

    def finish(self) -> object:
        return self._file.finish()

    def discard(self) -> None:
        self._file.discard()


def _find_last_record_end(data: bytes | bytearray, *, ends_in_quotes: bool) -> int:
    """Return the offset after the last line end that is not in quotes; 0 if there is none."""
    is_in_quotes = ends_in_quotes
    end = len(data)
    while (line_end := data.rfind(b"\n", 0, end)) >= 0:
        is_in_quotes ^= data.count(b'"', line_end, end) % 2 == 1
        if not is_in_quotes:
            return line_end + 1
        end = line_end
    return 0


def _decode_records(data: bytes) -> str:
    """Return records as text, after a line end, so that the first cell begins as the others do."""
    return "\n" + data.decode("utf-8", "surrogateescape")


def _unquote_cell(cell: str) -> str:
    return cell[1:-1].replace('""', '"') if cell.startswith('"') else cell
