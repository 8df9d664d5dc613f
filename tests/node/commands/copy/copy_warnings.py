"""Runs a copy with or without its state folder, and collects its warnings."""

import shutil

from tests.node.commands.copy.conftest import locate_state, read_result

NO_COLUMN = "null in every row have no column yet: "


def copy_afresh(*arguments: str, code: int = 0) -> list[str]:
    """Copy without a state folder, and return the warnings, and the notes on null fields."""
    shutil.rmtree(locate_state(), ignore_errors=True)
    return copy_at_home(*arguments, code=code)


def copy_at_home(*arguments: str, code: int = 0) -> list[str]:
    result = read_result(*arguments, code=code)
    return result.warnings + [text for text in result.notes if NO_COLUMN in text]


def select_messages(warnings: list[str], part: str) -> list[str]:
    return [text.partition(part)[2].partition(";")[0] for text in warnings if part in text]
