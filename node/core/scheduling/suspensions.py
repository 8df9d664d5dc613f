"""Finds the periods in which a user has suspended a task. A task that loads days does not make these up by default."""

from collections.abc import Iterable
from typing import NamedTuple

from node.spec.effective import decode_spec
from state.commands import Delete, Pause, ReplaceSpec, Resume, Undelete, decode_command
from state.facts import CommandFact
from state.merge import sort_commands


class Suspension(NamedTuple):
    """A period in Unix milliseconds, without its start and with its end."""

    start_ms: int
    end_ms: int

    def covers(self, ms: int) -> bool:
        return self.start_ms < ms <= self.end_ms


def list_suspensions(submitted: bytes, commands: Iterable[CommandFact]) -> list[Suspension]:
    """List the ended periods in which a task was paused or deleted, or had another `catch_up`, oldest first.

    `submitted` is its first spec. A quarantine is no suspension: like an outage, nobody has asked for it.
    """
    suspensions = []
    is_paused = False
    makes_up = decode_spec(submitted).makes_up_periods
    start_ms = None if makes_up else 0
    for fact in sort_commands(commands):
        match decode_command(fact):
            case Pause(quarantine="") | Delete():
                is_paused = True
            case Resume():
                is_paused = False
            case Undelete() as restore:
                is_paused = restore.cancelled_at is not None and restore.paused
            case ReplaceSpec(spec=spec):
                makes_up = decode_spec(spec).makes_up_periods

        is_suspended = is_paused or not makes_up
        if is_suspended and start_ms is None:
            start_ms = fact.at_ms
        elif not is_suspended and start_ms is not None:
            suspensions.append(Suspension(start_ms, fact.at_ms))
            start_ms = None
    return suspensions


def list_ended_pauses(changes: Iterable[tuple[int, bool]]) -> list[Suspension]:
    """List the ended pauses of a tenant. Each change has its time, and says whether the tenant was then paused."""
    pauses = []
    start_ms = None
    for at_ms, is_paused in changes:
        if is_paused and start_ms is None:
            start_ms = at_ms
        elif not is_paused and start_ms is not None:
            pauses.append(Suspension(start_ms, at_ms))
            start_ms = None
    return pauses
