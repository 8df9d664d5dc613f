"""The batches of many runs get from one call what each would get from a transform of its own."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from collect_node.plugin import Batch, Permanent, Record
from plugins.transforms.expressions import evaluation
from tests.plugins.transforms.expressions.support import apply_options, create_transform

pytestmark = pytest.mark.costly

OPTIONS: list[dict[str, Any]] = [
    {"where": "a > 1", "compute": {"sum": "a + b"}},
    {"compute": {"either": "coalesce(a, b)", "large": "CASE WHEN a > 1 THEN 'yes' END"}},
    {"compute": {"half": "a / b", "size": "length(c)"}, "drop": ["c"]},
    {"where": "c IS NULL", "types": {"a": "integer"}, "compute": {"year": "year(b)"}},
    {"flatten": ".", "compute": {"inner": '"c.n" + 1', "one": "1"}},
]
VALUES = st.sampled_from([None, 0, 1, 2, 7, 2.5, 10**20, "7", "XL", True, {"n": 1}, [1]])
USUAL_VALUES = st.sampled_from([None, 1, 2, 7])
RECORDS = st.one_of(*(st.dictionaries(st.sampled_from("abcd"), values) for values in (USUAL_VALUES, VALUES)))


def apply_alone(records: list[Record], options: dict[str, Any]) -> Batch | None:
    try:
        return apply_options(records, **options)
    except Permanent:
        return None


@settings(max_examples=40, deadline=None)
@given(st.sampled_from(OPTIONS), st.lists(st.lists(RECORDS, max_size=3), min_size=2, max_size=8))
def test_each_batch_ends_as_it_would_alone(options: dict[str, Any], pages: list[list[Record]]) -> None:
    alone = [apply_alone(records, options) for records in pages]
    transform = create_transform(**options)
    if None in alone:
        with pytest.raises(Permanent):
            transform.apply_to_many([Batch("", records, None, 1) for records in pages])

    valid = [Batch("", records, None, 1) for records, result in zip(pages, alone, strict=True) if result]
    # The text also tells 1 from 1.0 and from true.
    assert repr(transform.apply_to_many(valid)) == repr([result for result in alone if result])


def test_batches_with_the_same_types_share_a_query(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []
    select_table = evaluation._select_table

    def note_query(cursor: Any, items: Any, table: Any, cpu_seconds: float) -> Any:
        sizes.append(len(table))
        return select_table(cursor, items, table, cpu_seconds)

    monkeypatch.setattr(evaluation, "_select_table", note_query)
    pages: list[list[Record]] = [[{"a": n if n % 10 else 0.5, f"own{n}": n}] for n in range(50)]
    results = create_transform(compute={"twice": "a * 2"}).apply_to_many([Batch("", page, None, 1) for page in pages])

    assert [batch.records for batch in results or ()] == [[row | {"twice": row["a"] * 2}] for [row] in pages]
    assert sorted(sizes) == [5, 45]
