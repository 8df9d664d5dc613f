"""Decodes text in the character sets of MySQL and MariaDB, as the server does for a SELECT.

Python's codecs differ from the server's in many characters, and some are missing. So the server is asked for the table
of each character set that is not an encoding of Unicode.
"""
# ruff: noqa: S608 -- the names of character sets come from the server

import codecs
import functools
import re
from collections.abc import Callable

from plugins.mysql.dialect import Mysql

TextDecoder = Callable[[bytes], str]

_UNICODE = {"ucs2": "utf-16-be", "utf16": "utf-16-be", "utf16le": "utf-16-le", "utf32": "utf-32-be"}
_BYTES = f"({' UNION ALL '.join(f'SELECT {byte} AS n' for byte in range(256))})"
_SEQUENCES = {
    1: f"SELECT CHAR(n) AS b FROM {_BYTES} x",
    2: f"SELECT CHAR(x.n, y.n) FROM {_BYTES} x, {_BYTES} y WHERE x.n > 127 AND y.n > 63",
    3: f"SELECT CHAR(143, x.n, y.n) FROM {_BYTES} x, {_BYTES} y WHERE x.n > 160 AND y.n > 160",
}
"""A length -> the sequences of bytes that may be one character. Only EUC-JP has three bytes."""
_GB18030_LONG = rb"[\x81-\xfe][0-9][\x81-\xfe][0-9]|"

_decoders: dict[tuple[str, str], TextDecoder] = {}
"""The version of a server and a character set -> its decoder."""


async def read_collations(db: Mysql) -> dict[int, str]:
    """Return the character set for the id of each collation."""
    rows = list(await db.fetch_rows("SELECT id, character_set_name FROM information_schema.collations"))
    if any(number is None for number, _ in rows):  # since MariaDB 10.10, some collations serve several character sets
        table = "information_schema.collation_character_set_applicability"
        rows += await db.fetch_rows(f"SELECT id, character_set_name FROM {table}")
    return {number: charset for number, charset in rows if number is not None}


async def load_text_decoder(db: Mysql, charset: str) -> TextDecoder:
    """Return the decoder for a character set other than `binary`. It raises ValueError for malformed Unicode."""
    if charset.startswith("utf8"):
        return bytes.decode
    if charset in _UNICODE:
        return functools.partial(str, encoding=_UNICODE[charset])

    key = (db.connection.server_version, charset)
    if key not in _decoders:
        [[longest]] = await db.fetch_rows(
            f"SELECT maxlen FROM information_schema.character_sets WHERE character_set_name = '{charset}'"
        )
        lengths = range(1, 3 if charset == "gb18030" else longest + 1)
        sequences = " UNION ALL ".join(_SEQUENCES[length] for length in lengths)
        text = f"CONVERT(b USING {charset})"
        is_character = f"char_length({text}) = 1 AND hex({text}) = hex(b)" if longest > 1 else "TRUE"
        rows = await db.fetch_rows(f"SELECT hex(b), {text} FROM ({sequences}) s WHERE {is_character}")
        characters = {bytes.fromhex(digits): character or "?" for digits, character in rows}
        _decoders[key] = _build_multibyte_decoder(characters, charset) if longest > 1 else _build_decoder(characters)
    return _decoders[key]


def _build_decoder(characters: dict[bytes, str]) -> TextDecoder:
    table = "".join(characters[bytes([byte])] for byte in range(256))
    return lambda data: codecs.charmap_decode(data, "strict", table)[0]


def _build_multibyte_decoder(characters: dict[bytes, str], charset: str) -> TextDecoder:
    leads = re.escape(bytes({sequence[0] for sequence in characters if len(sequence) == 2}))
    longer = {"gb18030": _GB18030_LONG, "ujis": rb"\x8f..|", "eucjpms": rb"\x8f..|"}.get(charset, b"")
    split = re.compile(longer + b"[" + leads + b"].|.", re.DOTALL).findall

    def decode_unlisted(sequence: bytes) -> str:
        """The server follows the GB 18030 of 2005, which has swapped one character with that of 2000."""
        text = sequence.decode("gb18030", "ignore") if len(sequence) == 4 else ""
        return text.replace("\u1e3f", "\ue7c7") or "?"

    return lambda data: "".join([characters.get(sequence) or decode_unlisted(sequence) for sequence in split(data)])
