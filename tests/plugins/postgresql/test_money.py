"""Amounts of money as PostgreSQL's log has them, in the formats of several locales."""

import pytest

from collect_node.plugin import Permanent
from plugins.postgresql.values import _parse_money


@pytest.mark.parametrize("text", ["-$1,234.50", "-1.234,50 €", "($1,234.50)"])
def test_the_last_separator_is_the_decimal_point(text: str) -> None:
    assert _parse_money(text) == "-1234.50"


@pytest.mark.parametrize("text", ["KD 1.234", "¥1,234"])
def test_an_ambiguous_amount_is_refused(text: str) -> None:
    with pytest.raises(Permanent, match="lc_monetary"):
        _parse_money(text)
