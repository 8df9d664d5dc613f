"""The transforms of the test, each with the SQL that says what it must do."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

FUNCTION = "functions.py:add_total"
MASK_SECRET = "MASK_KEY"
MASK_KEY = "the key of the hashes"


@dataclass(frozen=True)
class Transform:
    """`options`: the task's `[[transform]]`, by default of `fields`. The rest is for the model, in SQLite's SQL.

    Attributes:
        where: The rows that stay.
        select: The expression of each column that is added or changed.
        omits: The columns that disappear.
        only: If set, all other columns disappear, except for those of the key.
        hides: The task holds back new columns and tables.

    """

    options: Mapping[str, Any] = field(default_factory=dict)
    where: str = "true"
    select: Mapping[str, str] = field(default_factory=dict)
    omits: tuple[str, ...] = ()
    only: tuple[str, ...] = ()
    hides: bool = False


_KEPT = ("id", "code", "qty", "price", "email")
TRANSFORMS = {
    "none": Transform(),
    "filter": Transform({"where": "qty >= 10"}, where="qty >= 10"),
    "compute": Transform(
        {"compute": {"label": "code || ':' || (qty * 2)"}}, select={"label": "code || ':' || (qty * 2)"}
    ),
    "rename": Transform(
        {"rename": {"id": "item_id", "version": "revision"}},
        select={"item_id": "id", "revision": "version"},
        omits=("id", "version"),
    ),
    "keep": Transform({"keep": _KEPT}, only=_KEPT, hides=True),
    "cast": Transform({"types": {"id": "text", "price": "integer"}}, select={"id": "CAST(id AS text)"}),
    "mask": Transform(
        {"mask": {"email": "hash", "code": "hash"}, "mask_key": {"secret": MASK_SECRET}},
        select={"email": "hmac(email)", "code": "hmac(code)"},
        hides=True,
    ),
    "python": Transform({"plugin": "python", "function": FUNCTION}, where="qty >= 10", select={"total": "qty * 3"}),
}
