"""Changes join tokens, keys and shared records on the membership thread."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar

from node.base.problems import Refused, build_problem, build_refusal

if TYPE_CHECKING:
    from node.mesh.membership.enrollment import Enrollment
    from node.mesh.membership.membership import Membership

T = TypeVar("T")
SAVE_TIMEOUT = 10.0  # seconds for the disk


async def run_enrollment(membership: "Membership", action: Callable[["Enrollment"], Coroutine[Any, Any, T]]) -> T:
    """Run `action` on that thread and return its result. Raises Refused if this node stops or cannot write to disk."""
    if not membership.alive:
        raise build_refusal(503, "stopping", "this node is stopping: ask another one", retry_after=1.0)
    try:
        async with asyncio.timeout(SAVE_TIMEOUT):
            return await membership.run_enrollment(action)
    except (OSError, TimeoutError) as error:
        reason = getattr(error, "strerror", None) or f"no answer within {SAVE_TIMEOUT:g} s"
        detail = f"the change is in effect, but this node could not save it: {reason}"
        # Not 503: clients would ask again, and a key would be rotated once more each time.
        raise Refused(build_problem(500, "not-durable", detail, state_changed=True)) from None
