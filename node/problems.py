"""Builds and raises refusals: errors that the API returns as RFC 9457 problems."""

from collections.abc import Sequence
from http import HTTPStatus

from collect_node.schema.tasks import Problem, ProblemItem


class Refused(Exception):
    """The request was refused. `problem` says why; `retry_after`: seconds until a retry makes sense."""

    def __init__(self, problem: Problem, *, retry_after: float | None = None) -> None:
        super().__init__(problem.detail)
        self.problem = problem
        self.retry_after = retry_after


PREFIX = "urn:collect-node:problem:"
MOST = 100
"""Errors reported per request. Finding the nearest known word for each of 60,000 keys blocked the event loop
for 5 seconds.
"""


def problem(
    status: int,
    kind: str,
    detail: str,
    *,
    errors: Sequence[ProblemItem] = (),
    title: str | None = None,
    state_changed: bool = False,
) -> Problem:
    """Build a problem. `kind`: a short stable word that programs can test; it ends the problem's `type`."""
    return Problem(
        type=PREFIX + kind,
        title=title or HTTPStatus(status).phrase,
        status=status,
        detail=detail,
        errors=list(errors),
        state_changed=state_changed,
    )


def refuse(status: int, kind: str, detail: str, *, errors: Sequence[ProblemItem] = ()) -> Refused:
    """A `Refused` to raise."""
    return Refused(problem(status, kind, detail, errors=errors))


def invalid(errors: Sequence[ProblemItem], what: str = "the task") -> Refused:
    """Refuse a request because of these errors in its content."""
    return Refused(
        problem(422, "invalid", count_errors(errors, what), errors=errors, title="Invalid request")
    )


def count_errors(errors: Sequence[ProblemItem], what: str) -> str:
    """Summarise all errors in one sentence. With MOST errors or more, the number is a lower bound."""
    more = "at least " if len(errors) >= MOST else ""
    number = "one error" if len(errors) == 1 else f"{more}{len(errors)} errors"
    return f"{what} has {number}: {errors[0].pointer or '/'}: {errors[0].message}"


def bad_parameter(name: str, message: str, *, value: str | None = None, allowed: object = None) -> Refused:
    """Refuse a query parameter or header."""
    item = ProblemItem(pointer="", message=f"{name}: {message}", value=value, allowed=allowed)
    return Refused(problem(400, "parameter", item.message, errors=[item], title="Invalid parameter"))
