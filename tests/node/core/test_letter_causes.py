"""Finding the column of a dead letter in its reason, and grouping by it."""

import pytest

from collect_node.schema.tasks import DeadLetterItem
from node.core.letter_causes import explain_letters, find_column, group_letters

RECORD = {"id": 7, "customer_id": 3, "total": "ten", "email": "a@example.com", "orders": 2}


@pytest.mark.parametrize(
    ("reason", "column"),
    [
        ('db:5432/shop: null value in column "email" of relation "orders" violates not-null constraint', "email"),
        ('new row for relation "orders" violates check constraint "orders_customer_id_check"', "customer_id"),
        ('new row for relation "orders" violates check constraint "is_positive"', None),
        ('violates unique constraint "uq1" DETAIL: Key (email)=(a@example.com) already exists', "email"),
        ("Column 'email' cannot be null", "email"),
        ("total: 'ten' is not an int64", "total"),
        ("orders.csv, line 9: total: 'ten' is not an int64", "total"),
        ('invalid input syntax for type integer: "ten"', "total"),
        ("the server answered 400", None),
    ],
)
def test_the_column_is_the_one_that_the_reason_names(reason: str, column: str | None) -> None:
    assert find_column(reason, RECORD) == column
    assert find_column(reason, "a line that could not be parsed") is None


def test_values_do_not_split_a_group_but_streams_and_columns_do() -> None:
    found = [
        ("orders", "total: 'ten' is not an int64"),
        ("orders", "total: 'n/a' is not an int64"),
        ("orders", "id: 'ten' is not an int64"),
        ("refunds", "total: 'ten' is not an int64"),
        *(("users", f'violates "u" DETAIL: Key (email)=({name}) already exists') for name in ("ada", "ben", "eve")),
    ]
    letters = [
        DeadLetterItem(
            version=1, id=str(number), task="t", run="r", shard="0", stream=stream, position=None, step="sink sql",
            code="type", reason=reason, attempts=1, at="", record=RECORD,
        )
        for number, (stream, reason) in enumerate(found)
    ]  # fmt: skip
    groups = {(group.stream, group.column): group.count for group in group_letters(explain_letters(letters))}
    assert groups == {("orders", "total"): 2, ("orders", "id"): 1, ("refunds", "total"): 1, ("users", "email"): 3}
