"""A plan that could not reach its steward fails, so that its run does not wait for ever."""

import random

import pytest

from collect_node.plugin import Permanent, ShardPlan
from node.execution.checks.plan_size import check_plan_size
from node.mesh.transport.base import MAX_BULK_BYTES

pytestmark = pytest.mark.costly


def test_a_plan_must_fit_into_a_message_when_it_is_compressed() -> None:
    check_plan_size([ShardPlan(key="0", start=bytes(MAX_BULK_BYTES))])
    with pytest.raises(Permanent, match="too large"):
        check_plan_size([ShardPlan(key="0", start=random.Random(0).randbytes(MAX_BULK_BYTES))])
