"""Recognises what a server sends in place of data, such as `{"code": 401, "message": "Session expired"}`.

Such a message has only fields that describe a response. Any other field makes it a record, unless the response
declares its failure outright and has no mark of a record, such as an id, a time or a log level.
"""

import functools
import re
from collections.abc import Mapping
from typing import Any

_NOT_A_LETTER = re.compile(r"[^a-z]")
_ERROR_KEYS = frozenset({"error", "errors", "errormessage", "errordescription", "exception", "fault"})
_MESSAGE_KEYS = frozenset(
    {"message", "information", "msg", "detail", "details", "reason", "errmsg", "errormsg", "statusmessage"}
)
_STATUS_KEYS = frozenset({"code", "status", "statuscode", "stat"})
_ERROR_CODE_KEYS = frozenset({"errcode", "errno", "errorcode"})
_LABEL_KEYS = frozenset({"title", "description"})
"""Some errors explain themselves in these fields, but so do many records."""
_FLAG_KEYS = frozenset({"ok", "success", "response"})
_PAYLOAD_KEYS = frozenset({"data", "result"})
CONTEXT_KEYS = frozenset({
    "correlationid", "documentationurl", "errortype", "erroruri", "hostid", "instance", "moreinfo", "path", "requestid",
    "query", "resource", "retryafter", "timestamp", "traceid", "type",
})  # fmt: skip
_KNOWN_KEYS = CONTEXT_KEYS.union(
    _ERROR_KEYS, _MESSAGE_KEYS, _STATUS_KEYS, _ERROR_CODE_KEYS, _LABEL_KEYS, _FLAG_KEYS, _PAYLOAD_KEYS
)
_RECORD_MARK = re.compile(r".*(id|name|time|timestamp|date|edat)|at|ts|level|severity|event|url|data|result")
MAX_OTHER_FIELDS = 2
_SUCCESS_TEXT = re.compile(r"0+|2\d\d|ok|success|none|no.?errors?", re.IGNORECASE)
_ERROR_TEXT = re.compile(
    r"^[45]\d\d$|error|fail|denied|forbidden|unauthori[sz]ed|authenticat|credentials|not found|no ?such|invalid|expired"
    r"|rate limit|too many|exceeded|unavailable|maintenance|timed? ?out|bad (request|gateway)|try again",
    re.IGNORECASE,
)


def may_be_error_message(record: Mapping[str, Any]) -> bool:
    """Check for any sign of an error, or for no value at all. That is enough to keep a record from replacing rows."""
    fields = _read_fields(record)
    if fields is None:
        return False
    if not fields or any(map(fields.get, _ERROR_KEYS)) or _has_flag(fields, value=False):
        return True
    return _has_error_text(fields, _MESSAGE_KEYS | _STATUS_KEYS | _LABEL_KEYS)


def is_error_message(document: Mapping[str, Any]) -> bool:
    """Check whether a whole response clearly reports that its request has failed.

    A status alone does not, because that is also how a server describes a job or its own health.
    """
    fields = _read_fields(document)
    if fields is None:
        return _declares_failure(document)
    if _has_flag(fields, value=True):
        return False

    # A number in `errors` counts them, as in a measurement.
    errors = [fields.get(key) for key in _ERROR_KEYS if type(fields.get(key)) not in (int, float)]
    if any(map(_is_failure, errors)) or _has_flag(fields, value=False):
        return True

    is_log_entry = "timestamp" in fields and _PAYLOAD_KEYS.isdisjoint(document)
    reports_success = any(_SUCCESS_TEXT.fullmatch(str(fields[key])) for key in fields.keys() & _STATUS_KEYS)
    is_problem_details = "title" in fields and isinstance(fields.get("status"), int)  # RFC 9457
    has_explanation = is_problem_details or any(map(fields.get, _MESSAGE_KEYS))
    if is_log_entry or reports_success or not has_explanation:
        return False

    has_error_code = any(_is_failure(fields.get(key)) for key in (*_ERROR_CODE_KEYS, "error"))
    return has_error_code or _has_error_text(fields, _MESSAGE_KEYS | _STATUS_KEYS)


def _declares_failure(document: Mapping[str, Any]) -> bool:
    """Check for an error with a few details of its own, as in `{"ok": false, "error": "no_scope", "needed": "a"}`."""
    error = document.get("error")
    has_error_object = isinstance(error, dict) and _is_failure(error.get("code"))
    if not (has_error_object or (error and _has_flag(document, value=False))):
        return False
    if "jsonrpc" in document:  # its `id` is that of the request
        return True

    names = {_normalize_name(name) for name, value in document.items() if value is not None}
    marks = names - (CONTEXT_KEYS - {"timestamp"})
    return len(names - _KNOWN_KEYS) <= MAX_OTHER_FIELDS and not any(map(_RECORD_MARK.fullmatch, marks))


@functools.lru_cache(maxsize=256)
def _normalize_name(name: object) -> str:
    return _NOT_A_LETTER.sub("", str(name).lower())


def _read_fields(record: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the fields that have a value, by their names in lower-case letters. None: the record has data."""
    fields = {}
    for name, value in record.items():
        if value is not None:
            key = _normalize_name(name)
            is_payload = key in _PAYLOAD_KEYS or (key == "response" and str(value).lower() != "false")
            if key not in _KNOWN_KEYS or (value and is_payload):
                return None
            fields[key] = value
    return fields


def _is_failure(error: Any) -> bool:
    return bool(error) and not _SUCCESS_TEXT.fullmatch(str(error))


def _has_flag(fields: Mapping[str, Any], *, value: bool) -> bool:
    return any(str(fields.get(key)).lower() == str(value).lower() for key in _FLAG_KEYS)


def _has_error_text(fields: Mapping[str, Any], keys: frozenset[str]) -> bool:
    return any(_ERROR_TEXT.search(str(fields[key])) for key in fields.keys() & keys)
