"""Removes the values of hidden fields from the reason of a dead letter, and from errors, warnings and logs."""

import re
from collections.abc import Iterator, Sequence
from typing import Any

from collect_node._data.exact_json import to_text
from plugins.shared.options.masking import mask_text
from state.facts import HIDDEN_VALUE, WHOLE_RECORD

MIN_UNQUOTED_LENGTH = 3
"""The shortest value, in characters, that is masked outside quotes. A shorter one occurs in a text by chance."""
_QUOTED = re.compile(r"""(?<!\w)(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")""")
_REQUEST = re.compile(r"(https?://[^/\s]+)/\S*[^\s:;,.]")


def mask_reason(reason: str, record: Any, hidden: Sequence[str]) -> str:
    """Remove the values of the `hidden` fields from the reason of a dead letter. `record` is in its JSON form.

    A reason may quote a value in part, or in another spelling. So each quoted text is replaced, unless it is the name
    or the value of a visible field.
    """
    if not hidden:
        return reason

    # `WHOLE_RECORD` in `hidden` means that no part of the record may be shown.
    fields = record if isinstance(record, dict) and WHOLE_RECORD not in hidden else {}
    visible = {*fields, *(text for name in fields if name not in hidden for text in _iter_texts(fields[name]))}
    values = set(_iter_texts([fields.get(name) for name in hidden] if fields else record))

    reason = _QUOTED.sub(lambda match: match[0] if match[0][1:-1] in visible else repr(HIDDEN_VALUE), reason)
    # Also replace unquoted values, longest first, because one may contain another. The names of fields stay.
    for value in sorted(values - fields.keys(), key=len, reverse=True):
        if len(value) >= MIN_UNQUOTED_LENGTH:
            reason = reason.replace(value, HIDDEN_VALUE)
    return reason


def mask_message(text: str, cursors: frozenset[str], source: str) -> str:
    """Return a message without hidden cursors, and without the paths of URLs, which may hold a field of a record.

    Args:
        text: The message.
        cursors: The cursor values to mask, as text.
        source: The options of the source, as text. A URL is not masked if it occurs there, or belongs to another
            server.

    """

    def mask_path(url: re.Match[str]) -> str:
        return f"{url[1]}/{HIDDEN_VALUE}" if url[1] in source and url[0] not in source else url[0]

    return mask_text(_REQUEST.sub(mask_path, text), cursors)


def list_cursor_texts(cursors: Sequence[Any]) -> list[str]:
    return [text for text in _iter_texts(cursors) if len(text) >= MIN_UNQUOTED_LENGTH]


def _iter_texts(value: Any) -> Iterator[str]:
    if isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _iter_texts(item)
    elif value is not None:
        yield to_text(value)
