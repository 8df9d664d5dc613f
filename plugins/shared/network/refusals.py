"""Recognises a receiver that refuses a message in the body of a successful HTTP response.

Chat services such as DingTalk, WeCom and Slack answer with the status 200 even if they discard the message. The sink
`http` and the alerts both apply this rule.
"""

from typing import Any

_SUCCESS_FLAGS = ("success", "ok")
_SUCCESS_CODES = ("0", "200")
_FALSE_TEXTS = ("false", "0")


def is_refusal(document: Any) -> bool:
    """Check whether the decoded body of a response says that the receiver has not accepted the message.

    A refusal has a false `success` or `ok`, a non-empty `error`, or an `errcode` other than 0 or 200. Other fields,
    such as `code`, are not examined, because receivers disagree about which of their values means success.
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
    return bool(code) and str(code) not in _SUCCESS_CODES


def _is_false(value: Any) -> bool:
    """Check for false or 0. Some receivers write them as text, and XML has no other way."""
    return str(value).lower() in _FALSE_TEXTS
