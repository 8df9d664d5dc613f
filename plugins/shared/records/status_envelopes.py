"""Reads the code and the message in which many APIs wrap their data, as in `{"code": 0, "msg": "ok", "data": []}`.

Such an API reports an error with HTTP status 200, another code, and no data. Its message may be in any language, and
its code for success may be 0, 1, 200 or any other. So this module only recognises the structure, by the names of the
fields. Whether a code means an error is decided by comparing it with earlier ones; see `plugins.http.page_status`.
"""

import functools
import re
import unicodedata
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from plugins.shared.records.error_messages import CONTEXT_KEYS

Keys = tuple[str, ...]
"""The way to a field of a document."""
Code = bool | int | str

MAX_CODE_LENGTH = 40
"""A longer text is no code, and does not belong in a position."""
MAX_ENVELOPE_FIELDS = 16
"""A larger object is a record."""
MAX_DETAIL_FIELDS = 3
"""An error may have so many plain values in its field for the data, such as a delay or the id of the request."""

_ACCENT = re.compile("[\u0300-\u036f]")
_PREFIX = r"(status|state|error|err|result|res|return|ret|rtn|response|resp|rsp|reply|api|biz|sub|showapires|[er])"
_CODE_NAME = re.compile(
    rf"{_PREFIX}?(code|cd|status)|stat|ret|errno|errnum|rc|cod|codigo|codice|kod|kode|код|статус"
    "|状态|状态码|代码|返回码|错误码|コード|코드"
)
_AMBIGUOUS_CODE_NAME = re.compile(r"state|result|res|flag|error|err|success|estado|statut|resultado|ergebnis")
"""These fields are codes only beside a message."""
_PAGE_FLAG_NAME = re.compile(r".*(more|next|prev|last|first|end|empty|finish|done|complete|cache).*")
_MESSAGE_NAME = re.compile(
    rf"{_PREFIX}?(message|msg|mensaje|mensagem|messaggio)|{_PREFIX}(desc|description|info|text|str|string|reason)"
    "|detail|reason|info|tips?|nachricht|meldung|melding|pesan|mesaj|komunikat|сообщение"
    "|消息|信息|提示|メッセージ|메시지"
)
_AMBIGUOUS_MESSAGE_NAME = re.compile(r"desc|description|text|note|remark")
"""Records have these fields too, so they are messages only beside a field for the data."""
_DATA_NAME = re.compile(
    rf"{_PREFIX}?(datas?|body|obj|object|content|list|values?|payload)|results?|res|resp|response|rows|records|items"
    "|entity|model|datos|dados|daten|donnees|dati|dane|veri|данные|数据|结果|列表|データ|데이터"
)
_DETAIL_NAME = re.compile(rf"{_PREFIX}?(data|body)|result|datos|dados|данные|数据")
_HEADER_NAME = re.compile(r"(cmmmsg|response|resp|rsp)?head(er)?|meta|status|baseresp(onse)?|result|ret|err(or)?")
"""Objects in which an API groups its code and its message."""
_OTHER_NAME = re.compile(
    r"(request|req|trace|log|span|session|transaction|serial)(id|no)|(server|sys|current|response)?time(stamp)?|ts|ttl"
    r"|cost|took|elapsed|duration|version|sign|nonce|(is)?(ok|success|error|failed)|extra|ext|x?mlns.*|infocode"
    r"|date|succeeded"
)
"""Further fields that describe a response."""
_PAGING_NAME = re.compile(
    r".*(total|count|size|limit|offset|cursor|token)(s|count|num|rows|records|elements|pages?)?|.*page.*|current|pages"
    r"|has(more|next)|more|next|numofrows"
)


class StatusEnvelope(NamedTuple):
    """A response that has a code, but no data.

    Attributes:
        codes: The fields that say how the request went.
        message: The text of the API, or "" if that is empty or missing.
        has_data_field: Whether it has a field for the data. That is then empty. Without one, the response may also be
            the whole answer, as that of a health check is.
        has_list: Whether the empty data is a list, or contains one.
        has_time: Whether it has a timestamp.

    """

    codes: dict[Keys, Code]
    message: str
    has_data_field: bool
    has_list: bool
    has_time: bool

    @property
    def may_be_log_entry(self) -> bool:
        return self.has_time and not self.has_data_field


