"""Defines the exit codes of `collect`, and turns a problem from the API into text."""

from typing import Any

import msgspec

from collect_node.schema.tasks import Problem

OK = 0
FAILED = 1
USAGE = 2
PARTLY = 3
UNREACHABLE = 4
INTERRUPTED = 130


class CommandError(Exception):
    """Ends the command with this text on stderr and this exit code."""

    def __init__(self, text: str, code: int = FAILED) -> None:
        super().__init__(text)
        self.code = code


class UsageError(CommandError):
    """Ends the command because an argument or a file is invalid."""

    def __init__(self, text: str) -> None:
        super().__init__(text, USAGE)


class NotFoundError(CommandError):
    """Ends the command because the mesh does not know the task or other object that it names."""


class NoNodeError(CommandError):
    """Ends the command because no node seems to be running. A node that is only slow does not cause this error."""

    def __init__(self, text: str) -> None:
        super().__init__(text, UNREACHABLE)


def choose_exit_code(*, failed: bool, partly: bool) -> int:
    """Return the exit code for the worse of the two conditions that holds, or OK."""
    if failed:
        return FAILED
    return PARTLY if partly else OK


def choose_refusal_code(problem: Problem) -> int:
    """Return the exit code for a refused request. An invalid value is a usage error, even if the node detects it."""
    return USAGE if problem.status in (400, 422) else FAILED


def build_refusal_error(label: str, problem: Problem) -> CommandError:
    """Build the error for one refused request among several."""
    return CommandError(f"{label}: {format_problem(problem)}", choose_refusal_code(problem))


def format_problem(problem: Problem) -> str:
    """Format the problem, and each error with its pointer, value, allowed values and remedy."""
    if problem.losses:
        return "\n".join(map(sanitize_text, [*problem.detail.split("\n"), "  add --yes to accept this"]))

    detail = _strip_first_error(problem)
    lines = [f"{problem.title}: {detail}" if detail not in ("", problem.title) else problem.title]
    for item in problem.errors:
        value = "" if item.value is None else f" = {format_json(item.value)}"
        lines.append(f"  {item.pointer or '/'}{value}: {item.message}")
        if item.allowed not in (None, []):
            lines.append(f"      allowed: {_format_allowed_values(item.allowed)}")
        if item.remedy:
            lines.append(f"      remedy: {item.remedy}")

    if problem.state_changed:
        lines.append("  part of the request was carried out")
    if problem.request_id:
        lines.append(f"  request {problem.request_id}")
    return "\n".join(map(sanitize_text, lines))


def _strip_first_error(problem: Problem) -> str:
    """Return the detail without the first error, which the list of errors repeats."""
    if not problem.errors:
        return problem.detail
    first = problem.errors[0]
    return problem.detail.removesuffix(first.message).removesuffix(f"{first.pointer or '/'}: ").rstrip(": ")


def sanitize_text(text: str) -> str:
    """Replace control characters, which could change the state of the terminal."""
    return "".join(c if c.isprintable() else "·" for c in text)


def _format_allowed_values(allowed: Any) -> str:
    values = allowed if isinstance(allowed, list) else [allowed]
    return ", ".join(value if isinstance(value, str) else format_json(value) for value in values)


def format_json(value: Any) -> str:
    return msgspec.json.encode(value).decode()
