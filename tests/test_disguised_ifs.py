"""The check of `make check` that refuses disguised `if`s."""

import pytest

from tests.tools.disguised_ifs import find_disguised_ifs


@pytest.mark.parametrize(
    "source",
    [
        "notes += [LATE] * (delay > 0)",
        "text = 's' * (not single)",
        "text = f'{name} ' * self._has_name()",
        "parts = table.is_keyed * (key,)",
        "for row in rows if ready else (): pass",
        "notes += [LATE] if delay else []",
        "count += 0 if skipped else 1",
        "name = name.lower() if folds else name",
        "self.name = self.name if keeps else ''",
    ],
)
def test_a_disguised_if_is_found(source: str) -> None:
    assert [line for line, _ in find_disguised_ifs(f"\n{source}")] == [2]


@pytest.mark.parametrize(
    "source",
    [
        "line = '-' * width",
        "blanks = [None] * len(rows)",
        "for row in new if ready else old: pass",
        "count += step if forward else -step",
        "unit = 'row' if count == 1 else 'rows'",
    ],
)
def test_a_repetition_or_a_choice_between_two_values_is_allowed(source: str) -> None:
    assert not list(find_disguised_ifs(source))
