"""The limits on nesting are exact, and do not depend on the version of Python."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from collect_node._data.exact_json import from_json
from collect_node._data.nesting import (
    MAX_DOCUMENT_DEPTH,
    MAX_MESSAGE_DEPTH,
    NestedTooDeeply,
    check_json_depth,
    check_packed_depth,
    check_value_depth,
)
from collect_node.plugin import Permanent, Rejected
from node.core.protocol.messages import BadMessage, RpcResponse, decode_message, encode_message
from node.spec.check import parse_json
from plugins.files.formats.json import JsonOptions, JsonSource
from plugins.files.formats.jsonl import JsonlOptions, JsonlSource
from plugins.http.body import UnreadableBody, parse_body
from plugins.shared.records.messages import parse_message_body
from state.envelope import BadEnvelope, Envelope, SegmentId, Writer, decode_envelope, encode_envelope
from state.facts import CommandFact, decode_fact, encode_fact
from tests.plugins.sample_data import collect_run

TEXTS = st.text('[]{}"\\a\n\x91', max_size=6)
VALUES = st.recursive(
    TEXTS | st.integers(0, 255),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(TEXTS, inner, max_size=2),
    max_leaves=6,
)
TOO_DEEP = [MAX_DOCUMENT_DEPTH + 1, 5000, 200_000]


def count_levels(value: Any) -> int:
    if isinstance(value, dict):
        value = list(value.values())
    return 1 + max(map(count_levels, value), default=0) if isinstance(value, list) else 0


def build_row(levels: int) -> bytes:
    return b'{"a":' * levels + b"1" + b"}" * levels


@given(st.lists(VALUES, max_size=2))
def test_each_check_counts_the_levels_of_the_value(value: list[Any]) -> None:
    levels = count_levels(value)
    checks: list[tuple[Any, Any]] = [
        (check_value_depth, value),
        (check_json_depth, json.dumps(value)),
        (check_json_depth, msgspec.json.encode(value)),
        (check_packed_depth, msgspec.msgpack.encode(value)),
    ]
    for check, form in checks:
        check(form, levels)
        with pytest.raises(NestedTooDeeply):
            check(form, levels - 1)


def test_a_value_that_contains_itself_is_too_deep() -> None:
    value: list[Any] = []
    value += [value, value]
    with pytest.raises(NestedTooDeeply):
        check_value_depth(value)


def test_a_document_at_the_limit_is_parsed() -> None:
    row = build_row(MAX_DOCUMENT_DEPTH)
    parsed = [from_json(row), parse_json(row), parse_body(row, "json"), parse_message_body(row, "json")]
    assert parsed == [json.loads(row)] * 4


@pytest.mark.parametrize("levels", TOO_DEEP)
def test_a_deeper_document_is_refused(levels: int) -> None:
    row = build_row(levels)
    for parse in (from_json, parse_json):
        with pytest.raises(ValueError, match="at most 256 levels"):
            parse(row)
    with pytest.raises(UnreadableBody, match="at most 256 levels"):
        parse_body(row, "json")
    assert isinstance(parse_message_body(row, "json"), Rejected)


@pytest.mark.parametrize("levels", TOO_DEEP)
async def test_files_have_the_same_limit(tmp_path: Path, levels: int) -> None:
    fitting = [build_row(2), build_row(MAX_DOCUMENT_DEPTH), build_row(2)]
    expected = list(map(json.loads, fitting))
    rows = [*fitting, build_row(levels), *fitting]

    (tmp_path / "x.jsonl").write_bytes(b"\n".join(rows) + b"\n")
    assert (await collect_run(JsonlSource, JsonlOptions(path="x.jsonl"), tmp_path))[1] == expected * 2

    (tmp_path / "x.json").write_bytes(b"[%b]" % b",".join(fitting))
    assert (await collect_run(JsonSource, JsonOptions(path="x.json"), tmp_path))[1] == expected
    (tmp_path / "x.json").write_bytes(b"[%b]" % b",".join(rows))
    with pytest.raises(Permanent, match="at most 256 levels"):
        await collect_run(JsonSource, JsonOptions(path="x.json"), tmp_path)


def pack_lists(levels: int) -> msgspec.Raw:
    return msgspec.Raw(b"\x91" * levels + b"\x01")


def test_a_fact_at_the_limit_is_accepted() -> None:
    value = encode_fact(CommandFact(1, "pause", 1, [0], arguments={"a": pack_lists(MAX_MESSAGE_DEPTH - 2)}))
    assert encode_fact(decode_fact("w|p|0|b.1", value)) == value


@pytest.mark.parametrize("levels", [MAX_MESSAGE_DEPTH + 1, 5000, 200_000])
def test_deeper_facts_and_messages_are_refused(levels: int) -> None:
    fact = CommandFact(1, "pause", 1, [0], arguments={"a": pack_lists(levels - 2)})
    with pytest.raises(ValueError, match="at most 512 levels"):
        decode_fact("w|p|0|b.1", encode_fact(fact))
    with pytest.raises(BadMessage, match="at most 512 levels"):
        decode_message(encode_message(RpcResponse(1, ok=True, value=pack_lists(levels - 1))))

    envelope = Envelope(1, SegmentId(3, Writer("b.1"), 1), Writer("b.1"), 1, b"")
    with_unknown_field = b"\x96" + encode_envelope(envelope)[1:] + bytes(pack_lists(levels - 1))
    with pytest.raises(BadEnvelope, match="at most 512 levels"):
        decode_envelope(with_unknown_field)
