"""Reads a message as a record: a message of a queue, an element of a list."""

from typing import Annotated, Literal

import msgspec

from collect_node.plugin import Record, Rejected
from collect_node.plugin.exact_json import has_long_numbers, parse_exact_number
from collect_node.plugin.options import about

Format = Annotated[
    Literal["json", "text"],
    about("`json`: a message is a JSON object. `text`: the record has one field, `text`.", "text"),
]
_decode = msgspec.json.Decoder(Record).decode
_decode_exactly = msgspec.json.Decoder(Record, float_hook=parse_exact_number).decode


def read(body: bytes, form: str) -> Record | Rejected:
    """The record, or the reason why the message is unreadable. `form`: a `Format`."""
    try:
        if form == "text":
            return {"text": body.decode()}
        return _decode_exactly(body) if has_long_numbers(body) else _decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        return Rejected(raw=body.decode(errors="replace"), reason=f"no {form}: {error}")
