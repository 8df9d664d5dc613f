"""What an edit has left out stays out, even if the edit loses a conflict."""

from node.spec.masks import keep_exclusions, keep_masks


def test_a_transform_of_another_package_is_kept_but_never_doubled() -> None:
    own = {"plugin": "fields", "set": {"a": 1}}
    foreign = {"plugin": "anonymize", "fields": ["email"]}
    assert keep_masks([own], [foreign]) == [own, foreign]
    assert keep_masks([foreign], [foreign | {"seed": 2}]) == [foreign]


def test_excluded_tables_and_columns_stay_out() -> None:
    assert keep_exclusions(("source", "exclude"), ["a"], ["b", "a"]) == ["a", "b"]
    assert keep_exclusions(("streams", "a", "skip"), False, True) is True
    assert keep_exclusions(("sink", "columns"), ["id", "email"], ["id", "name"]) == ["id"]
    assert keep_exclusions(("source", "tables"), ["a"], ["b"]) == ["a"]


def test_a_mask_also_covers_the_columns_that_the_winner_computes_from_its_field() -> None:
    winner = {"plugin": "fields", "compute": {"login": "upper(copy)", "copy": 'lower("e mail")', "total": "a * b"}}
    loser = {"plugin": "fields", "mask": {"e mail": "redact"}}
    masks = dict.fromkeys(("e mail", "copy", "login"), "redact")
    assert keep_masks([winner], [loser]) == [winner, {"plugin": "fields", "mask": masks}]
