"""Recognises files of another format by their first bytes, so that they are refused with the remedy, not read as
text.
"""

import re

from collect_node.plugin import Permanent

_PAGE = re.compile(rb"\s*<(?:!doctype|html|head|body|\?xml|!--)", re.IGNORECASE)
_OBJECT = re.compile(rb'\s*\{\s*"[^"]*"\s*:')
_ARRAY = re.compile(rb"\s*\[\s*(?:[\{\[\]]|$)")
_BINARY = {
    b"PAR1": 'a Parquet file; use plugin = "parquet"',
    b"SQLite format 3\0": 'an SQLite database; use plugin = "sql"',
    b"%PDF": "a PDF document",
    b"\xd0\xcf\x11\xe0": "an old Excel or Word file; save it as CSV",
    b"\x89PNG": "an image",
    b"\xff\xd8\xff": "an image",
    b"\x7fELF": "a program",
}


def refuse(head: bytes, name: str, wanted: str) -> None:
    """Raises Permanent if a file that begins with these bytes is clearly not in the format `wanted`."""
    found = next((what for mark, what in _BINARY.items() if head.startswith(mark)), None)
    if found is None and _PAGE.match(head):
        found = "a web page or XML; perhaps the address asks for a login now"
    if found is None and wanted != "JSON" and _ARRAY.match(head):
        found = 'a JSON array; use plugin = "json"'
    if found is None and wanted == "CSV" and _OBJECT.match(head):
        found = 'JSON; use plugin = "jsonl", or plugin = "json" if an object has several lines'
    if found is None and wanted == "JSON Lines" and re.match(rb"\s*\{\s*[\r\n]", head):
        found = 'a JSON object of several lines; use plugin = "json"'
    if found is None and len(head) > 8 and 3 * max(head[1::2].count(0), head[::2].count(0)) > len(head):
        found = 'UTF-16 text or a binary file; for UTF-16, set encoding = "utf-16-le" or "utf-16-be"'
    if found is not None:
        raise Permanent(f"{name}: this is not {wanted}, but {found}", code="format")
