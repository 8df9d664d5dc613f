"""Describes what an action would destroy, in the words that every client shows before it asks for a confirmation."""

from collections.abc import Iterable

import msgspec

UNCONFIRMED = 428
"""The HTTP status of a request that would destroy data, and was sent without `yes=true`."""
MAX_NAMED_TABLES = 10
MAX_DESCRIBED_LOSSES = 20


class Loss(msgspec.Struct, frozen=True, kw_only=True):
    """Data that an action would destroy, and that another run may not bring back.

    Attributes:
        effect: What would happen, such as "the dead letters of orders would be deleted".
        tables: The tables, collections or folders that it concerns.
        rows: The number of rows that are at risk, or null if that is unknown. It is 0 if the loss does not consist of
            rows.
        alternative: Another action that keeps the data, if there is one.
        can_reload: Whether that action is a reload by key, which `reload=True` chooses.
        is_certain: False if the action may well destroy nothing, and the mesh only cannot rule it out.

    """

    effect: str
    tables: tuple[str, ...] = ()
    rows: int | None = None
    alternative: str | None = None
    can_reload: bool = False
    is_certain: bool = True


def describe_losses(losses: Iterable[Loss]) -> str:
    """Describe each loss on a line of its own, with its tables, its number of rows and its alternative."""
    lines = [_describe_loss(loss) for loss in losses]
    if (omitted := len(lines) - MAX_DESCRIBED_LOSSES) > 0:
        lines[MAX_DESCRIBED_LOSSES:] = [f"and {omitted:,} more."]
    return "\n".join(lines)


def _describe_loss(loss: Loss) -> str:
    tables = ", ".join(loss.tables[:MAX_NAMED_TABLES])
    if (omitted := len(loss.tables) - MAX_NAMED_TABLES) > 0:
        tables += f" and {omitted:,} more"
    extent = [tables] if tables else []
    if loss.rows is None:
        extent.append("an unknown number of rows")
    elif loss.rows:
        extent.append("1 row" if loss.rows == 1 else f"{loss.rows:,} rows")
    text = f"{loss.effect} ({': '.join(extent)})" if extent else loss.effect
    return f"{text}; {loss.alternative}." if loss.alternative else f"{text}."
