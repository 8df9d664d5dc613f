"""Finds the cause of each dead letter and the column that it concerns, and groups dead letters by them."""

import hashlib
import re
from collections.abc import Iterable

from collect_node.grouping import group_by
from collect_node.schema.tasks import DeadLetterGroup, DeadLetterItem
from node.base.error_summary import normalize_error

MAX_EXAMPLES = 5
MAX_GROUPS = 200
_ROW_DETAIL = re.compile(r"\s*(DETAIL:\s*)?Failing row contains.*", re.DOTALL)
"""Matches the whole row that PostgreSQL appends to an error, which differs for each dead letter."""
_KEY_VALUE = re.compile(r"(?<=\)=\().*(?=\))")
_NAMED_COLUMN = re.compile(
    r"""(?:\b(?:column|field|value in) ["'`]|Key \()(?P<quoted>[^"'`)]+)|(?:^|: )(?P<leading>[^:]+)(?=: )""",
    re.IGNORECASE,
)
_CONSTRAINT = re.compile(r"""constraint ["'`]([^"'`]+)""", re.IGNORECASE)
_QUOTED = re.compile(r"""["'`]([^"'`]+)["'`]""")


def find_column(reason: str, record: object) -> str | None:
    """Return the field of the record that an error text refers to by its name, by a constraint or by its value."""
    if not isinstance(record, dict):
        return None
    reason = _ROW_DETAIL.sub("", reason)
    for match in _NAMED_COLUMN.finditer(reason):
        name = match["quoted"] or match["leading"]
        if name in record:
            return name

    if constraint := _CONSTRAINT.search(reason):
        # PostgreSQL names a constraint TABLE_COLUMN_check, so the column is the name that ends last.
        words = f"_{constraint[1]}_"
        named = [(words.rfind(f"_{name}_") + len(name), len(name), name) for name in record if f"_{name}_" in words]
        return max(named)[2] if named else None

    # Otherwise the reason may quote the name of one field, or else the value of one.
    quoted = _QUOTED.findall(reason)
    names = [name for name in record if name in quoted]
    if not names:
        names = [name for name, value in record.items() if value in quoted]
    return names[0] if len(names) == 1 else None


def explain_letters(letters: Iterable[DeadLetterItem]) -> list[DeadLetterItem]:
    """Fill in `column` and `cause` of each dead letter."""
    explained = list(letters)
    for letter in explained:
        letter.column = find_column(letter.reason, letter.record)
        reason = _KEY_VALUE.sub("…", _ROW_DETAIL.sub("", letter.reason))
        constraint = _CONSTRAINT.search(reason)
        parts = letter.stream, letter.step, letter.code, letter.column, constraint and constraint[1]
        letter.cause = hashlib.blake2b(repr((*parts, normalize_error(reason))).encode(), digest_size=6).hexdigest()
    return explained


def group_letters(letters: Iterable[DeadLetterItem]) -> list[DeadLetterGroup]:
    """Group explained dead letters by cause. Returns the `MAX_GROUPS` largest groups."""
    by_cause = group_by(letters, lambda letter: letter.cause)
    ranked = sorted(by_cause.items(), key=lambda pair: (-len(pair[1]), pair[0]))
    return [_build_group(group) for _, group in ranked[:MAX_GROUPS]]


def _build_group(letters: list[DeadLetterItem]) -> DeadLetterGroup:
    first = letters[0]
    times = sorted(letter.at for letter in letters)
    return DeadLetterGroup(
        cause=first.cause, stream=first.stream, column=first.column, step=first.step, code=first.code,
        reason=_ROW_DETAIL.sub("", first.reason), count=len(letters), first_at=times[0], last_at=times[-1],
        examples=letters[:MAX_EXAMPLES],
    )  # fmt: skip
