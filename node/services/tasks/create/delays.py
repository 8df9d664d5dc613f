"""Turns the `delay` of a submit into a start time, so that a repeat of the request is still recognised.

The node that receives the request sets the task's `schedule` to the present time plus the delay. So the stored task is
an ordinary task with one start time. A repeat arrives later and yields another time. Requests are therefore compared by
a hash that has the delay in place of that time, and the task keeps the time of the first request.
"""

import contextlib
from typing import Annotated, Any

import msgspec

from node.api.signature import From, Param
from node.base.clock import read_wall_ms
from node.base.problems import build_parameter_error, build_refusal
from node.core.task_view import format_timestamp
from node.core.user_facts import Submission, hash_specs
from node.spec.check import encode_spec
from node.spec.effective import decode_spec
from node.spec.schedule import MAX_INTERVAL
from node.spec.units import DURATION_FORM, parse_duration

_NUMBER = r"[0-9]+(\.[0-9]+)?"
_DelayText = Annotated[str, msgspec.Meta(pattern=rf"^({_NUMBER}|({_NUMBER}(ms|s|m|h|d|w))+)$")]


def _parse_delay(delay: Annotated[str | None, Param(shape=_DelayText)] = None) -> int | None:
    """Convert the parameter `delay` to milliseconds.

    Args:
        delay: Start the task after this time, such as `10m` or a number of seconds. The node stores the start time as
            the task's `schedule`. A repeat with the same Idempotency-Key keeps the first start time.

    """
    if delay is None:
        return None

    amount: str | float = delay
    with contextlib.suppress(ValueError):  # a query has only text, also for a number of seconds
        amount = float(delay)

    shown = delay[:64]
    try:
        seconds = parse_duration(amount)
    except ValueError:
        raise build_parameter_error("delay", f"{shown!r} is not valid; give {DURATION_FORM}", value=shown) from None
    if seconds > MAX_INTERVAL:
        message = f"{shown!r} is more than 366d; for a later start, give the time as the task's `schedule`"
        raise build_refusal(422, "invalid", f"delay: {message}")
    return round(seconds * 1000)


DelayMs = Annotated[int | None, From(_parse_delay)]
"""The parameter `delay` in milliseconds, or None if the request has none."""


def set_start_time(task_file: Any, delay_ms: int) -> None:
    """Give an unchecked task file the `schedule` that starts it after the delay. Raises Refused if it has one."""
    if not isinstance(task_file, dict):  # the check of the task reports that
        return
    if task_file.get("schedule") is not None:
        schedule = str(task_file["schedule"])[:64]
        message = f"cannot be combined with the task's schedule {schedule!r}; remove one of them"
        raise build_refusal(422, "invalid", f"delay: {message}")
    task_file["schedule"] = format_timestamp(read_wall_ms() + delay_ms)


def mark_as_delayed(submission: Submission, delay_ms: int) -> Submission:
    """Return the submission with a `content` hash that is the same for every repeat of its request."""
    as_sent = [
        encode_spec(msgspec.structs.replace(decode_spec(spec), schedule=f"in {delay_ms}ms"))
        for spec in submission.specs
    ]
    return msgspec.structs.replace(submission, content=hash_specs(as_sent), is_delayed=True)
