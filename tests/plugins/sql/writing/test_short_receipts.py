"""A short receipt must give back exactly the text that it was made of."""

import base64
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from collect_node.plugin import Permanent
from plugins.sql.writing.short_receipts import expand_receipt, shorten_receipt

PARTS = st.one_of(
    st.text(max_size=20),
    st.binary(max_size=120).map(lambda data: base64.b64encode(data).decode()),
    st.binary(max_size=40).map(bytes.hex),
    st.text("0123456789", max_size=30),
)
RECEIPTS = st.lists(st.lists(PARTS, max_size=3).map("".join), max_size=8).map(
    lambda texts: "receipt:" + json.dumps(texts, ensure_ascii=False)
)


@pytest.mark.costly
@given(RECEIPTS, RECEIPTS)
def test_any_receipt_is_restored(receipt: str, first: str) -> None:
    short = shorten_receipt(receipt, first)
    assert short.isascii()
    assert short.isprintable()
    assert expand_receipt(short, first) == receipt
    assert expand_receipt(receipt, first) == receipt


@pytest.mark.parametrize("other", ["", 'receipt:["the tenant south", 1]', "receipt:[]"])
def test_another_first_receipt_is_noticed(other: str) -> None:
    short = shorten_receipt('receipt:["the tenant north", 2]', 'receipt:["the tenant north", 1]')
    with pytest.raises(Permanent, match="was changed or deleted; restore that row"):
        expand_receipt(short, other)
