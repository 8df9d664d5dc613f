"""Any bytes are applied as a whole update, or refused without a change."""

import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pycrdt import Array, Doc, Map

from state.document import ROOT, Document, MalformedUpdate, ParsedUpdate, parse_update

AUTHOR = "a.1"


def make_genuine_updates() -> list[bytes]:
    """Updates of one author: new keys, overwrites of one and of several."""
    document = Document(7)
    return [
        document.set({"k|1": b"one", "k|2": b"two"}, author=AUTHOR),
        document.set({"k|1": b"changed"}, author=AUTHOR),
        document.set({"k|1": b"again", "k|2": b"too", "k|3": b"new" * 40}, author=AUTHOR),
    ]


GENUINE = make_genuine_updates()


def make_replica(count: int) -> Document:
    document = Document(8)
    for update in GENUINE[:count]:
        document.apply_update(update, author=AUTHOR)
    return document


def assert_refused(document: Document, update: bytes) -> None:
    before = dict(document.items())
    with pytest.raises(MalformedUpdate):
        document.apply_update(update, author=AUTHOR)
    assert dict(document.items()) == before


def read_update(shape: ParsedUpdate, tips: dict[int, str]) -> dict[str, bytes]:
    """What an update says, as a ledger reads it; `tips`: the newest entry of each key, for what overwrites it."""
    values: dict[str, bytes] = {}
    for item in shape.items:
        key = item.key or tips.pop(item.origin, None)
        if key is not None:
            values[key] = item.value
            for clock in [clock for clock, name in tips.items() if name == key]:
                del tips[clock]
            tips[item.clock] = key
    return values


def test_an_update_of_its_author_is_applied() -> None:
    document = Document(8)
    tips: dict[int, str] = {}
    changed = []
    for update in GENUINE:
        document.apply_update(update, author=AUTHOR)
        changed.append(read_update(document.last_update, tips))
    assert changed == [
        {"k|1": b"one", "k|2": b"two"},
        {"k|1": b"changed"},
        {"k|1": b"again", "k|2": b"too", "k|3": b"new" * 40},
    ]
    assert dict(document.items()) == changed[2]
    assert document.get("k|1") == b"again"
    assert document.get("k|9") is None


@pytest.mark.parametrize("order", [[1], [0, 2], [0, 0], [0, 1, 1], [0, 1, 0]])
def test_an_authors_update_out_of_order_is_refused(order: list[int]) -> None:
    document = Document(8)
    for at in order[:-1]:
        document.apply_update(GENUINE[at], author=AUTHOR)
    assert_refused(document, GENUINE[order[-1]])


def test_another_authors_client_is_refused() -> None:
    document = make_replica(1)
    with pytest.raises(MalformedUpdate, match="another author"):
        document.apply_update(Document(7).set({"z": b"z"}, author="b.1"), author="b.1")
    assert_refused(document, Document(9).set({"z": b"z"}, author=AUTHOR))


def make_foreign_doc(client: int = 11) -> tuple[Doc[Any], list[bytes]]:
    doc: Doc[Any] = Doc(client_id=client)
    updates: list[bytes] = []
    doc.observe(lambda event: updates.append(event.update))
    return doc, updates


def test_nested_and_other_values_are_refused() -> None:
    values = [Array([Array([1])]), Map({"x": b"y"}), "text", 5, None, [b"x"], {"x": b"y"}]
    for value in values:
        doc, updates = make_foreign_doc()
        root = doc.get(ROOT, type=Map)
        root["k"] = value
        assert_refused(Document(8), updates[0])


def test_another_root_an_array_and_a_text_are_refused() -> None:
    doc, updates = make_foreign_doc()
    doc.get("other", type=Map)["k"] = b"v"
    doc.get("list", type=Array).append(b"v")
    assert len(updates) == 2
    for update in updates:
        assert_refused(Document(8), update)


def test_deletes_are_refused_for_entries_of_any_author() -> None:
    doc, updates = make_foreign_doc()
    doc.apply_update(GENUINE[0])
    root = doc.get(ROOT, type=Map)
    root["mine"] = b"x"
    updates.clear()
    del root["k|1"]
    del root["mine"]
    assert len(updates) == 2
    for update in updates:
        assert_refused(make_replica(1), update)


