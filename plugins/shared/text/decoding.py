"""Decodes text as a browser does, following the WHATWG Encoding Standard.

A byte order mark decides first, then the option `encoding`, then the header Content-Type, then the document's own
declaration. A label means what it means to a browser: `gb2312` is GB18030, and `iso-8859-1` is Windows-1252.

Unlike a browser, this module does not trust a label that the bytes contradict. Valid UTF-8 is read as UTF-8, and a
label under which the text does not decode gives way to the next one, and finally to a guess.
"""

import codecs
import re
from collections.abc import Callable, Iterable
from typing import Annotated, NamedTuple

from collect_node._plugin.options import InvalidOption, about
from plugins.shared.text.guessing import REAL_UTF8, WESTERN, guess_encoding, is_decodable, is_latin_encoding

UTF8 = "utf-8"
STRICT = "collect.browser"
"""The error handler that decodes what Python's codecs lack but browsers know, and raises for any other bytes."""
_REPLACE = "collect.browser-replace"

EncodingOption = Annotated[str, about("The text's encoding, if it names none or a wrong one.", "gb18030")]

_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF8: UTF8,
    codecs.BOM_UTF32_LE: "utf-32-le",  # it begins with the mark of UTF-16
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
_WIDE_STARTS = {re.compile(rb"[<{\[]\0[^\0]\0"): "utf-16-le", re.compile(rb"\0[<{\[]\0[^\0]"): "utf-16-be"}
"""How XML and JSON begin in UTF-16 without a byte order mark."""
_SUPERSETS = {"gbk": "gb18030", "euc_jp": "euc_jis_2004", "iso2022_jp": "iso2022_jp_ext", "x-user-defined": WESTERN}
"""Python's codecs of these names lack characters that browsers decode."""
_CHARACTER_SET = re.compile(r"cp\d|iso|euc|mac|koi|gb|big5|shift|hz|johab|tis|utf-(8|16|32)")
"""The codecs of Python that are character sets. Others, such as `unicode-escape`, must not be chosen by a server."""
_EAST_ASIAN = ("gb", "big5", "cp932", "cp949", "cp950", "euc", "shift")
_XML_DECLARATION = re.compile(rb"""\s*<\?xml[^>]*?encoding\s*=\s*["']([\w.:-]+)""")
_FOREIGN_WORD = re.compile(rb"[\x81-\xff]{4}")


class DecodedText(NamedTuple):
    """A text, and how it was decoded.

    Attributes:
        data: The text in UTF-8, without a byte order mark.
        encoding: The codec with which it was read.
        guess: The encoding that the bytes suggest, if no label could be trusted. It differs from `encoding` if the
            label was followed nevertheless.
        replaced: The number of invalid byte sequences, each of which became U+FFFD.

    """

    data: bytes
    encoding: str = UTF8
    guess: str = ""
    replaced: int = 0


def _decode_missing_character(error: UnicodeError) -> tuple[str, int]:
    """Decode a character that browsers know and Python's codec does not. Raises the error for any other bytes."""
    assert isinstance(error, UnicodeDecodeError)
    start = error.start
    byte = error.object[start]
    if error.encoding == "charmap" and 0x80 <= byte <= 0x9F:  # the gaps of the Windows code pages
        return chr(byte), start + 1
    if error.encoding == "gb18030" and byte == 0x80:
        return "€", start + 1
    if error.encoding == "big5hkscs" and is_decodable(pair := error.object[start : start + 2], "cp950"):
        return pair.decode("cp950"), start + 2
    raise error


def _replace_invalid_bytes(error: UnicodeError) -> tuple[str, int]:
    try:
        return _decode_missing_character(error)
    except UnicodeDecodeError as invalid:
        return "\ufffd", invalid.end


codecs.register_error(STRICT, _decode_missing_character)
codecs.register_error(_REPLACE, _replace_invalid_bytes)


def find_codec(label: str | None) -> str:
    """Return the name of the codec that decodes a label as browsers do, or "" if the label is unknown.

    Character sets that only Python knows, such as `cp850`, are accepted too.
    """
    if not label or not label.isascii():
        return ""
    import webencodings

    try:
        python_name = codecs.lookup(label).name
    except (LookupError, ValueError):
        python_name = ""

    encoding = webencodings.lookup(label) or webencodings.lookup(python_name.replace("_", "-"))
    if encoding is not None and encoding.name != "replacement":
        name: str = encoding.codec_info.name
        return _SUPERSETS.get(name, name)
    return python_name.removesuffix("-sig") if _CHARACTER_SET.match(python_name) else ""


def find_label(codec: str) -> str:
    """Return a label under which a browser decodes as this codec does, or "" if there is none."""
    import webencodings

    return next((name for name in sorted(set(webencodings.LABELS.values())) if find_codec(name) == codec), "")