def read_codes(document: Any) -> dict[Keys, Code]:
    """Return the fields of a response that say how the request went, whether it has data or not."""
    return _select_codes(dict(_iter_fields(document))) if isinstance(document, dict) else {}


def read_message(document: Any) -> str:
    """Return the texts with which a response explains its code, or ""."""
    fields = _iter_fields(document)
    return " ".join(value for keys, value in fields if isinstance(value, str) and _has_name(keys, _MESSAGE_NAME))


def list_status_fields(holder: Mapping[str, Any]) -> set[str]:
    """Return the names of an object's code and message, if it has both."""
    fields: dict[Keys, Any] = {(key,): value for key, value in holder.items()}
    codes = _select_codes(fields)
    messages = [keys for keys, value in fields.items() if isinstance(value, str) and _has_name(keys, _MESSAGE_NAME)]
    return {keys[0] for keys in (*codes, *messages)} if codes and messages else set()


def read_status_envelope(document: Any) -> StatusEnvelope | None:
    """Describe a response that has nothing but a code, a message and empty data. Returns None for any other."""
    if not isinstance(document, dict):
        return None
    fields = dict(_iter_fields(document))
    codes = _select_codes(fields)
    if not codes or len(fields) > MAX_ENVELOPE_FIELDS:
        return None

    data = []
    messages = []
    ambiguous_messages = []
    for keys, value in fields.items():
        if keys in codes:
            continue
        if _has_name(keys, _MESSAGE_NAME) and isinstance(value, str | None):
            messages.append(value)
        elif _is_empty(value) and (_has_name(keys, _DATA_NAME) or _has_list(value)):
            data.append(value)
        elif _has_name(keys, _AMBIGUOUS_MESSAGE_NAME) and isinstance(value, str):
            ambiguous_messages.append(value)
        elif not _describes_response(keys, value):
            return None

    # `{"code": "DE", "cities": []}` is a country, and `{"code": "E1", "description": "Late"}` an entry of a catalogue.
    has_data_name = any(_has_name(keys, _DATA_NAME) for keys in fields.keys() - codes.keys())
    has_number = any(map(_is_number, codes.values()))
    if not messages and not (has_data_name and (ambiguous_messages or has_number)):
        return None
    message = " ".join(filter(None, [*messages, *ambiguous_messages]))
    has_time = any(_normalize_name(keys[-1]) == "timestamp" for keys in fields)
    return StatusEnvelope(codes, message, bool(data), has_list=any(map(_has_list, data)), has_time=has_time)


def read_envelope_with_detail(document: Any) -> StatusEnvelope | None:
    """Describe a response that has a numeric or boolean code, a message, and only a few plain values as its data.

    `{"code": 429, "msg": "…", "data": {"retryAfter": 3}}` is an error, but the same form with another code is a record.
    """
    if not isinstance(document, dict):
        return None
    details = [key for key, value in document.items() if _is_detail(key, value)]
    envelope = read_status_envelope({**document, **dict.fromkeys(details)}) if details else None
    if envelope is None or not envelope.message:
        return None
    return envelope if any(map(_is_number, envelope.codes.values())) else None


def _is_detail(key: str, value: Any) -> bool:
    if not _has_name((key,), _DETAIL_NAME):
        return False
    values = list(value.values()) if isinstance(value, dict) else [value]
    return len(values) <= MAX_DETAIL_FIELDS and not any(isinstance(inner, list | dict) for inner in values)


def _is_number(code: Code) -> bool:
    return isinstance(code, int) or code.lstrip("-").isdigit()


