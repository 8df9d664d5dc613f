"""Reports on a task by JSON pointer: its errors, each with a suggestion, and how it differs from another task.

Values of secrets are never repeated.
"""

import difflib
import itertools
import re
from collections.abc import Iterable
from typing import Any

from collect_node.schema.tasks import ProblemItem
from node.base.problems import MAX_ERRORS, build_validation_error
from plugins.shared.options.url_masks import mask_url_credentials

MASK = "***"
IGNORED_OPTION = "ignored"
"""The code of the error for an option that has no effect."""
MAX_SHOWN_LENGTH = 200
"""The most characters of a wrong value that an error repeats."""

_USERINFO = re.compile(r"(?<=://)[^/@\s]+(?=@)")


class InvalidSpec(Exception):
    """The task was refused and nothing was changed. `items` lists every error, and is never empty."""

    def __init__(self, items: list[ProblemItem]) -> None:
        super().__init__("; ".join(f"{item.pointer or '/'}: {item.message}" for item in items))
        self.items = items


def find_closest_word(word: str, words: Iterable[str]) -> str | None:
    """Return the entry of `words` that `word` was probably meant to be, or None."""
    return next(iter(difflib.get_close_matches(word[:64], sorted(words), n=1, cutoff=0.6)), None)


def suggest_closest_word(word: str, words: Iterable[str], otherwise: str) -> str:
    """Return the remedy for an unknown word: the closest known one, or `otherwise` if none is close."""
    closest = find_closest_word(word, words)
    return f"did you mean {closest!r}?" if closest else otherwise


def redact_value(value: Any) -> Any:
    """Prepare a value for an error message: shorten it, and mask the credentials in a URL."""
    if isinstance(value, str):
        masked = mask_url_credentials(_USERINFO.sub(MASK, value))
        return masked if len(masked) <= MAX_SHOWN_LENGTH else masked[:MAX_SHOWN_LENGTH] + "…"
    return value if isinstance(value, int | float) else None


def escape_pointer(token: str) -> str:
    """Escape one part of a JSON pointer (RFC 6901)."""
    return token.replace("~", "~0").replace("/", "~1")


def describe_type(value: Any) -> str:
    """Return the name of a value's type, for users."""
    names = {dict: "a table", list: "a list", str: "a string", bool: "a boolean", type(None): "null"}
    return names.get(type(value), "a number")


class SpecProblems:
    """The first `MAX_ERRORS` errors of one task, in the order in which they were found."""

    def __init__(self) -> None:
        self.items: list[ProblemItem] = []
        self.hints: list[str] = []
        """Advice that does not refuse the task."""

    @property
    def full(self) -> bool:
        return len(self.items) >= MAX_ERRORS

    def add(
        self,
        pointer: str,
        message: str,
        *,
        value: Any = None,
        allowed: Any = None,
        remedy: str | None = None,
        code: str = "",
    ) -> None:
        if not self.full:
            self.items.append(
                ProblemItem(
                    pointer=pointer,
                    message=message,
                    value=redact_value(value),
                    allowed=allowed,
                    remedy=remedy,
                    code=code,
                )
            )

    def add_unknown_word(self, pointer: str, what: str, word: str, words: Iterable[str]) -> None:
        """Report a word that is not in `words`, and suggest the nearest one."""
        if self.full:
            return
        known = sorted(words)
        self.add(
            pointer,
            f"unknown {what} {redact_value(word)!r}",
            value=word,
            allowed=known,
            remedy=suggest_closest_word(word, known, "") or None,
        )

    def add_unknown_key(self, pointer: str, key: str, keys: Iterable[str]) -> None:
        """Report an unknown key. Its value is not repeated: it may be a secret under a misspelt name."""
        if self.full:
            return
        known = sorted(keys)
        self.add(
            f"{pointer}/{escape_pointer(key)}",
            f"unknown key {redact_value(key)!r}",
            allowed=known,
            remedy=suggest_closest_word(key, known, "remove it"),
        )

    def has_error_at(self, pointer: str) -> bool:
        """Check whether an error at or below `pointer` was already reported."""
        if not self.items:
            return False
        return any(item.pointer == pointer or item.pointer.startswith(pointer + "/") for item in self.items)

    def refuse_if_invalid(self, what: str) -> None:
        """Raise Refused 422 if there are errors. `what` names the subject of the request, such as "the site"."""
        if self.items:
            raise build_validation_error(self.items, what)

    def raise_if_invalid(self) -> None:
        if self.items:
            raise InvalidSpec(self.items)


def diff_specs(before: Any, after: Any, pointer: str = "") -> dict[str, tuple[Any, Any]]:
    """Compare two specs. Returns JSON pointer -> (value before, value after). A missing field counts as None."""
    is_added = before is None
    if isinstance(before or after, dict) and isinstance(after or {}, dict):
        before = before or {}
        after = after or {}
        pairs = [(escape_pointer(name), before.get(name), after.get(name)) for name in sorted({*before, *after})]
    elif isinstance(before, list) and isinstance(after, list):
        pairs = [(str(index), *pair) for index, pair in enumerate(itertools.zip_longest(before, after))]
    else:
        return {} if before == after else {pointer: (before, after)}
    if not pairs and is_added:  # an empty table can have a meaning, as in `[streams.orders]`
        return {pointer: (None, after)}
    changes: dict[str, tuple[Any, Any]] = {}
    for name, old, new in pairs:
        changes |= diff_specs(old, new, f"{pointer}/{name}")
    return changes
