"""Defines the exit codes of `collect`, and turns a problem from the API into text."""

from typing import Any

import msgspec

from collect_node.schema.tasks import Problem

OK, FAILED, USAGE, PARTLY, UNREACHABLE = 0, 1, 2, 3, 4


class Failure(Exception):
    """Ends the command with this text on stderr and this exit code."""

    def __init__(self, text: str, code: int = FAILED) -> None:
        super().__init__(text)
        self.code = code


def choose_exit_code(*, failed: bool, partly: bool) -> int:
    """Return the exit code for the worse of the two conditions that holds, or OK."""
    if failed:
        return FAILED
    return PARTLY if partly else OK


def refusal_code(problem: Problem) -> int:
    """The exit code for a refused request: an invalid value is wrong usage, whoever finds it."""
    return USAGE if problem.status in (400, 422) else FAILED


def refusal(label: str, problem: Problem) -> Failure:
    """What a node said about one of several requests."""
    return Failure(f"{label}: {problem_text(problem)}", refusal_code(problem))


def problem_text(problem: Problem) -> str:
    """The problem as text, and each error with its pointer, value, allowed values and remedy."""
    detail = _without_first_error(problem)
    lines = [f"{problem.title}: {detail}" if detail not in ("", problem.title) else problem.title]
    for item in problem.errors:
        value = "" if item.value is None else f" = {_json(item.value)}"
        lines.append(f"  {item.pointer or '/'}{value}: {item.message}")
        if item.allowed not in (None, []):
            lines.append(f"      allowed: {_allowed(item.allowed)}")
        if item.remedy:
            lines.append(f"      remedy: {item.remedy}")
    if problem.state_changed:
        lines.append("  part of the request was carried out")
    if problem.request_id:
        lines.append(f"  request {problem.request_id}")
    return "\n".join(map(clean, lines))


def _without_first_error(problem: Problem) -> str:
    """The detail. It often ends with the first error, which the list of errors repeats."""
    if not problem.errors:
        return problem.detail
    first = problem.errors[0]
    return problem.detail.removesuffix(first.message).removesuffix(f"{first.pointer or '/'}: ").rstrip(": ")


def clean(text: str) -> str:
    """`text` without control characters, which could change the terminal."""
    return "".join(c if c.isprintable() else "·" for c in text)


def _allowed(value: Any) -> str:
    return ", ".join(map(_text, value)) if isinstance(value, list) else _text(value)


def _text(value: Any) -> str:
    return value if isinstance(value, str) else _json(value)


def _json(value: Any) -> str:
    return msgspec.json.encode(value).decode()
