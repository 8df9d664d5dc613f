"""The transform `schema`: what becomes of fields that are new."""

from typing import Any

import pytest

from collect_node.plugin import Batch, Dropped, Permanent, Rejected
from plugins.shared.options.decoding import OptionErrors, decode_options
from plugins.transforms.schema import MAX_NEW_FIELDS, SchemaOptions
from tests.plugins.transforms.schema_transform import make_transform

OLD = {"id": 1, "town": "Ulm"}
NEW = {"id": 2, "town": "Bonn", "size": 3}
KNOWN = {"towns": ["id", "town"]}


def make_batch(*records: dict[str, Any], stream: str = "towns") -> Batch:
    return Batch(stream=stream, records=list(records), start=None, end=1)


@pytest.mark.parametrize("policy", ["evolve", "discard", "freeze"])
def test_the_first_run_decides_what_is_known(policy: str) -> None:
    transform = make_transform({"others": ["id"]}, new_fields=policy)
    assert transform.apply(make_batch(OLD)).records == [OLD]
    assert transform.apply(make_batch(NEW)).records == [NEW]
    assert transform.new_fields == {"towns": ["id", "town", "size"]}


@pytest.mark.parametrize("source", [{}, {"fields": ["id", "town"]}])
def test_new_fields_pass_and_are_reported(source: dict[str, Any]) -> None:
    transform = make_transform({} if source else KNOWN, new_fields="evolve", **source)
    before = transform.new_fields
    assert transform.apply(make_batch(OLD, NEW)).records == [OLD, NEW]
    assert (before, transform.new_fields) == ({}, {"towns": ["size"]})


def test_new_fields_are_left_out_and_counted() -> None:
    transform = make_transform(KNOWN, new_fields="discard")
    result = transform.apply(make_batch(OLD, NEW, {"id": 3, "size": 4}))
    assert result.records == [OLD, {"id": 2, "town": "Bonn"}, {"id": 3}]
    assert result.dropped == [Dropped("values of the new field 'towns.size'", 2, "3", expected=True)]
    assert transform.new_fields == {}, "the next run must leave it out too"


def test_a_new_field_stops_the_run() -> None:
    transform = make_transform(KNOWN, new_fields="freeze", fields=["id", "town"])
    assert transform.apply(make_batch(OLD)).records == [OLD]
    with pytest.raises(Permanent, match=r"new field 'towns.size'; add it to fields, or set new_fields"):
        transform.apply(make_batch(NEW))


def test_a_record_without_a_required_field_is_rejected() -> None:
    result = make_transform(KNOWN, new_fields="evolve", required=["id", "town"]).apply(make_batch(OLD, {"id": 2}))
    assert result.records == [OLD]
    assert result.rejected == [Rejected({"id": 2}, "has no field 'town'", "missing-field")]


def test_other_streams_pass() -> None:
    transform = make_transform(KNOWN, new_fields="freeze", stream="towns", required=["id"])
    assert transform.apply(make_batch({"x": 1}, stream="others")).records == [{"x": 1}]
    assert transform.new_fields == {}


def test_a_field_for_each_id_does_not_fill_the_memory() -> None:
    transform = make_transform(KNOWN, new_fields="evolve")
    for number in range(3):
        transform.apply(make_batch({f"{number}-{at}": at for at in range(MAX_NEW_FIELDS)}))
    assert len(transform.new_fields["towns"]) == MAX_NEW_FIELDS


def test_a_required_field_must_be_known() -> None:
    with pytest.raises(OptionErrors, match="'town' is not in fields"):
        decode_options(SchemaOptions, {"new_fields": "freeze", "fields": ["id"], "required": ["town"]})
