"""Enrollment when the disk is full."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from collect_node.client import connection
from node.base.problems import Refused
from node.mesh.membership.membership import Membership
from node.service import ServiceHost
from node.services.enrollment import EnrollmentService


async def test_clients_do_not_repeat_a_rotation_that_the_disk_refuses() -> None:
    """With status 503 they did, and the key was rotated three times."""

    async def keep(_: Any) -> None:
        raise OSError(28, "No space left on device")

    membership = cast(Membership, SimpleNamespace(alive=True, run_enrollment=keep))
    service = EnrollmentService(cast(ServiceHost, SimpleNamespace(membership=membership)))
    with pytest.raises(Refused, match=r"is in effect, but .*: No space left") as caught:
        await service.rotate_join_key()
    assert caught.value.problem.status not in connection.FAILOVER_STATUSES
    assert caught.value.problem.state_changed
