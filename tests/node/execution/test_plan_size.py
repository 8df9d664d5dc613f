"""A plan that could not reach its steward fails, so that its run does not wait for ever."""

import random

import pytest

from collect_node.plugin import Permanent, ShardPlan
from node.execution.job import _check
from node.transport.base import BULK_MESSAGE


def test_a_plan_must_fit_into_a_message_when_it_is_compressed() -> None:
    _check([ShardPlan(key="0", start=bytes(BULK_MESSAGE))])
    with pytest.raises(Permanent, match="too large"):
        _check([ShardPlan(key="0", start=random.Random(0).randbytes(BULK_MESSAGE))])