def check_encoding_label(label: str) -> None:
    """Raise InvalidOption if the option `encoding` is set to an unknown name."""
    if label and not find_codec(label):
        allowed = 'the name of an encoding, such as "gb18030", "shift_jis" or "windows-1252"'
        raise InvalidOption("encoding", "is not known", allowed=allowed)


def find_xml_labels(body: bytes) -> list[str]:
    """Return the encoding that an XML declaration names, as a list of at most one label."""
    declaration = _XML_DECLARATION.match(body[:1024])
    return [declaration[1].decode()] if declaration else []


def detect_unicode_form(body: bytes) -> tuple[str, int]:
    """Return the codec that the first bytes prove, or "", and the length of the byte order mark."""
    for mark, codec in _BYTE_ORDER_MARKS.items():
        if body.startswith(mark):
            return codec, len(mark)
    return next((codec for start, codec in _WIDE_STARTS.items() if start.match(body)), ""), 0


def decode_text(
    body: bytes,
    charset: str | None = None,
    stated: str = "",
    find_labels: Callable[[bytes], Iterable[str]] = find_xml_labels,
) -> DecodedText:
    """Decode a document. Pass the result to an `EncodingReport` if the text is stored.

    Args:
        body: The whole document.
        charset: The label in the header Content-Type.
        stated: The value of the option `encoding`.
        find_labels: Finds the labels in the document itself. It is called only if they matter.

    """
    # ISO-2022-JP and UTF-16 can pass as UTF-8, but then they have these control characters.
    has_controls = 0 in body or (0x1B in body and b"\x1b$" in body)
    if body.isascii() and not has_controls:
        return DecodedText(body)
    form, mark_length = detect_unicode_form(body)
    if form:
        return _decode_as(body[mark_length:], form)

    is_utf8 = is_decodable(body, UTF8)
    if is_utf8 and not has_controls and REAL_UTF8.search(body.decode()):
        return DecodedText(body)
    if stated:
        return _decode_as(body, find_codec(stated))

    declared = _list_declared_codecs(body, charset, find_labels)
    if is_utf8:
        # A few East Asian characters may be valid UTF-8 by chance.
        rivals = ("iso2022", "utf-16", "utf-32") if has_controls else _EAST_ASIAN
        if declared and declared[0].startswith(rivals) and not (text := _decode_as(body, declared[0])).replaced:
            return text
        return DecodedText(body)
    return _decode_legacy_text(body, declared)


def _list_declared_codecs(body: bytes, charset: str | None, find_labels: Callable[[bytes], Iterable[str]]) -> list[str]:
    """List the codecs that the header and the document name, the more trustworthy one first."""
    in_header = find_codec(charset)
    if in_header.startswith(("utf-16", "utf-32")) and b"\0" not in body:  # any markup or delimiter would have one
        in_header = ""
    in_document = next(filter(None, map(find_codec, find_labels(body))), "")
    if in_document.startswith(("utf-16", "utf-32")):  # the declaration was readable as ASCII
        in_document = UTF8

    # Many servers send ISO-8859-1 by default, and any bytes are valid in it.
    if in_header == WESTERN and in_document not in ("", UTF8):
        return [in_document]
    return [codec for codec in (in_header, in_document) if codec]


def _decode_legacy_text(body: bytes, declared: list[str]) -> DecodedText:
    """Decode a text that is not valid UTF-8 by the first label that fits, or else by a guess."""
    for codec in declared:
        text = _decode_as(body, codec)
        if codec == WESTERN and _FOREIGN_WORD.search(body):
            guess = guess_encoding(body)
            return text if is_latin_encoding(guess) else text._replace(guess=guess)
        if _is_mostly_valid(text):
            return text

    guess = guess_encoding(body) or WESTERN
    text = _decode_as(body, find_codec(guess))
    is_confirmed = text.encoding in (UTF8, *declared)  # the text is only damaged
    return text if is_confirmed else text._replace(guess=guess)


def _is_mostly_valid(text: DecodedText) -> bool:
    """Check whether the invalid bytes are few enough to be damage, and not the sign of another encoding."""
    if not text.replaced:
        return True
    characters = text.data.decode()
    beyond_ascii = len(characters) - len(characters.encode("ascii", "ignore"))
    # Most bytes are valid in a legacy encoding by chance, but few are in UTF-8.
    characters_per_error = 2 if text.encoding == UTF8 else 100
    return characters_per_error * text.replaced < beyond_ascii


def _decode_as(body: bytes, codec: str) -> DecodedText:
    try:
        return DecodedText(body.decode(codec, STRICT).encode(), codec)
    except UnicodeError:
        text = body.decode(codec, _REPLACE)
    genuine = body.count("\ufffd".encode()) if codec == UTF8 else 0
    return DecodedText(text.encode(errors="replace"), codec, replaced=text.count("\ufffd") - genuine)
