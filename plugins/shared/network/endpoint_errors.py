"""Marks a failure as that of the source or of the sink, where the work for one of them connects to the other."""

import contextlib
from collections.abc import Iterator
from typing import Literal

from collect_node.plugin import Retryable

Role = Literal["source", "sink"]


class EndpointUnavailable(Retryable):
    """A temporary failure of the endpoint `role`, whichever plugin was running."""

    def __init__(self, role: Role, cause: Retryable) -> None:
        super().__init__(
            str(cause), after=cause.after, give_up_after=cause.give_up_after, code=cause.code, fault=cause.fault
        )
        self.role = role


@contextlib.contextmanager
def blame_endpoint(role: Role) -> Iterator[None]:
    """Raise the temporary failures of the block as EndpointUnavailable. The innermost block decides the role."""
    try:
        yield
    except EndpointUnavailable:
        raise
    except Retryable as error:
        raise EndpointUnavailable(role, error) from error