def _iter_fields(document: Any, path: Keys = ()) -> Iterator[tuple[Keys, Any]]:
    """Yield the fields at the top of a response, with the fields of its header in place of the header itself."""
    if not isinstance(document, dict):
        return
    for key, value in document.items():
        keys = (*path, key)
        if not isinstance(value, dict):
            yield keys, value
            continue

        # XML always has a root element, and so does the JSON of APIs that began with XML. `{"data": {…}}` is a record.
        is_root = not path and len(document) == 1 and _normalize_name(key) != "data"
        is_header = len(path) < 2 and _has_name(keys, _HEADER_NAME) and _is_header(value)
        if is_root or is_header:
            yield from _iter_fields(value, keys)
        else:
            yield keys, value


def _is_header(fields: Mapping[str, Any]) -> bool:
    """Check for an object that has a code, and nothing that could be data."""
    patterns = (_CODE_NAME, _MESSAGE_NAME, _OTHER_NAME, _PAGING_NAME)
    has_code = any(_has_name((key,), _CODE_NAME) for key in fields)
    return has_code and all(any(_has_name((key,), pattern) for pattern in patterns) for key in fields)


def _select_codes(fields: Mapping[Keys, Any]) -> dict[Keys, Code]:
    short = {
        keys: value
        for keys, value in fields.items()
        if isinstance(value, int | str) and 0 < len(str(value)) <= MAX_CODE_LENGTH
    }
    codes = {keys: value for keys, value in short.items() if _has_name(keys, _CODE_NAME)}
    if not codes and any(_has_name(keys, _MESSAGE_NAME) for keys in fields):
        # In `{"success": true, "message": "Done", "result": 17}`, the first such field is the code.
        ambiguous = [(keys, value) for keys, value in short.items() if _has_name(keys, _AMBIGUOUS_CODE_NAME)]
        # Without a field for data, a boolean is the answer itself, as in `{"valid": false, "message": "…"}`.
        if any(_has_name(keys, _DATA_NAME) for keys in fields):
            ambiguous += [(keys, value) for keys, value in short.items() if _is_status_flag(keys, value)]
        codes = dict(ambiguous[:1])
    return codes


def _is_status_flag(keys: Keys, value: Any) -> bool:
    """Check for a boolean that does not describe the page. Its name may be in any language."""
    return isinstance(value, bool) and not (_has_name(keys, _PAGE_FLAG_NAME) or _has_name(keys, _PAGING_NAME))


def _is_empty(value: Any) -> bool:
    """Check for null, an empty value, or a page without rows such as `{"list": [], "total": 0}`."""
    if not isinstance(value, dict):
        return value in (None, "", [])
    rest = [inner for key, inner in value.items() if not _is_about_pages(key, inner)]
    # `{"count": 3}` is data, and so is an object whose own fields all happen to be null.
    has_place_for_rows = _has_list(value) or any(_has_name((key,), _DATA_NAME) for key in value)
    return not value or (has_place_for_rows and all(map(_is_empty, rest)))


def _has_list(value: Any) -> bool:
    return isinstance(value, list) or (isinstance(value, dict) and any(map(_has_list, value.values())))


def _is_about_pages(key: str, value: Any) -> bool:
    return not isinstance(value, list) and _has_name((key,), _PAGING_NAME)


def _describes_response(keys: Keys, value: Any) -> bool:
    name = _normalize_name(keys[-1])
    if name in ("error", "errors", "meta") and not value:
        return True
    return name in CONTEXT_KEYS or _has_name(keys, _OTHER_NAME) or _is_about_pages(keys[-1], value)


def _has_name(keys: Keys, names: re.Pattern[str]) -> bool:
    return _matches_name(keys[-1], names)


@functools.lru_cache(maxsize=4096)  # each response of an API has the same names
def _matches_name(key: str, names: re.Pattern[str]) -> bool:
    return names.fullmatch(_normalize_name(key)) is not None


def _normalize_name(key: object) -> str:
    """Return the letters of a name in lower case, without accents. A very long key is data, and matches nothing."""
    unaccented = _ACCENT.sub("", unicodedata.normalize("NFD", str(key)[:80].casefold()))
    return "".join(filter(str.isalpha, unicodedata.normalize("NFC", unaccented)))
