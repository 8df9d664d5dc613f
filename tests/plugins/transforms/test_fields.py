"""The transform `fields`: names, types and masks, on any records."""

import asyncio
import hashlib
import hmac
from decimal import Decimal
from typing import Any

import pytest

from collect_node.plugin import Batch, Permanent, build_schema
from collect_node.plugin.testing import make_context
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.transforms.fields import FieldsOptions, FieldsTransform

RECORD = {"id": "7", "town": "Ulm", "note": "x"}


def apply_fields(options: dict[str, Any], *records: dict[str, Any], **batch: Any) -> Batch:
    """`mask_key` is the value of the secret, as a plugin gets it."""
    key = options.pop("mask_key", None)
    checked = decode_options(FieldsOptions, options | ({"mask_key": {"secret": key}} if key else {}))
    transform = FieldsTransform()
    asyncio.run(transform.initialize(make_context(checked)))
    return transform.apply(Batch(**{"stream": "", "records": list(records), "start": None, "end": 1, **batch}))


def transform_record(options: dict[str, Any], record: dict[str, Any]) -> dict[str, Any]:
    (result,) = apply_fields(options, record).records
    return result


@pytest.mark.parametrize(
    ("options", "result"),
    [
        ({"rename": {"id": "town_id"}}, {"town_id": "7", "town": "Ulm", "note": "x"}),
        ({"rename": {"id": "town", "town": "id"}}, {"town": "7", "id": "Ulm", "note": "x"}),
        ({"rename": {"absent": "new"}}, RECORD),
        ({"drop": ["note", "absent"]}, {"id": "7", "town": "Ulm"}),
        ({"keep": ["id", "absent"]}, {"id": "7"}),
        ({"keep": ["id"], "rename": {"id": "key"}, "types": {"id": "integer"}}, {"key": 7}),
        ({"drop": ["town"], "rename": {"note": "town"}}, {"id": "7", "town": "x"}),
        (
            {"set": {"shop": ["a", 1], "note": None}},
            {"id": "7", "town": "Ulm", "note": None, "shop": ["a", 1]},
        ),
    ],
)
def test_fields_are_renamed_kept_and_dropped(options: dict[str, Any], result: dict[str, Any]) -> None:
    given = dict(RECORD)
    assert transform_record(options, given) == result
    assert given == RECORD, "a dead letter needs the record as it was"


@pytest.mark.parametrize(
    ("kind", "layout", "value", "result"),
    [
        ("integer", None, "12", 12),
        ("integer", None, 12.0, 12),
        ("integer", "1.234,5", "1.234", 1234),
        ("number", None, "0.12345678901234567890", Decimal("0.12345678901234567890")),
        ("number", None, Decimal("1.5"), 1.5),
        ("number", "1.234,5", "1.234,5", 1234.5),
        ("boolean", None, "yes", True),
        ("boolean", None, 0, False),
        ("date", "%d.%m.%Y", "31.01.2024", "2024-01-31"),
        ("timestamp", None, "2024-01-31 10:00+02:00", "2024-01-31T08:00:00Z"),
        ("timestamp", "epoch", 1706688000, "2024-01-31T08:00:00Z"),
        ("json", None, '{"a": [1]}', {"a": [1]}),
        ("json", None, {"a": 1}, {"a": 1}),
        ("text", None, 12.5, "12.5"),
        ("text", None, [1, None], "[1,null]"),
        ("text", None, "", ""),
        ("number", None, "", None),
        ("number", None, "NA", None),
        ("boolean", None, None, None),
    ],
)
def test_values_are_converted_to_the_given_type(kind: str, layout: str | None, value: Any, result: Any) -> None:
    options = {"types": {"x": kind}, "null": ["NA"], "formats": {"x": layout} if layout else {}}
    converted = transform_record(options, {"x": value})["x"]
    assert (converted, type(converted)) == (result, type(result))


def test_a_value_that_does_not_fit_is_rejected_with_its_field() -> None:
    records: list[dict[str, Any]] = [{"n": "1"}, {"n": "one"}, {"n": 2.5}, {}, {"n": True}]
    batch = apply_fields({"types": {"n": "integer"}, "rename": {"n": "m"}}, *records)
    assert batch.records == [{"m": 1}, {}]
    assert [(letter.raw, letter.reason) for letter in batch.rejected] == [
        ({"n": "one"}, "n: 'one' is not a whole number"),
        ({"n": 2.5}, "n: '2.5' is not a whole number"),
        ({"n": True}, "n: 'true' is not a whole number"),
    ]


def test_a_new_name_that_a_record_has_already_is_no_loss() -> None:
    batch = apply_fields({"rename": {"a": "b"}}, {"a": 1}, {"a": 1, "b": 2})
    assert batch.records == [{"b": 1}]
    (rejected,) = batch.rejected
    assert rejected.raw == {"a": 1, "b": 2}
    assert "cannot rename 'a': there is a field 'b' already" in rejected.reason


