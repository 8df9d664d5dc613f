"""What an edit has left out stays out, even if the edit loses a conflict."""

from typing import Any

import pytest

from node.spec.masks import keep_exclusions, keep_masks

RENAME = {"plugin": "fields", "rename": {"email": "mail"}}
REDACT = {"plugin": "fields", "mask": {"name": "redact"}}
FOREIGN = {"plugin": "anonymize", "fields": ["email"]}
OTHER_FOREIGN = {"plugin": "anonymize", "fields": ["phone"]}
DISCARD = {"plugin": "schema", "new_fields": "discard", "fields": ["id"]}
EVOLVE = {"plugin": "schema", "new_fields": "evolve"}
CLEAN = {"plugin": "python", "function": "code.py:clean", "digest": "1"}
HIDE = {"plugin": "python", "function": "code.py:hide", "digest": "1"}


@pytest.mark.parametrize(
    ("base", "winner", "loser", "merged"),
    [
        ([], [RENAME], [FOREIGN], [FOREIGN, RENAME]),
        ([], [OTHER_FOREIGN], [FOREIGN], [FOREIGN, OTHER_FOREIGN]),
        ([], [EVOLVE], [DISCARD], [DISCARD, EVOLVE]),
        ([], [CLEAN], [HIDE], [HIDE, CLEAN]),
        ([], [RENAME], [REDACT, CLEAN], [RENAME, REDACT, CLEAN]),
        ([], [CLEAN | {"digest": "2"}], [CLEAN | {"masks": True}], [CLEAN | {"digest": "2", "masks": True}]),
        ([], [RENAME, FOREIGN], [FOREIGN], [RENAME, FOREIGN]),
        ([FOREIGN], [FOREIGN | {"seed": 2}], [FOREIGN, REDACT], [FOREIGN | {"seed": 2}, REDACT]),
        ([FOREIGN, OTHER_FOREIGN], [OTHER_FOREIGN], [FOREIGN, OTHER_FOREIGN], [FOREIGN, OTHER_FOREIGN]),
    ],
)
def test_a_step_that_may_hide_fields_is_kept_once(base: Any, winner: Any, loser: Any, merged: Any) -> None:
    assert keep_masks(winner, loser, base) == merged


def test_excluded_tables_and_columns_stay_out() -> None:
    assert keep_exclusions(("source", "exclude"), ["a"], ["b", "a"]) == ["a", "b"]
    assert keep_exclusions(("streams", "a", "skip"), False, True) is True
    assert keep_exclusions(("sink", "columns"), ["id", "email"], ["id", "name"]) == ["id"]
    assert keep_exclusions(("source", "tables"), ["a"], ["b"]) == ["a"]


def test_a_mask_also_covers_the_columns_that_the_winner_computes_from_its_field() -> None:
    winner = {"plugin": "fields", "compute": {"login": "upper(copy)", "copy": 'lower("e mail")', "total": "a * b"}}
    loser = {"plugin": "fields", "mask": {"e mail": "redact"}}
    masks = dict.fromkeys(("e mail", "copy", "login"), "redact")
    assert keep_masks([winner], [loser], []) == [winner, {"plugin": "fields", "mask": masks}]
