"""Builds and raises refusals: errors that the API returns as RFC 9457 problems."""

from collections.abc import Sequence
from http import HTTPStatus
from typing import Any, Self

import msgspec

from collect_node.schema.losses import UNCONFIRMED, Loss, describe_losses
from collect_node.schema.tasks import Problem, ProblemItem


class Refused(Exception):
    """The request was refused. `problem` says why; `retry_after`: seconds until a retry makes sense."""

    def __init__(self, problem: Problem, *, retry_after: float | None = None) -> None:
        super().__init__(problem.detail)
        self.problem = problem
        self.retry_after = retry_after

    def to_wire(self) -> dict[str, Any]:
        """Return the form in which a refusal is sent to another node or to a worker."""
        return {"problem": self.problem, "retry_after": self.retry_after}

    @classmethod
    def from_wire(cls, value: dict[str, Any]) -> Self:
        """Rebuild a refusal that was sent as `to_wire`."""
        return cls(msgspec.convert(value["problem"], Problem), retry_after=value.get("retry_after"))


PROBLEM_TYPE_PREFIX = "urn:collect-node:problem:"
MAX_ERRORS = 100
"""Errors reported per request. Suggesting a known word for each of 60,000 keys blocked the event loop for 5 s."""


def build_problem(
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
        type=PROBLEM_TYPE_PREFIX + kind,
        title=title or HTTPStatus(status).phrase,
        status=status,
        detail=detail,
        errors=list(errors),
        state_changed=state_changed,
    )


def build_refusal(
    status: int, kind: str, detail: str, *, errors: Sequence[ProblemItem] = (), retry_after: float | None = None
) -> Refused:
    """Build a `Refused` to raise. `retry_after`: seconds until a retry makes sense."""
    return Refused(build_problem(status, kind, detail, errors=errors), retry_after=retry_after)


def require_confirmation(losses: Sequence[Loss], *, confirmed: bool) -> None:
    """Raise Refused 428 if an action would destroy data, and its sender has not confirmed that.

    Every operation that can destroy data calls this before it changes anything. The clients show the `detail` of the
    refusal, ask, and repeat the request with `yes=true`.
    """
    if losses and not confirmed:
        remedy = "nothing was changed; to accept this, repeat the request with the query parameter yes=true"
        errors = [ProblemItem(pointer="", message="is not confirmed", remedy=remedy)]
        problem = build_problem(
            UNCONFIRMED, "unconfirmed", describe_losses(losses), errors=errors, title="Confirmation required"
        )
        raise Refused(msgspec.structs.replace(problem, losses=list(losses)))


def build_not_found(detail: str) -> Refused:
    return build_refusal(404, "not-found", detail)


def build_validation_error(errors: Sequence[ProblemItem], what: str = "the task") -> Refused:
    """Build the refusal of a request whose content has these errors."""
    return Refused(
        build_problem(422, "invalid", summarize_problems(errors, what), errors=errors, title="Invalid request")
    )


def summarize_problems(errors: Sequence[ProblemItem], what: str) -> str:
    """Summarize all errors in one sentence. With `MAX_ERRORS` or more, the number is a lower bound."""
    more = "at least " if len(errors) >= MAX_ERRORS else ""
    number = "one error" if len(errors) == 1 else f"{more}{len(errors)} errors"
    return f"{what} has {number}: {errors[0].pointer or '/'}: {errors[0].message}"


def build_parameter_error(name: str, message: str, *, value: str | None = None, allowed: object = None) -> Refused:
    """Build the refusal of a query parameter or header."""
    item = ProblemItem(pointer="", message=f"{name}: {message}", value=value, allowed=allowed)
    return Refused(build_problem(400, "parameter", item.message, errors=[item], title="Invalid parameter"))


class MessageTooLarge(ValueError):
    """A message to another node is larger than its plane allows. This is the caller's fault; nothing was sent."""