def test_an_overwrite_of_another_clients_entry_is_refused() -> None:
    doc, updates = make_foreign_doc()
    doc.apply_update(GENUINE[0])
    updates.clear()
    doc.get(ROOT, type=Map)["k|1"] = b"stolen"
    assert_refused(make_replica(1), updates[0])


def test_garbage_collected_entries_are_refused() -> None:
    doc, _ = make_foreign_doc()
    root = doc.get(ROOT, type=Map)
    for value in (b"1", b"2", b"3"):
        root["k"] = value
    assert_refused(Document(8), doc.get_update())


def test_an_author_may_delete_only_entries_that_it_replaces() -> None:
    """The second genuine update replaces clock 0; say that it deletes clock 1 as well, or instead."""
    update = GENUINE[1]
    assert update[-5:] == bytes((1, 7, 1, 0, 1))
    assert_refused(make_replica(1), update[:-2] + bytes((1, 1)))
    assert_refused(make_replica(1), update[:-2] + bytes((0, 2)))
    assert_refused(make_replica(1), update[:-3] + bytes((2, 0, 1, 1, 1)))


def test_an_update_of_two_clients_is_refused() -> None:
    doc, _ = make_foreign_doc()
    doc.apply_update(GENUINE[0])
    doc.get(ROOT, type=Map)["z"] = b"z"
    assert_refused(Document(8), doc.get_update())


@pytest.mark.costly
@settings(max_examples=400, deadline=None)
@given(st.binary(max_size=200))
def test_random_bytes_are_refused_or_sound(data: bytes) -> None:
    document = make_replica(1)
    before = dict(document.items())
    try:
        document.apply_update(data, author=AUTHOR)
    except MalformedUpdate:
        assert dict(document.items()) == before


@pytest.mark.costly
@settings(max_examples=400, deadline=None)
@given(st.integers(0, 2), st.integers(0, 2**32))
def test_mutated_updates_are_refused_or_sound(which: int, seed: int) -> None:
    """What is accepted must have changed exactly the keys that it names, to values it carries."""
    rng = random.Random(seed)
    data = bytearray(GENUINE[which])
    for _ in range(rng.randint(1, min(3, len(data)))):
        match rng.randrange(4) if data else 2:
            case 0:
                data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
            case 1:
                del data[rng.randrange(len(data))]
            case 2:
                data.insert(rng.randrange(len(data) + 1), rng.randrange(256))
            case _:
                del data[rng.randrange(len(data)) :]
    document = make_replica(which)
    before = dict(document.items())
    tips: dict[int, str] = {}
    for update in GENUINE[:which]:
        read_update(parse_update(update), tips)
    try:
        document.apply_update(bytes(data), author=AUTHOR)
    except MalformedUpdate:
        assert dict(document.items()) == before
        return
    assert dict(document.items()) == {**before, **read_update(document.last_update, tips)}


@given(st.binary(max_size=400))
def test_inspection_raises_nothing_but_malformed(data: bytes) -> None:
    try:
        shape = parse_update(data)
    except MalformedUpdate:
        return
    assert shape.entries <= len(data)


def test_a_huge_count_or_length_costs_nothing() -> None:
    huge = b"\xff" * 7 + b"\x7f"
    for update in (
        huge,
        b"\x01" + huge,
        b"\x01\x01" + huge,
        b"\x00\x01\x07" + huge,
        b"\x01\xff\xff\x03\x07\x00",
    ):
        with pytest.raises(MalformedUpdate):
            parse_update(update)


def test_a_key_that_an_author_puts_in_again_is_refused() -> None:
    """The map would keep one of the two values, by the clients' numbers: what the update says would not hold."""
    other = Document(7)
    other.set({"k|9": b"first"}, author=AUTHOR)
    update = bytearray(other.set({"k|1": b"other"}, author=AUTHOR))
    assert parse_update(bytes(update)).first == update[3] == 1
    update[3] = 2  # its clock: where the author's first update ended
    assert parse_update(bytes(update)).items[0].key == "k|1"
    assert_refused(make_replica(1), bytes(update))
