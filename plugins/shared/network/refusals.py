"""Recognises a receiver that refuses a message in the body of a successful HTTP response.

Chat services such as DingTalk, Feishu, WeCom and Slack answer with the status 200 even if they discard the message.
The sink `http` and the alerts both apply this rule.
"""

import re
from typing import Any

from plugins.shared.records.status_envelopes import read_status_envelope

_SUCCESS_FLAGS = ("success", "ok")
_SUCCESS_CODES = ("0", "200")
_FALSE_TEXTS = ("false", "0")
_ERROR_CODE = re.compile(r"(?!(0+|1|2\d\d)$)-?\d+")
"""Receivers use 0, 1 or an HTTP status for success."""
_SUCCESS_MESSAGE = re.compile(
    r"(\w+ )?(?<!not )(ok|success(ful)?|succeeded|created|accepted|received|queued|saved|done)( successfully)?\W*"
    r"|(操作|请求|调用|处理|发送|提交)?成功\W*",
    re.IGNORECASE,
)


def is_refusal(document: Any) -> bool:
    """Check whether the decoded body of a response says that the receiver has not accepted the message.

    A refusal has a false `success` or `ok`, a non-empty `error`, or an `errcode` other than 0 or 200. Or it has a
    numeric `code` other than 0, 1 or 2xx, with a message and no data.
    """
    if not isinstance(document, dict):
        return False
    fields = {name.lower(): value for name, value in document.items()}
    if any(_is_false(fields.get(flag)) for flag in _SUCCESS_FLAGS):
        return True

    error = fields.get("error")
    if error and not _is_false(error):
        return True

    code = fields.get("errcode")
    if code and str(code) not in _SUCCESS_CODES:
        return True
    return _has_error_code(document, fields)


def _has_error_code(document: dict[str, Any], fields: dict[str, Any]) -> bool:
    """Check the field `code`. Beside data or a word of success, it is something else, such as an order number."""
    if not _ERROR_CODE.fullmatch(str(fields.get("code"))) or any(fields.get(flag) for flag in _SUCCESS_FLAGS):
        return False
    envelope = read_status_envelope(document)
    return envelope is not None and bool(envelope.message) and not _SUCCESS_MESSAGE.fullmatch(envelope.message)


def _is_false(value: Any) -> bool:
    """Check for false or 0. Some receivers write them as text, and XML has no other way."""
    return str(value).lower() in _FALSE_TEXTS
