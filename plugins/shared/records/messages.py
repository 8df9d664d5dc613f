"""Converts between records and the messages of queues: reads a message, and builds a key from a record's fields."""

import math
import re
from typing import Annotated, Literal

import msgspec

from collect_node._data.exact_json import has_long_numbers, parse_exact_number
from collect_node._data.nesting import check_json_depth
from collect_node._plugin.duplicate_keys import DuplicateKey, has_lost_member
from collect_node._plugin.options import about
from collect_node.plugin import Record, RecordError, Rejected

MessageFormat = Annotated[
    Literal["json", "text"],
    about("`json`: a message is a JSON object. `text`: the row has one field, `text`.", "text"),
]
PLACEHOLDER = re.compile(r"\{([^{}]+)\}")
"""Matches `{field}` in the template of a key."""
_decode = msgspec.json.Decoder(Record).decode
_decode_exactly = msgspec.json.Decoder(Record, float_hook=parse_exact_number).decode


CONNECTED = "0.."
"""The position of a queue before its first message. It belongs to no reader, so it acknowledges nothing.

A continuous task stores it once it has connected, because only a task with a checkpoint outlasts an outage.
"""


def to_idle_seconds(idle_timeout: float | Literal["never"]) -> float:
    return math.inf if idle_timeout == "never" else idle_timeout


def decode_message(body: bytes, message_format: str) -> Record | Rejected:
    """Decode a message into a record, or into a `Rejected` if it is unreadable or would lose a value."""
    record = parse_message_body(body, message_format)
    if message_format == "json" and isinstance(record, dict) and has_lost_member(record, body):
        return Rejected(raw=body.decode(), reason=str(DuplicateKey()))
    return record


def parse_message_body(body: bytes, message_format: str) -> Record | Rejected:
    """Do what `decode_message` does, but keep the last value of a repeated key."""
    try:
        if message_format == "text":
            return {"text": body.decode()}
        check_json_depth(body)
        return _decode_exactly(body) if has_long_numbers(body) else _decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        return Rejected(raw=body.decode(errors="replace"), reason=f"no {message_format}: {error}")


def fill_key_template(template: str, record: Record, label: str) -> str:
    """Replace each `{field}` by its value. Raises RecordError if one has none. `label`: names the key in that error."""

    def get_value(match: re.Match[str]) -> str:
        if record.get(match[1]) is None:
            raise RecordError(record, f"the field {match[1]!r} of the {label} is missing or null", code="key")
        return str(record[match[1]])

    return PLACEHOLDER.sub(get_value, template)