def test_masks_hash_shorten_and_redact_values() -> None:
    options = {"mask": {"email": "hash", "card": "last4", "pin": "last4", "name": "redact", "gone": "redact"}}
    record = {
        "email": "a@b.c",
        "card": 4111111111111234,
        "pin": "12345",
        "name": {"first": "A"},
        "gone": None,
    }
    assert transform_record({**options, "mask_key": "k"}, record) == {
        "email": hmac.new(b"k", b"a@b.c", hashlib.sha256).hexdigest(),
        "card": "***1234",
        "pin": "***",
        "name": "***",
        "gone": None,
    }


def test_objects_become_fields() -> None:
    record = {"id": 1, "user": {"email": "a@b.c", "home": {"city": "Ulm"}, "tags": [{}]}, "none": {}}
    options = {"flatten": ".", "mask": {"user.email": "redact"}, "where": "user.home.city = 'Ulm'"}
    expected = {"id": 1, "user.email": "***", "user.home.city": "Ulm", "user.tags": [{}], "none": {}}
    assert transform_record(options, record) == expected
    assert transform_record({"flatten": "_", "keep": ["user_home_city"]}, record) == {"user_home_city": "Ulm"}
    taken = {"a": {"b": 1}, "a.b": 2}
    assert transform_record({"flatten": "."}, taken) == taken


def test_a_mask_that_misses_an_object_stops_the_run() -> None:
    options = {"mask": {"user.email": "redact"}}
    with pytest.raises(Permanent, match=r"'user.email' lies in the object 'user'; add flatten"):
        apply_fields(options, {"id": 1}, {"user": {"email": "a@b.c"}})
    assert transform_record(options, {"user": 1, "user.email": "a@b.c"}) == {"user": 1, "user.email": "***"}


def test_only_the_named_stream_is_changed() -> None:
    assert apply_fields({"drop": ["id"], "stream": "a"}, RECORD, stream="a").records == [{"town": "Ulm", "note": "x"}]
    assert apply_fields({"drop": ["id"], "stream": "a"}, RECORD, stream="b").records == [RECORD]


def test_sinks_learn_the_types_that_json_does_not_show() -> None:
    options = {"rename": {"at": "time"}, "types": {"day": "date", "n": "number"}, "mask": {"born": "redact"}}
    before = build_schema(at="timestamp", born="date", n="text", other="time", day="text")
    after = build_schema(time="timestamp", born="text", n="number", other="time", day="date")
    assert apply_fields(options, schema=before).schema == after


@pytest.mark.parametrize(
    ("options", "pointer", "words"),
    [
        ({"renam": {}}, "/renam", "rename"),
        ({"types": {"a": "int"}}, "/types/a", "int"),
        ({"rename": {"a": "c", "b": "c"}}, "/rename", "two fields the name 'c'"),
        ({"rename": {"a": "c"}, "set": {"c": 1}}, "/rename", "two fields the name 'c'"),
        ({"rename": {"a": ""}}, "/rename", "no name"),
        ({"set": {"a": 1}, "types": {"a": "integer"}}, "/types", "a value from set"),
        ({"rename": {"a": "b"}, "types": {"b": "integer"}}, "/types", "still called 'a' here; write 'a'"),
        ({"drop": ["a"], "types": {"a": "integer"}}, "/types", "'a' is dropped; remove it from drop"),
        ({"keep": ["a"], "mask": {"b": "redact"}}, "/mask", "'b' is dropped; add it to keep"),
        ({"keep": ["a"], "drop": ["b"]}, "/drop", "next to keep"),
        ({"formats": {"a": "epoch"}}, "/formats", "no type"),
        ({"types": {"a": "date"}, "formats": {"a": "%Q"}}, "/formats", "not a format"),
        ({"mask": {"a": "hash"}}, "/mask_key", "hash needs it"),
        ({"mask": {"a": "redact"}, "mask_key": {"secret": "K"}}, "/mask_key", "without hash"),
        ({"mask": {"a": "hash"}, "mask_key": "abc"}, "/mask_key", "must name a secret"),
        ({"set": {"stage": "${STAGE}"}}, "/set/stage", "not filled in"),
        ({"set": {"note": "run {run}"}}, "/set/note", "not filled in"),
    ],
)
def test_invalid_options_are_refused_with_a_pointer(options: dict[str, Any], pointer: str, words: str) -> None:
    with pytest.raises(OptionErrors) as refused:
        decode_options(FieldsOptions, options)
    (problem,) = refused.value.problems
    assert problem.pointer == pointer
    assert words in f"{problem.message}; {problem.remedy}"
